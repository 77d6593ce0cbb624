"""Summarizes lines of the form `LANGUAGE THREADS CLIENTS LOCKS OUR_RATE THEIR_RATE` as a table.

Lines that start with `once` compare jobs with lock pairs, and form a second table.
"""

import sys
from collections import defaultdict
from statistics import median

Runs = defaultdict[str, list[tuple[float, float]]]


def print_table(columns: str, runs: Runs) -> None:
    print(f"| Language | Threads | Clients | Locks | {columns} | Ratio (range) |")
    print("|---|---:|---:|---:|---:|---:|---:|")
    for name, rates in runs.items():
        ratios = [ours / theirs for ours, theirs in rates]
        medians = " | ".join(f"{median(column):,.0f}" for column in zip(*rates, strict=True))
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"| {name} | {medians} | {median(ratios):.2f} ({spread}) |")


def main() -> None:
    locks: Runs = defaultdict(list)
    jobs: Runs = defaultdict(list)
    for line in sys.stdin:
        print(line, end="", file=sys.stderr)
        *row, ours, theirs = line.removeprefix("once ").split()
        runs = jobs if line.startswith("once ") else locks
        runs[" | ".join(row)].append((float(ours), float(theirs)))
    print_table("Lockkeeper | ZooKeeper", locks)
    print()
    print_table("`once` jobs/s | Pairs/s", jobs)


if __name__ == "__main__":
    main()
