"""Checks the alerting rules and the dashboard: checks.py PROGRAM.

run.sh starts this script in an empty directory, with new network and PID namespaces.
"""

import json
import math
import os
import re
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from rule_cases import CASES

PROGRAM = sys.argv[1]
MONITORING = Path(__file__).resolve().parents[2] / "monitoring"
RULES = MONITORING / "alerts.yml"
DASHBOARD = json.loads((MONITORING / "grafana.json").read_text())
PROMETHEUS = "127.0.0.1:9090"
ADDRESSES = {server: f"127.0.0.1:700{server}" for server in (1, 2, 3)}
VARIABLES = {
    "$job": "locks",
    "$class": ".*",
    "$key": ".*",
    "$__rate_interval": "1m",
    "$__interval": "5s",
}
FAILING_JOBS = ("failing/interval", "failing/schedule")
PAUSED = "reports/paused"
NIGHTLY = "reports/nightly"

totals = Counter()
processes = []
servers = {}


@contextmanager
def check(name: str) -> Iterator[None]:
    """Counts the enclosed block as one test."""
    try:
        yield
    except (AssertionError, OSError) as error:
        totals["failed"] += 1
        print(f"FAILED: {name}: {error}")
    else:
        totals["passed"] += 1
        print(f"ok: {name}")


def wait_for(what: str, condition: Callable[[], object], seconds: int = 30) -> None:
    deadline = time.monotonic() + seconds
    while True:
        with suppress(OSError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)


def run(*command: str, status: int = 0) -> None:
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    output = result.stdout + result.stderr
    assert result.returncode == status, f"{command} exited with {result.returncode}: {output}"


def succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, timeout=60).returncode == 0


def start(log: str, *command: str) -> subprocess.Popen:
    with open(f"{log}.log", "a") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
    processes.append(process)
    return process


def kill(process: subprocess.Popen) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def api(path: str, **parameters: object) -> dict | list:
    url = f"http://{PROMETHEUS}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    try:
        with urllib.request.urlopen(url, timeout=10) as response:
            return json.load(response)["data"]
    except urllib.error.HTTPError as error:
        raise OSError(f"status {error.code}: {error.read().decode()}") from error


def query(expression: str) -> list[dict]:
    return api("query", query=expression)["result"]


def wait_for_query(expression: str, seconds: int = 30) -> None:
    wait_for(expression, lambda: query(expression), seconds)


def rules() -> list[dict]:
    return [rule for group in api("rules")["groups"] for rule in group["rules"]]


def active_alerts() -> set[str]:
    return {it["labels"]["alertname"].removeprefix("Lockkeeper") for it in api("alerts")["alerts"]}


def alerts_of(name: str, **labels: str) -> list[dict]:
    """Returns the pending and firing alerts that have this name and these labels."""
    wanted = (labels | {"alertname": f"Lockkeeper{name}"}).items()
    return [alert for alert in api("alerts")["alerts"] if wanted <= alert["labels"].items()]


def wait_for_alert(name: str, seconds: int = 30, **labels: str) -> dict:
    """Waits until exactly one such alert is pending or firing, and returns it."""
    wait_for(f"{name} {labels}", lambda: alerts_of(name, **labels), seconds)
    alerts = alerts_of(name, **labels)
    assert len(alerts) == 1, alerts
    for text in alerts[0]["annotations"].values():
        assert not re.search(r"<error|<no value>|{{", text), text
    return alerts[0]


def assert_uninterrupted(alert: dict) -> None:
    """Asserts that an alert is still active. An interruption would have changed `activeAt`."""
    now = [it["activeAt"] for it in api("alerts")["alerts"] if it["labels"] == alert["labels"]]
    assert now == [alert["activeAt"]], f"{alert['labels']}: {alert['activeAt']} became {now}"


def wait_for_evaluation() -> None:
    """Waits until the rules have seen a new scrape. Servers cache problems for up to 5 s."""
    wait_for_query(f"min(timestamp(up)) > {time.time() + 7}")


def substitute(expression: str) -> str:
    return re.sub(r"\$\w+", lambda match: VARIABLES[match[0]], expression)


def assert_metrics_exist(expression: str) -> None:
    used = set(re.findall(r"lockkeeper_\w+", expression))
    missing = used - set(api("label/__name__/values"))
    assert used and not missing, f"unknown metrics: {missing}"


