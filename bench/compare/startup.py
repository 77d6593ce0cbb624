"""Compares two binaries' times for `lock x -- true` on three servers, in alternating runs.

The servers run the second binary. A silent server is a follower that has received SIGSTOP.
"""

import argparse
import signal
import statistics
import sys
import time

from clusters import BenchError, Lockkeeper, output


def measure(cluster: Lockkeeper, order: list[int], programs: list[str], runs: int) -> str:
    """Returns each program's median and 90th percentile, as table cells."""
    url = "lockkeeper://" + ",".join(cluster.address("lockkeeper", it) for it in order)
    times_ms: list[list[float]] = [[], []]
    for run in range(runs):
        for index in (run % 2, 1 - run % 2):
            start = time.monotonic()
            output(programs[index], "lock", "--url", url, "x", "--", "true")
            times_ms[index].append(1000 * (time.monotonic() - start))
    return " | ".join(
        f"{statistics.median(it):.1f} ({statistics.quantiles(it, n=10)[-1]:.1f})" for it in times_ms
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs=2, metavar="PROGRAM", help="a lockkeeper binary")
    parser.add_argument("--runs", type=int, default=100, help="per program and row")
    options = parser.parse_args()
    with Lockkeeper(options.programs[1]) as cluster:
        leader = cluster.wait_for_leader()
        follower, silent = (leader + 1) % 3, (leader + 2) % 3

        def report(row: str, *order: int) -> None:
            cells = measure(cluster, list(order), options.programs, options.runs)
            print(f"| {row} | {cells} |", flush=True)

        print(f"| Median (p90) in ms | {' | '.join(options.programs)} |\n|---|---|---|")
        report("All healthy", leader, follower, silent)
        cluster.processes[silent].send_signal(signal.SIGSTOP)
        report("Last server silent", leader, follower, silent)
        report("First server silent", silent, leader, follower)


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"startup: {error}")
