"""Kills the holder of several kinds of Batch jobs, and counts the writes of each item."""

import itertools
from collections.abc import Sequence

import builds
from batch_cases import DISTANT_CRON
from services import Process, Services, wait_until

READERS = ["positional", "shrinking", "file", "steps"]
PARAMETERS = ["scheduled", "timestamp", "uuid"]
MATRIX = [f"{reader}-{kind}-direct" for reader, kind in itertools.product(READERS, PARAMETERS)]


def start(services: Services, name: str, site: list[str], choice: str, jobs: str) -> Process:
    *java, main = site
    command = [*java, f"-Djobs={jobs}", f"-Dfirst={name == 'first'}", main]
    command += [f"--spring.profiles.active={choice}", f"--cron={DISTANT_CRON}"]
    command += ["--spring.batch.job.enabled=false", "--spring.datasource.hikari.minimum-idle=0"]
    return services.start_site(name, [*command, "--lockkeeper.ttl=5s"])


def check(services: Services, job: str, choice: str) -> None:
    def state() -> str:
        record = services.lockkeeper("once", "show", job)
        return "failed" if record.get("exit_code") else str(record.get("state"))

    wait_until(f"{job} has been taken over", lambda: state() in ("done", "failed"))
    query = f"SELECT count(*), max(writes) FROM items WHERE job = '{job}' AND writes > 0"
    processed, most = map(int, services.sql(query).split())
    query = "SELECT STATUS FROM BATCH_JOB_EXECUTION e JOIN BATCH_JOB_INSTANCE i"
    query += f" USING (JOB_INSTANCE_ID) WHERE JOB_NAME = '{job}' ORDER BY JOB_EXECUTION_ID"
    found = state(), services.sql(query).split(), processed, most
    reader, parameter, _ = job.split("-")
    reads_all = reader in ("positional", "file")
    if choice == "START_OVER":
        expected = "done", ["FAILED", "COMPLETED"], 100, 2 if reads_all else 1
    elif parameter != "scheduled":
        expected = "failed", ["FAILED"], 30, 1
    else:
        # The guide rules out RESUME for the other readers, which lose items in any Batch restart.
        items = {"shrinking": 70, "steps": 30}.get(reader, 100)
        expected = "done", ["FAILED", "COMPLETED"], items, 1
    assert found == expected, (job, found, expected)


def take_over(services: Services, sites: list[list[str]], choice: str, jobs: Sequence[str]) -> None:
    rows = ",".join(f"('{job}', {item}, 0)" for job in jobs for item in range(1, 101))
    services.sql("CREATE TABLE items (job varchar(50), id int, writes int, PRIMARY KEY (job, id))")
    services.sql(f"INSERT INTO items VALUES {rows}")
    services.start_cluster()
    first = start(services, "first", sites[0], choice, ",".join(jobs))
    for job in jobs:
        services.await_log("first", f"{job} hangs")
    first.kill()
    start(services, "second", sites[1], choice, ",".join(jobs))
    for job in jobs:
        check(services, job, choice)


def matrix(services: Services, boot: str, choice: str, *jobs: str) -> None:
    services.start_postgres()
    services.sql(builds.batch_schema(boot))
    everything = [*MATRIX, "positional-scheduled-reactor"]
    take_over(services, [builds.items(boot)] * 2, choice, jobs or everything)


def mysql(services: Services, boot: str) -> None:
    services.start_mysql()
    services.sql(builds.batch_schema(boot, "mysql"))
    take_over(services, [builds.items(boot)] * 2, "RESUME", ["positional-scheduled-direct"])


def rolling(services: Services, boot: str, choice: str) -> None:
    """The first site has the released starter."""
    services.start_postgres()
    services.sql(builds.batch_schema(boot))
    jobs = [job for job in MATRIX if job.startswith(("positional", "shrinking"))]
    take_over(services, [builds.items(boot, is_released=True), builds.items(boot)], choice, jobs)
