"""Shows where the time of each native workload goes.

The CPU and TCP counters cover the whole machine, which must be idle otherwise.
"""

import argparse
import resource
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from clusters import BenchError, Cluster, Lockkeeper, find
from workloads import Target

# Workloads, workers and connections.
CASES = [
    ("uncontended", 1, 1),
    ("uncontended", 64, 16),
    ("uncontended", 64, 64),
    ("uncontended", 1_024, 16),
    ("uncontended", 1_000, 1_000),
    ("contended", 64, 64),
]
# The samples lie within the 3 s that follow the load generator's warm-up of 1 s.
SAMPLE_AFTER_SECONDS, SAMPLE_SECONDS = 1.8, 2


def counters(cluster: Cluster) -> list[int]:
    """Returns all and idle CPU ticks, the servers' user and kernel ticks, wake-ups and segments."""
    ticks = [int(it) for it in Path("/proc/stat").read_text().split()[1:9]]
    user = kernel = wake_ups = 0
    for process in cluster.processes.values():
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        user, kernel = user + int(fields[11]), kernel + int(fields[12])
        for thread in Path(f"/proc/{process.pid}/task").glob("*/status"):
            wake_ups += int(find(r"\nvoluntary_ctxt_switches:\s*(\d+)", thread.read_text()))
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    segments = int(values[names.index("OutSegs")])
    return [sum(ticks), ticks[3] + ticks[4], user, kernel, wake_ups, segments]


def costs(target: Target, workload: str, workers: int, connections: int) -> str:
    ports = target.ports()
    with ThreadPoolExecutor() as pool:
        report = pool.submit(target.bench, workload, ports, workers=workers, sessions=connections)
        time.sleep(SAMPLE_AFTER_SECONDS)
        before = counters(target.cluster)
        time.sleep(SAMPLE_SECONDS)
        after = counters(target.cluster)
    ticks, idle, user, kernel, *events = (b - a for a, b in zip(before, after, strict=True))
    requests = 2 * report.result()["pairs_per_s"] * SAMPLE_SECONDS
    shares = [it / ticks for it in (user, kernel, ticks - idle - user - kernel, idle)]
    line = "{:12} {:7} {:11} {:5.0%} {:6.0%} {:6.0%} {:5.0%} {:8.2f} {:8.2f}"
    return line.format(workload, workers, connections, *shares, *(it / requests for it in events))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the lockkeeper binary")
    program = parser.parse_args().program
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Lockkeeper(program) as cluster:
        target = Target(cluster, "lockkeeper", [program])
        print("workload     workers connections  user kernel  other  idle wake-ups segments")
        for case in CASES:
            print(costs(target, *case), flush=True)


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"costs: {error}")
