"""Cases for `promtool test rules`.

Each series has one sample per step, in promtool's notation: `1x9` is ten samples of 1, `0+5x9`
counts up in steps of 5, and `_` is a missing sample. A step is 1 minute, unless a case sets it.
"""

import json
from dataclasses import dataclass, replace
from pathlib import Path

Series = dict[str, str]


@dataclass
class Case:
    """Input series, and the alert's labels at step 20, or None if it must not be firing."""

    alert: str
    name: str
    series: Series
    labels: str | None
    # Whether the alert must not be pending or firing at any earlier time either.
    is_always_quiet: bool = False
    # The number of final steps in which the alert must fire without interruption.
    firing_steps: int = 1
    step_minutes: int = 1

    def write(self, path: Path, rules: Path) -> None:
        """Writes the case as a test file. JSON is valid YAML."""
        selector = f'alertname="Lockkeeper{self.alert}"'
        if self.is_always_quiet:
            query = f"count_over_time(ALERTS{{{selector}}}[{20 * self.step_minutes}m])"
        else:
            firing = f'ALERTS{{{selector},alertstate="firing"}}'
            query = f"sum without (alertname, alertstate, severity) ({firing})"
        labels = f'{{job="locks",{self.labels}}}'
        expected = [] if self.labels is None else [{"labels": labels, "value": 1}]
        times = [f"{(20 - back) * self.step_minutes}m" for back in range(self.firing_steps)]
        checks = [{"expr": query, "eval_time": time, "exp_samples": expected} for time in times]

        step = f"{self.step_minutes}m"
        inputs = (HEALTHY | self.series).items()
        test = {
            "interval": step,
            "input_series": [{"series": name, "values": values} for name, values in inputs],
            "promql_expr_test": checks,
        }
        file = {"rule_files": [str(rules)], "evaluation_interval": step, "tests": [test]}
        path.write_text(json.dumps(file))


def fires(alert: str, name: str, series: Series, labels: str = "") -> Case:
    return Case(alert, f"fires {name}", series, labels)


def keeps_firing(alert: str, name: str, series: Series, labels: str) -> Case:
    return Case(alert, f"fires without interruption {name}", series, labels, firing_steps=15)


def quiet(alert: str, name: str, series: Series) -> Case:
    return Case(alert, f"is quiet {name}", series, None, is_always_quiet=True)


def resolves(alert: str, name: str, series: Series) -> Case:
    return Case(alert, f"resolves {name}", series, None)


def metric(name: str, values: str, labels: str = "", servers: str = "abc") -> Series:
    name = name if name == "up" else f"lockkeeper_{name}"
    return {f'{name}{{job="locks",instance="{server}",{labels}}}': values for server in servers}


def lost(values: str, reason: str = "expired", servers: str = "abc") -> Series:
    return metric("lost_total", values, f'class="jobs",reason="{reason}"', servers)


def renewals(late_per_minute: int) -> Series:
    counts = {"0.1": late_per_minute, "0.2": late_per_minute, "0.9": late_per_minute, "+Inf": 1000}
    series = {}
    for bound, count in counts.items():
        series |= metric("lease_margin_ratio_bucket", f"0+{count}x20", f'le="{bound}"', "a")
    return series


def gauge_cases(alert: str, name: str, labels: str = "") -> list[Case]:
    """Returns the cases for an alert on a gauge with cluster scope."""
    healthy = metric(name, "0x20", labels)
    stale = metric(name, "1x20", labels, "c") | metric("ready", "0x20", servers="c")
    election = metric("ready", "1x19 0")
    return [
        fires(alert, "while the gauge is 1", metric(name, "0x9 1x10", labels)),
        fires(alert, "during an election", metric(name, "1x20", labels) | election),
        quiet(alert, "while the gauge is 0", healthy),
        quiet(alert, "if only a partitioned server reports it", healthy | stale),
    ]


def server_cases(alert: str, cause: str) -> list[Case]:
    """Returns the cases for an alert on a problem that only one server reports."""
    labels = f'cause="{cause}"'
    return [
        fires(alert, "for one", metric("problems", "1x20", labels, "a"), f'instance="a",{labels}'),
        quiet(alert, "while the gauge is 0", metric("problems", "0x20", labels)),
    ]