def start_server(server: int) -> None:
    Path(f"data-{server}").mkdir(exist_ok=True)
    cluster = ",".join(f"{peer}=127.0.0.1:710{peer}" for peer in ADDRESSES)
    options = (
        f"--id {server} --data-dir data-{server} --cluster {cluster} --listen {ADDRESSES[server]} "
        f"--listen-peer 127.0.0.1:710{server} --zookeeper 127.0.0.1:720{server} --etcd --insecure"
    )
    servers[server] = start(f"server-{server}", PROGRAM, "server", *options.split())


def start_prometheus(config: str) -> subprocess.Popen:
    options = f"--config.file={config} --storage.tsdb.path={config}.tsdb"
    return start("prometheus", "prometheus", *options.split(), f"--web.listen-address={PROMETHEUS}")


def start_cluster() -> None:
    os.environ["LOCKKEEPER_URL"] = "lockkeeper://" + ",".join(ADDRESSES.values())
    for server in ADDRESSES:
        start_server(server)
    targets = [{"targets": list(ADDRESSES.values())}]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "locks", "static_configs": targets}],
    }
    Path("prometheus.yml").write_text(json.dumps(config))
    start_prometheus("prometheus.yml")
    wait_for_query("sum(lockkeeper_ready) == 3", 60)


def find_server(is_leader: bool) -> int:
    instance = query(f"lockkeeper_raft_is_leader == {int(is_leader)}")[0]["metric"]["instance"]
    return next(server for server, address in ADDRESSES.items() if address == instance)


def hold(name: str, *options: str) -> subprocess.Popen:
    return start("clients", PROGRAM, "lock", "--until-signal", *options, name)


def check_rule_cases() -> None:
    with check("promtool accepts the rules"):
        run("promtool", "check", "rules", str(RULES))
    alerts = set(re.findall(r"- alert: Lockkeeper(\w+)", RULES.read_text()))
    with check("every alert has a firing case and a quiet case"):
        assert alerts == {case.alert for case in CASES if case.labels is not None}
        assert alerts == {case.alert for case in CASES if case.is_always_quiet}
    with check("the reference lists every alert"):
        reference = (MONITORING.parent / "docs/reference/metrics.md").read_text()
        assert alerts == set(re.findall(r"^\| `([A-Z]\w+)` \|", reference, re.MULTILINE))
    for case in CASES:
        with check(f"{case.alert} {case.name}"):
            case.write(Path("case.yml"), RULES)
            run("promtool", "test", "rules", "case.yml")


def check_documented_scrape() -> None:
    """Scrapes a server that has TLS, with the commands and the configuration in the manual."""
    page = (MONITORING.parent / "docs/operations/monitoring.md").read_text()
    section = page[page.index("## Prometheus") :]
    commands, config = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)[:2]
    config = re.sub(r"targets: \[.*\]", "targets: ['127.0.0.1:7004']", config)
    Path("documented.yml").write_text(config.replace("15s", "1s"))
    Path("alerts.yml").symlink_to(RULES)

    Path("secure").mkdir()
    run(PROGRAM, "cert", "new", "cluster.pem")
    options = "--data-dir secure --tls cluster.pem --listen 127.0.0.1:7004"
    own = [start("secure", PROGRAM, "server", *options.split())]
    os.environ["LOCKKEEPER_URL"] = f"unix:{Path.cwd()}/secure/admin.sock"

    with check("the documented configuration scrapes only the jobs that the token may read"):
        wait_for("the server", lambda: succeeds(PROGRAM, "health"))
        run("sh", "-ec", f'lockkeeper() {{ "$0" "$@"; }}\n{commands}', PROGRAM)
        for key in (NIGHTLY, "payroll/monthly"):
            run(PROGRAM, "once", key, "--every", "1d", "--", "true")
        own.append(start_prometheus("documented.yml"))
        wait_for_query("lockkeeper_job_last_success_timestamp_seconds", 60)
        assert api("label/key/values") == [NIGHTLY], api("label/key/values")
    with check("a denied client raises AccessRefused"):
        assert not active_alerts(), active_alerts()
        url = f"lockkeeper://{Path('lockkeeper.token').read_text().strip()}@127.0.0.1:7004"
        run(PROGRAM, "once", "denied", "--url", url, "--every", "1d", "--", "true", status=77)
        wait_for_alert("AccessRefused")

    for process in own:
        kill(process)


