"""Counts the user-space instructions per acquire-release pair with Valgrind.

Each binary is measured with its own client. A short run is subtracted from a long one, which
removes startup and shutdown. Loaded cases use a single server, because a cluster's batch sizes
depend on timing.
"""

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from clusters import BenchError, Lockkeeper, find
from workloads import Target

# Servers, workers and connections.
CASES = [(3, 1, 1), (1, 64, 64), (1, 1_024, 16)]
SHORT_SECONDS, LONG_SECONDS = 2, 8

VALGRIND = "valgrind --quiet --vgdb=no --tool=cachegrind --cache-sim=no --fair-sched=yes"
# Valgrind unmaps the vDSO, but PR_GET_AUXV still returns its address, which crashes rustix. If
# prctl fails, rustix reads /proc/self/auxv, which Valgrind emulates.
WITHOUT_PRCTL = "strace -D -f --seccomp-bpf -o /dev/null -e prctl -e inject=prctl:error=EINVAL"

# The history records a fixed number of holds per second, which Valgrind's slowdown would inflate.
# Release d30e6e2 logs every grant by default.
SETTINGS = "env LOCKKEEPER_HISTORY_BYTES_MAX=0 LOCKKEEPER_LOG=warn"


def valgrind(directory: str, role: str) -> list[str]:
    file = f"--cachegrind-out-file={directory}/{role}.%p"
    return [*SETTINGS.split(), *WITHOUT_PRCTL.split(), *VALGRIND.split(), file]


def total(directory: str, role: str, processes: int) -> int:
    files = list(Path(directory).glob(f"{role}.*"))
    if len(files) != processes:
        raise BenchError(f"expected {processes} {role} profiles, but found {len(files)}")
    return sum(int(find(r"\nsummary: (\d+)", file.read_text())) for file in files)


def count(program: str, case: tuple[int, int, int], seconds: int) -> tuple[float, int, int]:
    """Returns the number of pairs, and the instructions of the servers and of the client."""
    servers, workers, connections = case
    with (
        tempfile.TemporaryDirectory() as directory,
        Lockkeeper(program, servers, valgrind(directory, "server")) as cluster,
    ):
        client = [*valgrind(directory, "client"), program]
        leader = cluster.ports["lockkeeper"][cluster.wait_for_leader()]
        report = Target(cluster, "lockkeeper", client, seconds=seconds).bench(
            "uncontended", [leader], workers=workers, sessions=connections, warm_up="0s", ttl="60s"
        )
        for process in cluster.processes.values():
            process.terminate()
        for process in cluster.processes.values():
            process.wait(60)
        pairs = report["pairs_per_s"] * seconds
        return pairs, total(directory, "server", servers), total(directory, "client", 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", help="lockkeeper binaries with the same profile")
    programs = parser.parse_args().programs
    print("servers  workers  connections  in servers  in client  program")
    for case in CASES:
        for program in programs:
            short, long = count(program, case, SHORT_SECONDS), count(program, case, LONG_SECONDS)
            pairs, servers, client = (b - a for a, b in zip(short, long, strict=True))
            if pairs <= 0:
                raise BenchError("the long run completed no more pairs than the short run")
            line = "{:7} {:8} {:12} {:11,.0f} {:10,.0f}  {}"
            print(line.format(*case, servers / pairs, client / pairs, program), flush=True)


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"instructions: {error}")
