"""Disturbs the example's nightly job, and compares its record with the database."""

import os
import signal
import time
from pathlib import Path

import backends
import builds
from services import Process, Services, wait_until, wall_clock

KEY = "assign-trucks"
LAUNCHERS = ["sync", "async", "threads", "partitions"]
FAULTS = ["none", "kill", "freeze", "freeze-checkpoint", "partition", "forced", "sigterm", "error"]
BACKEND_FAULTS = ["kill", "kill-gateway", "freeze", "kill-leader", "partition", "sigterm"]
# Whether the second site starts before the scheduled time, during the run, or after the fault.
ARRIVALS = ["before", "during", "after"]
# All direct calls belong to one time, which is much nearer than the next.
DISTANT_CRON = f"0 0 {(time.gmtime().tm_hour - 3) % 24} * * *"


class Night:
    def __init__(self, services: Services, boot: str, gate: str = "assignments") -> None:
        self.services, self.boot = services, boot
        self.sites: dict[str, Process] = {}
        services.start_postgres()
        services.sql(builds.batch_schema(boot))
        services.sql((builds.EXAMPLE / "schema.sql").read_text())
        services.sql((builds.HERE / "test-data.sql").read_text())
        services.sql(f"UPDATE control SET gate = '{gate}'")

    def start(self, names: list[str], profiles: str, ttl: str = "5s") -> None:
        """Starts one site with a distant schedule, or several that are due soon."""
        for name in names:
            command = [*builds.trucks(self.boot), f"--trucks.site={name}", "--trucks.zone=UTC"]
            command += ["--trucks.cron=#{@cron}", f"--spring.profiles.active={profiles}"]
            command += ["--spring.lifecycle.timeout-per-shutdown-phase=1s"]
            command += ["--spring.main.allow-bean-definition-overriding=true"]
            command += ["--spring.main.keep-alive=true"]
            command += [f"--spring.threads.virtual.enabled={'virtual' in profiles}"]
            self.sites[name] = self.services.start_site(name, [*command, f"--lockkeeper.ttl={ttl}"])
        for name in names:
            self.services.await_log(name, "waiting for the schedule")
        soon = time.strftime("%S %M %H * * *", time.gmtime(time.time() + 8))
        for name in names:
            pipe = self.sites[name].stdin
            assert pipe
            pipe.write(f"{soon if len(names) > 1 else DISTANT_CRON}\n".encode())
            pipe.flush()

    def await_gate(self) -> None:
        query = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        wait_until("a chunk is at the gate", lambda: self.services.sql(query))
        assert self.state() == "running"

    def open_gate(self) -> None:
        self.services.sql("UPDATE control SET gate = ''")

    def state(self) -> str:
        return str(self.services.lockkeeper("once", "show", KEY).get("state"))

    def await_attempts(self, count: int) -> None:
        def have_ended() -> bool:
            record = self.services.lockkeeper("once", "show", KEY)
            state = record.get("state")
            return state == "done" or (len(record.get("runs", [])) >= count and state != "running")

        wait_until(f"{count} attempts have ended", have_ended)

    def stop_sites(self) -> None:
        for site in self.sites.values():
            site.terminate()
            site.wait(120)

    def check(self, is_complete: bool, writers: int, instances: int = 1) -> None:
        query = "SELECT count(*), count(DISTINCT truck), count(DISTINCT site) FROM assignments"
        rows, trucks, sites = map(int, self.services.sql(query).split())
        query = "SELECT status FROM batch_job_execution ORDER BY job_execution_id"
        *earlier, last = self.services.sql(query).split()
        facts = f"{rows=} {trucks=} {sites=} {earlier=} {last=} record={self.state()}"
        assert rows == trucks, facts
        assert {trucks == 100, last == "COMPLETED", self.state() == "done"} == {is_complete}, facts
        assert set(earlier) <= {"FAILED", "STOPPED"}, facts
        assert sites == writers or not is_complete, facts
        assert self.services.sql("SELECT count(*) FROM batch_job_instance") == str(instances)


def gateway_of(site: Process) -> int:
    """Returns the ID of a site's only child process."""
    lists = Path(f"/proc/{site.pid}/task").glob("*/children")
    (child,) = " ".join(it.read_text() for it in lists).split()
    return int(child)


def takeover(services: Services, boot: str, fault: str, arrival: str, profiles: str) -> None:
    services.start_cluster()
    disturb(services, boot, fault, arrival, profiles)


def on_backend(services: Services, scheme: str, fault: str, arrival: str) -> None:
    backends.start(services, scheme)
    disturb(services, builds.NEWEST, fault, arrival, "sync")