def check_healthy_cluster() -> None:
    with check("no alert is pending on a healthy cluster"):
        for workload in ("uncontended", "contended"):
            options = "--workers 4 --sessions 2 --duration 2s --warm-up 0s --ttl 2s"
            run(PROGRAM, "bench", workload, *options.split())
        run(PROGRAM, "once", "jobs/succeeds", "--keep=1d", "--", "true")
        run(PROGRAM, "once", PAUSED, "--every", "20s", "--", "true")
        tomorrow = time.strftime("%FT%TZ", time.gmtime(time.time() + 86_400))
        run(PROGRAM, "once", "pause", PAUSED, "--until", tomorrow)
        run(PROGRAM, "cluster", "snapshot", "backup")
        wait_for_query("time() - max(lockkeeper_last_backup_timestamp_seconds) < 60")
        wait_for_evaluation()
        assert not active_alerts(), active_alerts()


def check_paused_job() -> None:
    with check("a job that has been paused for several intervals has raised no alert"):
        selector = f'{{key="{PAUSED}"}}'
        wait_for_query(f"min(lockkeeper_job_paused{selector}) == 1")
        wait_for_query(f"time() - lockkeeper_job_last_success_timestamp_seconds{selector} > 60", 90)
        assert query(f"min(lockkeeper_job_next_run_timestamp_seconds{selector}) > time()")
        assert not query(f"count_over_time(ALERTS{selector}[1h])")


def repeat_job(key: str, timing: tuple[str, ...], script: str) -> None:
    """Calls a recurring job continually, so that each run starts when it is due."""
    call = (PROGRAM, "once", key, *timing, "--", "sh", "-c", script)
    start("jobs", "sh", "-c", 'while :; do "$@"; sleep 1; done', "sh", *call)


def check_job_faults() -> list[dict]:
    """Returns the alerts of the jobs that are never repaired."""
    # The shortest schedule is one minute, and its first time is now.
    minutely = ("--schedule", f"{time.gmtime().tm_sec} * * * * *", "--replayed-exit-code=0")
    repeat_job(FAILING_JOBS[0], ("--every", "4s"), "sleep 2; false")
    repeat_job(FAILING_JOBS[1], minutely, "sleep 15; false")
    repeat_job(NIGHTLY, minutely, "[ -e first-night ] || { touch first-night; false; }")

    lasting = []
    for key in FAILING_JOBS:
        with check(f"{key}, which always fails, raises RunInterrupted"):
            lasting.append(wait_for_alert("RunInterrupted", 90, key=key))

    with check("150 failed one-time keys do not resolve the alert of a nightly job"):
        unrepaired = wait_for_alert("RunUnrepaired", 130, key=NIGHTLY)
        lasting.append(unrepaired)

        for number in range(150):
            run(PROGRAM, "once", f"pay/{number}", "--keep=1d", "--", "false", status=1)
        wait_for_query('min(lockkeeper_job_problems{prefix="pay/"}) == 150')
        wait_for_evaluation()
        assert_uninterrupted(unrepaired)
        wait_for_alert("RunInterrupted", prefix="pay/")
        assert not query('ALERTS{key=~"pay/.*"}')

    for key in FAILING_JOBS:
        with check(f"the alert of {key} fires, and its failures are counted"):
            selector = f'alertname="LockkeeperRunInterrupted",key="{key}"'
            wait_for_query(f'ALERTS{{{selector},alertstate="firing"}}', 90)
            wait_for_query(f'min(lockkeeper_job_runs_total{{key="{key}",outcome="failed"}}) >= 2')
    return lasting


def check_lasting_alerts(alerts: list[dict], when: str) -> None:
    with check(f"the alerts of unrepaired jobs have no interruption {when}"):
        assert len(alerts) == len(FAILING_JOBS) + 1, alerts
        wait_for_evaluation()
        for alert in alerts:
            assert_uninterrupted(alert)


