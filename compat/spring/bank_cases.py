"""Tests JPA, the health indicator and periodic jobs in a web application."""

import itertools
import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import builds
from services import Process, Services, free_ports, wait_until, wall_clock

SCHEMA = """
CREATE TABLE account AS SELECT 1::bigint AS id, 0::bigint AS balance;
CREATE TABLE contract AS SELECT 1::bigint AS id, lo_from_bytea(0, 'terms') AS terms;
CREATE TABLE runs (job text, scheduled_ms bigint, at timestamptz);
CREATE TABLE shedlock (
  name text PRIMARY KEY, lock_until timestamp, locked_at timestamp, locked_by text);
"""


def start(services: Services, boot: str, skews: list[float], *options: str) -> dict[str, Process]:
    """Returns one instance for each clock offset, by its URL."""
    services.start_cluster()
    services.start_postgres()
    services.sql(SCHEMA)
    instances = {}
    for skew, port in zip(skews, free_ports(len(skews)), strict=True):
        offset = services.directory / f"offset-{port}"
        offset.write_text(f"{skew:+}")
        command = [*builds.bank(boot), "--server.address=127.0.0.1", f"--server.port={port}"]
        command += ["--lockkeeper.entities=refresh"]
        instances[f"http://127.0.0.1:{port}"] = services.start_site(
            f"bank-{port}", [*command, *options], env=wall_clock(offset) if skew else None
        )
        services.await_log(f"bank-{port}", "Started Bank")
    return instances


def request(url: str, body: bytes | None = None) -> bytes:
    with urllib.request.urlopen(url, body, timeout=60) as response:
        return bytes(response.read())


def deposits(services: Services, boot: str) -> None:
    """Each instance gets more concurrent requests than its pool has connections."""
    urls = list(start(services, boot, [0, 0], "--management.endpoint.health.show-details=always"))
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda url: request(f"{url}/deposit", b""), urls * 50))
    assert services.sql("SELECT balance FROM account") == "100"
    assert request(f"{urls[0]}/deposit-with-contract", b"") == b"terms"
    assert services.sql("SELECT balance FROM account") == "101"
    health = json.loads(request(f"{urls[0]}/actuator/health"))
    assert health["components"]["lockkeeper"]["status"] == "UP", health


def undeclared(services: Services, boot: str) -> None:
    services.start_postgres()
    command = [*builds.bank(boot), "--server.address=127.0.0.1", "--server.port=0"]
    assert services.start_site("default", command).wait(120) != 0
    assert "Set lockkeeper.entities=refresh" in services.log("default")
    services.start_site("closed", [*command, "--spring.jpa.open-in-view=false"])
    services.await_log("closed", "Started Bank")


def count_runs(services: Services, period: int, periods: int) -> dict[str, int]:
    """Counts the runs in the next periods on the database's clock, and checks their times."""
    first = services.sql("SELECT now()")
    last = f"timestamptz '{first}' + interval '{period * periods} s'"
    wait_until("the periods have passed", lambda: services.sql(f"SELECT now() > {last}") == "t")
    counts = {}
    for job in "rate", "cron", "delay", "shedlock":
        query = f"SELECT scheduled_ms FROM runs WHERE job = '{job}' AND at BETWEEN '{first}' AND "
        times = [int(time) for time in services.sql(f"{query}{last} ORDER BY at").split()]
        counts[job] = len(times)
        gaps = {(later - time) / 1000 for time, later in itertools.pairwise(times)}
        assert job not in ("rate", "cron") or gaps == {period}, (job, gaps)
        assert job != "delay" or min(gaps) >= period, gaps
    print(f"runs in {periods} periods of {period} s: {counts}")
    assert abs(counts["rate"] - periods) <= 1, counts
    return counts


def beside_shedlock(services: Services) -> None:
    start(services, "3.5.16", [0, 0], "--spring.profiles.active=jobs")
    counts = count_runs(services, 5, 12)
    assert max(counts.values()) - min(counts.values()) <= 1, counts


def skewed_clocks(services: Services, boot: str, survivor: float, other: float) -> None:
    options = ["--spring.profiles.active=jobs", "--period=1"]
    _, leaving = start(services, boot, [survivor, other], *options).values()
    count_runs(services, 1, 15)
    leaving.terminate()
    leaving.wait(60)
    count_runs(services, 1, 15)
    assert not services.sql("SELECT job FROM runs GROUP BY job, scheduled_ms HAVING count(*) > 1")