def job_cases(alert: str, cause: str) -> list[Case]:
    """Returns the cases for an alert that names a job."""

    def problem(values: str, servers: str = "abc") -> Series:
        return metric("job_problems", values, f'{NIGHTLY},cause="{cause}"', servers)

    lasting = problem("1x20")
    other = metric("job_problems", "1x20", f'{NIGHTLY},cause="other"')
    election = metric("ready", "1x9 0x1 1x8")
    leader_dies = (
        election
        | metric("ready", "1x9 stale", servers="a")
        | metric("up", "1x9 0x10", servers="a")
        | problem("1x9 stale", "a")
    )
    # The servers are down from step 8 to 14, and are ready one step before their first scan.
    outage = (
        metric("up", "1x7 0x6 1x5")
        | metric("ready", "1x7 stale _x6 0 1x4")
        | metric("job_metrics_stale", "0x7 stale _x6 1x1 0x3")
    )
    removed = metric("up", "1x9 stale") | metric("ready", "1x9 stale")
    return [
        keeps_firing(alert, "with the key", lasting | other, NIGHTLY),
        keeps_firing(alert, "while the leader dies", lasting | leader_dies, NIGHTLY),
        keeps_firing(
            alert, "while all servers restart", problem("1x7 stale _x8 1x3") | outage, NIGHTLY
        ),
        resolves(alert, "after a repair", problem("1x19 stale")),
        resolves(alert, "if the job is repaired after a restart", problem("1x7 stale") | outage),
        resolves(alert, "after the scrape job is removed", problem("1x9 stale") | removed),
        quiet(alert, "for other causes", other),
        quiet(alert, "if it was quiet before an outage", outage),
        quiet(
            alert,
            "if only a partitioned server reports it",
            problem("1x20", "c") | metric("ready", "0x20", servers="c"),
        ),
        quiet(
            alert,
            "if only a stale scan reports it",
            problem("1x20", "c") | metric("job_metrics_stale", "1x20", servers="c"),
        ),
    ]


def backup_cases() -> list[Case]:
    """Returns the cases for the age of the last backup. Each covers 40 hours."""

    def backups(values: str, servers: str = "abc") -> Series:
        return metric("last_backup_timestamp_seconds", values, servers=servers)

    alert, none, hour = "BackupOld", backups("0x20"), 3600
    cases = [
        fires(alert, "if there never was a backup", none),
        fires(alert, "after 26 hours", none | backups(f"0x6 {14 * hour}x13", "a")),
        resolves(alert, "after a backup", none | backups(f"0x19 {40 * hour}", "b")),
        resolves(alert, "after the scrape job is removed", none | metric("up", "1x18 stale")),
        quiet(alert, "for a new cluster", backups("_x10 0x10")),
        quiet(
            alert,
            "if the server that sent the backup has restarted",
            none | backups(f"0x7 {16 * hour} 0x11", "a"),
        ),
    ]
    return [replace(case, step_minutes=120) for case in cases]


HEALTHY = (
    metric("up", "1x20")
    | metric("ready", "1x20")
    | metric("job_metrics_stale", "0x20")
    | metric("log_fsyncs_total", "1000+10x20")
    | metric("raft_voters", "3x20")
    | metric("raft_voters_reached", "3x20")
    | metric("raft_is_leader", "0x20")
    | metric("raft_is_leader", "1x20", servers="a")
)
# These servers restart between minutes 14 and 15.
ALL_RESTART = metric("log_fsyncs_total", "1000+10x14 5+10x5")
C_RESTARTS = metric("log_fsyncs_total", "1000+10x14 5+10x5", servers="c")
C_RETURNS = (
    metric("log_fsyncs_total", "1000 stale _x13 5+10x5", servers="c")
    | metric("ready", "1 stale _x13 0 1x4", servers="c")
    | lost("2 stale _x13 0 2x4", servers="c")
)
EXPIRED = 'class="jobs",reason="expired"'
JOBS = 'class="jobs"'
NIGHTLY = 'key="nightly"'
FAILED_PAYMENTS = metric("job_problems", "_x8 150x12", 'prefix="pay/",cause="interrupted"')