def check_lock_faults() -> None:
    with check("a deadlock of nested commands raises Deadlock"):
        # Each job requests its second lock only after both hold their first.
        script = 'touch $1; until [ -e $2 ]; do sleep 0.1; done; exec "$0" lock cycle/$2 -- true'
        for own, other in ("ab", "ba"):
            nested = ("sh", "-c", script, PROGRAM, own, other)
            start("clients", PROGRAM, "lock", f"cycle/{own}", "--", *nested)
        wait_for_alert("Deadlock")
    with check("one name held through two protocols raises NameCollision"):
        hold("shared")
        hold("shared", "--url", "zookeeper://127.0.0.1:7201")
        wait_for_alert("NameCollision")
        wait_for_query("min(lockkeeper_name_collisions_total) == 1")
        wait_for_query('min(lockkeeper_problems{cause="name_collision"}) == 1')
    with check("a failed run-once job raises RunInterrupted"):
        run(PROGRAM, "once", "jobs/fails", "--keep=1d", "--", "false", status=1)
        alert = wait_for_alert("RunInterrupted", prefix="jobs/")
        assert alert["annotations"]["summary"].startswith("A one-time key under jobs/ failed")
    with check("a recurring job that does not run raises RunOverdue"):
        run(PROGRAM, "once", "--every", "2s", "jobs/recurring", "--", "true")
        wait_for_alert("RunOverdue", key="jobs/recurring")
    with check("a killed holder raises LockLost"):
        job = ("sh", "-c", "echo $PPID > guardian.pid; exec sleep infinity")
        supervisor = start("clients", PROGRAM, "lock", "--ttl", "2s", "killed/holder", "--", *job)
        wait_for("the job", Path("guardian.pid").read_text)
        wait_for_query('lockkeeper_acquire_seconds_count{class="killed",outcome="granted"}')
        # Either process would release the lock if it noticed that the other had died.
        supervisor.send_signal(signal.SIGSTOP)
        os.waitpid(supervisor.pid, os.WUNTRACED)
        os.kill(int(Path("guardian.pid").read_text()), signal.SIGKILL)
        kill(supervisor)
        # The rule needs 1 minute of samples.
        labels = wait_for_alert("LockLost", 90)["labels"]
        assert (labels["class"], labels["reason"]) == ("killed", "expired"), labels


def check_server_faults() -> None:
    follower, leader = find_server(is_leader=False), find_server(is_leader=True)
    with check("a killed follower raises ServerUnreachable, but not NoQuorum"):
        kill(servers[follower])
        wait_for_alert("ServerUnreachable")
        assert "NoQuorum" not in active_alerts()
    with check("the loss of the quorum raises NoQuorum"):
        kill(servers[leader])
        wait_for_alert("NoQuorum")
        run(PROGRAM, "lock", "--wait", "3s", "jobs/rejected", "--", "true", status=69)
    with check("both alerts resolve after the servers restart"):
        start_server(follower)
        start_server(leader)
        wait_for_query("sum(lockkeeper_ready) == 3")
        wait_for("recovery", lambda: not active_alerts() & {"NoQuorum", "ServerUnreachable"})
    with check("the loss of all servers raises NoQuorum"):
        for server in servers.values():
            kill(server)
        wait_for_query("sum(up) == 0")
        wait_for_alert("NoQuorum")
    with check("all servers report the jobs again after they restart"):
        for server in ADDRESSES:
            start_server(server)
        wait_for_query("count(lockkeeper_job_metrics_stale == 0) == 3", 60)


def check_rules() -> None:
    for rule in rules():
        with check(f"{rule['name']} evaluates and uses existing metrics"):
            assert rule["health"] == "ok", rule.get("lastError")
            query(rule["query"])
            assert_metrics_exist(rule["query"])


def check_dashboard(started: float) -> None:
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            with check(f"the variable {variable['name']} has values"):
                call = re.fullmatch(r"label_values\((.+), (\w+)\)", substitute(variable["query"]))
                assert api(f"label/{call[2]}/values", **{"match[]": call[1]}), "no values"
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", []):
            with check(f"query {target['refId']} of the panel '{panel['title']}' returns data"):
                expression = substitute(target["expr"])
                assert_metrics_exist(expression)
                result = api(
                    "query_range", query=expression, start=started, end=time.time(), step=1
                )
                values = [float(value) for it in result["result"] for _, value in it["values"]]
                assert any(map(math.isfinite, values)), f"no data for {expression}"
                for label in re.findall(r"{{(\w+)}}", target.get("legendFormat", "")):
                    assert all(label in it["metric"] for it in result["result"]), f"no {label}"


def main() -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        check_documented_scrape()
        started = time.time()
        start_cluster()
        check_rule_cases()
        check_healthy_cluster()
        lasting = check_job_faults()
        check_lock_faults()
        check_lasting_alerts(lasting, "while further runs fail")
        check_server_faults()
        check_lasting_alerts(lasting, "through elections and restarts")
        check_paused_job()
        check_rules()
        check_dashboard(started)
    finally:
        for process in reversed(processes):
            kill(process)
    if totals["failed"]:
        print(f"logs: {Path.cwd()}")
    print(f"PASSED {totals['passed']} FAILED {totals['failed']} SKIPPED 0")
    return 1 if totals["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
