"""Compares the lock throughput of several binaries on three servers, in alternating runs.

Each run has a new cluster, and uses one binary for both the servers and the load.
"""

import argparse
import signal
import statistics
import sys

from clusters import BenchError, Lockkeeper
from workloads import Target, pairs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", metavar="PROGRAM", help="a lockkeeper binary")
    parser.add_argument("--runs", type=int, default=6, help="per program")
    parser.add_argument("--seconds", type=int, default=5, help="per run")
    parser.add_argument("--workers", type=int, default=1024)
    parser.add_argument("--connections", type=int, default=16)
    options = parser.parse_args()
    rates: dict[str, list[float]] = {program: [] for program in options.programs}
    for run in range(options.runs):
        for program in reversed(rates) if run % 2 else rates:
            with Lockkeeper(program) as cluster:
                target = Target(cluster, "lockkeeper", [program], seconds=options.seconds, run=run)
                rates[program].append(pairs(options.workers, options.connections, target))
    first = statistics.median(rates[options.programs[0]])
    print("| Binary | Pairs per second, median (range) | Ratio |\n|---|---:|---:|")
    for program, own in rates.items():
        median = statistics.median(own)
        spread = f"{min(own):,.0f}\N{EN DASH}{max(own):,.0f}"
        print(f"| {program} | {median:,.0f} ({spread}) | {median / first:.2f} |")


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"builds: {error}")
