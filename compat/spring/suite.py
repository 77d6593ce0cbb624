"""Lists and runs the test cases. See run.sh."""

import itertools
import os
import re
import sys
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import backends
import builds
from bank_cases import beside_shedlock, deposits, skewed_clocks, undeclared
from batch_cases import (
    ARRIVALS,
    BACKEND_FAULTS,
    FAULTS,
    LAUNCHERS,
    at_startup,
    beside_curator,
    on_backend,
    restore,
    resume_window,
    takeover,
)
from builds import NEWEST, OLDEST, VERSIONS
from item_cases import matrix, mysql, rolling
from services import Services, wait_until

SHORT = [
    (takeover, NEWEST, "sigterm", "during", "sync"),
    (takeover, OLDEST, "freeze-checkpoint", "during", "partitions"),
    (matrix, NEWEST, "START_OVER", "shrinking-scheduled-direct", "steps-uuid-reactor"),
]


def starter_tests(services: Services, boot: str) -> None:
    environment = os.environ | {"LOCKKEEPER_BIN": services.server}
    assert services.spawn("junit", builds.starter_tests(boot), env=environment).wait(900) == 0


def minimal_command(boot: str) -> list[str]:
    optional = re.compile(r"(batch|jdbc|-tx|transact|persist|sql|data-|meter-core|react)[^/]*$")
    path = [jar for jar in builds.jars(boot) if not optional.search(jar)]
    classes = builds.compile_for(boot, "minimal", [builds.HERE / "src/minimal/Minimal.java"], path)
    return [*builds.JAVA, "-cp", ":".join([str(classes), *path]), "minimal.Minimal"]


def minimal(services: Services, boot: str, backend: str = "") -> None:
    if backend:
        backends.start(services, backend)
    else:
        services.start_cluster()
    services.start_site("app", minimal_command(boot))
    services.await_log("app", "locked ")
    wait_until("it ran", lambda: services.lockkeeper("once", "show", "job").get("state") == "done")


def late_path(services: Services) -> None:
    """A job is registered once an operator has created the path in the URL."""
    backends.start(services, "zookeeper")
    command = [*minimal_command(NEWEST), f"--lockkeeper.url=zookeeper://{services.hosts}/later"]
    services.spawn("app", command, env=os.environ | {"LOCKKEEPER_BIN": services.server})
    services.await_log("app", "Could not register")
    # The lock's directory keeps its parent alive until the application has used it.
    services.lockkeeper("try", "later/lock", "--", "sleep", "15")
    services.hosts += "/later"
    wait_until("the job is registered", lambda: services.lockkeeper("once", "show", "job"))


def unsupported(services: Services, boot: str) -> None:
    main = builds.EXAMPLE / "src/main/java/trucks/TrucksApplication.java"
    path = [str(builds.compile_for(boot, "main", [main], builds.jars(boot))), *builds.jars(boot)]
    command = [*builds.JAVA, "-cp", ":".join(path), "trucks.TrucksApplication"]
    assert services.spawn("old", command).wait(120) != 0
    assert "requires Spring Boot 3.4.4" in services.log("old")


def all_cases() -> Iterator[tuple[Any, ...]]:
    yield from itertools.product([minimal], [OLDEST, NEWEST])
    # A Latin square, so that each pair of a fault, a launcher and a version occurs.
    for (row, fault), (column, launcher) in itertools.product(*map(enumerate, [FAULTS, LAUNCHERS])):
        extra = ",virtual" if (row + 2 * column) % 3 == 2 else ""
        boot = VERSIONS[(row + column) % len(VERSIONS)]
        yield takeover, boot, fault, ARRIVALS[(row + column) % len(ARRIVALS)], launcher + extra
    for (row, scheme), (column, fault) in itertools.product(
        *map(enumerate, [backends.SCHEMES, BACKEND_FAULTS])
    ):
        yield on_backend, scheme, fault, ARRIVALS[(row + column) % len(ARRIVALS)]
    yield from [(minimal, NEWEST, "zookeeper"), (minimal, OLDEST, "etcd"), (beside_curator,)]
    yield (late_path,)
    yield from itertools.product([matrix], VERSIONS, ["RESUME", "START_OVER"])
    yield from itertools.product([rolling], [OLDEST, NEWEST], ["RESUME", "START_OVER"])
    yield from itertools.product([mysql, at_startup], [OLDEST, NEWEST])
    yield from [(resume_window, "run"), (resume_window, "outage"), (restore,), (beside_shedlock,)]
    yield from [(skewed_clocks, OLDEST, 3.4, -0.3), (skewed_clocks, NEWEST, -3.4, 20)]
    yield from itertools.product([deposits, undeclared, starter_tests], VERSIONS)
    yield from itertools.product([unsupported], ["2.7.18", "3.4.3"])


def main(server: str, *patterns: str) -> None:
    if server == "--build-only":
        for boot in OLDEST, NEWEST:
            builds.jars(boot)
        return
    is_short = patterns == ("--short",)
    for case, *arguments in SHORT if is_short else all_cases():
        name = " ".join(map(str, [case.__name__, *arguments]))
        if patterns and not is_short and not any(pattern in name for pattern in patterns):
            continue
        start, has_passed = time.monotonic(), False
        with Services(str(Path(server).resolve())) as services:
            try:
                case(services, *arguments)
                has_passed = True
            except Exception:
                traceback.print_exc()
                for log in sorted(services.directory.glob("*.log")):
                    lines = [it for it in log.read_text().splitlines() if not it.startswith("\t")]
                    print(f"--- {log.name}", *lines[-60:], sep="\n")
        seconds = time.monotonic() - start
        print(f"\nPASSED {has_passed:d} FAILED {not has_passed:d}: {name} ({seconds:.0f} s)")


if __name__ == "__main__":
    main(*sys.argv[1:])