CASES = [
    fires("NoQuorum", "if no server is ready", metric("ready", "1x9 0x10")),
    fires(
        "NoQuorum",
        "if all servers are down",
        metric("ready", "1x9 stale") | metric("up", "1x9 0x10"),
    ),
    quiet("NoQuorum", "if one server is not ready", metric("ready", "0x20", servers="c")),
    quiet("NoQuorum", "if another job is down", {'up{job="other",instance="d"}': "0x20"}),
    quiet(
        "NoQuorum",
        "after the job is removed",
        metric("ready", "1x9 stale") | metric("up", "1x9 stale"),
    ),
    fires("DiskFull", "if a disk is full", metric("disk_full", "0x9 1x10")),
    quiet("DiskFull", "if no disk is full", metric("disk_full", "0x20")),
    fires("WritesStalled", "during a long stall", metric("write_stall_seconds", "0x9 60+60x10")),
    quiet("WritesStalled", "during short stalls", metric("write_stall_seconds", "6x20")),
    fires(
        "ServerUnreachable",
        "if the leader misses a voter",
        metric("raft_voters_reached", "3x9 2x10", servers="a"),
    ),
    quiet(
        "ServerUnreachable",
        "if only a follower misses a voter",
        metric("raft_voters_reached", "2x20", servers="b"),
    ),
    fires(
        "FrequentLeaderChanges",
        "after 5 changes",
        metric("raft_leader_changes_total", "0x9 1+1x4 5x5"),
    ),
    quiet(
        "FrequentLeaderChanges", "after 1 change", metric("raft_leader_changes_total", "7x9 8x10")
    ),
    fires(
        "KeySpaceFilling",
        "at 80%",
        metric("key_space_filling", "1x20") | metric("key_space_full", "0x20"),
    ),
    fires(
        "KeySpaceFilling",
        "if the key space is full",
        metric("key_space_filling", "0x20") | metric("key_space_full", "1x20"),
    ),
    quiet(
        "KeySpaceFilling",
        "below 80%",
        metric("key_space_filling", "0x20") | metric("key_space_full", "0x20"),
    ),
    fires(
        "OnceStoreFilling",
        "at 80%",
        metric("once_bytes", "80x20") | metric("once_bytes_max", "100x20"),
    ),
    quiet(
        "OnceStoreFilling",
        "below 80%",
        metric("once_bytes", "79x20") | metric("once_bytes_max", "100x20"),
    ),
    fires(
        "ConsulStoreFilling",
        "at 80%",
        metric("consul_bytes", "80x20") | metric("consul_bytes_max", "100x20"),
    ),
    quiet(
        "ConsulStoreFilling",
        "below 80%",
        metric("consul_bytes", "79x20") | metric("consul_bytes_max", "100x20"),
    ),
    fires(
        "HistoryDropped",
        "after a dropped record",
        metric("history_dropped_total", "0x14 1x5", servers="b"),
        'instance="b"',
    ),
    quiet("HistoryDropped", "after a restart", metric("history_dropped_total", "4x14 0x5")),
    *gauge_cases("Deadlock", "problems", 'cause="deadlock"'),
    quiet("Deadlock", "for other causes", metric("problems", "1x20", 'cause="blocked"')),
    *gauge_cases("LongHold", "problems", 'cause="long_hold"'),
    *gauge_cases("LongWait", "problems", 'cause="long_wait"'),
    quiet("LongWait", "for a job's other host", metric("queue_oldest_seconds", "2700x20", JOBS)),
    *server_cases("CertificateExpired", "certificate_expired"),
    *server_cases("CertificateExpiring", "certificate_expiring"),
    *server_cases("NoMemberList", "no_member_list"),
    *server_cases("SlowDisk", "slow_disk"),
    fires("ServerUnfit", "while it lasts", metric("problems", "1x20", 'cause="server_unfit"')),
    quiet("ServerUnfit", "otherwise", metric("problems", "0x20", 'cause="server_unfit"')),
    fires("ClockSkew", "while it lasts", metric("problems", "1x20", 'cause="clock_skew"')),
    quiet("ClockSkew", "otherwise", metric("problems", "0x20", 'cause="clock_skew"')),
    fires("RestoreGrace", "after a restore", metric("problems", "1x20", 'cause="restore_grace"')),
    quiet("RestoreGrace", "otherwise", metric("problems", "0x20", 'cause="restore_grace"')),
    fires("AnalysisPartial", "on all servers", metric("problems_partial", "1x20")),
    quiet(
        "AnalysisPartial",
        "if one server has a complete analysis",
        metric("problems_partial", "1x20") | metric("problems_partial", "0x20", servers="a"),
    ),
    fires("AnalysisPartial", "if all job scans are stale", metric("job_metrics_stale", "1x20")),
    quiet(
        "AnalysisPartial",
        "if job scans are stale without a quorum",
        metric("job_metrics_stale", "1x20") | metric("ready", "0x20"),
    ),
    fires("LockLost", "after a loss", lost("0x14 1x5"), EXPIRED),
    fires("LockLost", "if a new series starts at 1", lost("_x15 1x5"), EXPIRED),
    fires(
        "LockLost",
        "for a loss while one server restarts",
        lost("3x14 4x5") | lost("3x14 0x5", servers="c") | C_RESTARTS,
        EXPIRED,
    ),
    fires("LockLost", "for a loss after a restart", lost("3x14 0x2 1x2") | ALL_RESTART, EXPIRED),
    resolves("LockLost", "after 10 minutes", lost("0x4 1x15")),
    quiet("LockLost", "for closed sessions", lost("0+1x20", "closed")),
    quiet("LockLost", "for losses before the first scrape", lost("3x20")),
    quiet(
        "LockLost",
        "while a restarted server catches up",
        lost("5x20") | lost("5x14 2x5", servers="c") | C_RESTARTS,
    ),
    quiet("LockLost", "after all servers restart", lost("5x14 0 5x4") | ALL_RESTART),
    quiet("LockLost", "after a server returns from an outage", lost("2x20") | C_RETURNS),
    fires("LateRenewals", "if 5% of renewals are late", renewals(50)),
    quiet("LateRenewals", "if 0.5% of renewals are late", renewals(5)),
    fires("NameCollision", "after a short collision", metric("name_collisions_total", "0x14 1x5")),
    fires(
        "NameCollision",
        "during a long collision",
        metric("name_collisions_total", "1x20")
        | metric("problems", "1x20", 'cause="name_collision"'),
    ),
    quiet("NameCollision", "after a restart", metric("name_collisions_total", "2x14 0x5")),
    fires("AccessRefused", "after a denial", metric("access_refused_total", "0x9 1x10", "", "b")),
    fires(
        "AccessRefused",
        "for a denial after a restart",
        metric("access_refused_total", "7x9 1x10", servers="b"),
    ),
    resolves("AccessRefused", "after 15 minutes", metric("access_refused_total", "0x2 1x17")),
    quiet("AccessRefused", "after a restart", metric("access_refused_total", "4x14 0x5")),
    *backup_cases(),
    fires("RunInterrupted", "once for 150 one-time keys", FAILED_PAYMENTS, 'prefix="pay/"'),
    keeps_firing(
        "RunUnrepaired",
        "while 150 one-time keys fail",
        metric("job_problems", "1x20", f'{NIGHTLY},cause="unrepaired"') | FAILED_PAYMENTS,
        NIGHTLY,
    ),
    fires(
        "RunOverdue",
        "without a key for the jobs beyond the limit",
        metric("job_problems", "3x20", 'cause="overdue"'),
    ),
    *job_cases("RunInterrupted", "interrupted"),
    *job_cases("RunOverdue", "overdue"),
    *job_cases("RunTooLong", "long_run"),
    *job_cases("RunUnrepaired", "unrepaired"),
    *gauge_cases("OnceNeedsTrust", "once_needs_trust"),
]