def beside_curator(services: Services) -> None:
    backends.start(services, "zookeeper")
    assert services.start_site("app", builds.curator(services.hosts)).wait(300) == 0
    assert "overlaps: 0" in services.log("app")


def disturb(services: Services, boot: str, fault: str, arrival: str, profiles: str) -> None:
    gate = "batch_step_execution" if fault == "freeze-checkpoint" else "assignments"
    night = Night(services, boot, gate)
    if fault == "error":
        services.sql("ALTER TABLE assignments ADD CHECK (truck <> 77)")
    # After a forced release, the partitioned site believes for a whole TTL that it has the lock.
    ttl = "30s" if fault in ("forced", "kill-leader") else "5s"
    if arrival == "before":
        night.start(["east", "west"], profiles, ttl)
    else:
        night.start(["east"], f"{profiles},now", ttl)
    night.await_gate()
    if arrival == "during":
        night.start(["west"], profiles)
    if arrival != "after":
        wait_until("a site stands by", lambda: services.lockkeeper("who", KEY).get("waiter_count"))

    first = services.sql("SELECT min(site) FROM assignments")
    holder = night.sites[first]
    if fault in ("partition", "forced", "sigterm", "kill-gateway"):
        services.sql(f"UPDATE control SET slow_site = '{first}'")
    if fault in ("partition", "forced"):
        services.links[first].clear()
    elif fault == "kill-gateway":
        os.kill(gateway_of(holder), signal.SIGKILL)
    elif fault == "kill-leader":
        backends.kill_leader(services)
    elif fault not in ("none", "error"):
        signals = {"kill": signal.SIGKILL, "sigterm": signal.SIGTERM}
        holder.send_signal(signals.get(fault, signal.SIGSTOP))
    if fault == "forced":
        token = services.lockkeeper("who", KEY)["holders"][0]["token"]
        services.lockkeeper("unlock", KEY, "--now", "--yes", f"--if-token={token}")
    night.open_gate()
    if arrival == "after":
        night.await_attempts(1)
        night.start(["west"], profiles)
        services.await_log("west", "Started TrucksApplication")

    night.await_attempts(1 if fault == "error" and arrival != "before" else 2)
    services.sql("UPDATE control SET slow_site = ''")
    holder.send_signal(signal.SIGCONT)
    if fault.startswith(("freeze", "partition", "forced")):
        services.await_log(first, "completed with the following parameters")
    services.links[first].set()
    night.stop_sites()
    # The threaded job starts over, so each attempt has its own instance.
    attempts = int(services.sql("SELECT count(*) FROM batch_job_execution"))
    writers = 1 if fault in ("none", "kill-leader") else 2
    night.check(fault != "error", writers, attempts if "threads" in profiles else 1)


def at_startup(services: Services, boot: str) -> None:
    services.start_postgres()
    services.sql(builds.batch_schema(boot))
    *java, main = builds.items(boot)
    command = [*java, "-Djobs=file-scheduled-direct", main, "--spring.profiles.active=RESUME"]
    assert services.start_site("app", [*command, f"--cron={DISTANT_CRON}"]).wait(120) != 0
    assert "Set spring.batch.job.enabled=false" in services.log("app")
    assert services.sql("SELECT count(*) FROM batch_job_instance") == "0"


def resume_window(services: Services, long_phase: str) -> None:
    """Moves the servers' clocks by 11 minutes, either during the run or after its crash."""
    offset = services.directory / "offset"
    offset.write_text("-660")
    services.start_cluster(env=wall_clock(offset))
    night = Night(services, builds.NEWEST)
    night.start(["east"], "now")
    night.await_gate()
    if long_phase == "run":
        offset.write_text("+0")
    night.sites["east"].kill()
    night.open_gate()
    night.await_attempts(1)
    offset.write_text("+0")
    night.start(["west"], "sync")
    services.await_log("west", "Standing by" if long_phase == "run" else "Not resuming")
    night.await_attempts(2 if long_phase == "run" else 1)
    night.check(long_phase == "run", 2)


def restore(services: Services) -> None:
    """A run that was in progress in a backup may have completed since."""
    (server,) = services.start_cluster(1)
    night = Night(services, builds.NEWEST)
    night.start(["east"], "now")
    night.await_gate()
    backup = f"{services.directory}/backup"
    services.lockkeeper("cluster", "snapshot", backup)
    for process in night.sites["east"], server:
        process.kill()
        process.wait()
    night.open_gate()
    command = [services.server, "cluster", "restore", backup, "--data-dir=restored-0"]
    assert services.spawn("restore", [*command, "--drill", "--clients-are-stopped"]).wait() == 0
    services.start_cluster(1, "restored")
    night.start(["west"], "sync")
    services.await_log("west", "Not resuming")
    night.check(False, 1)
