"""Summarizes lines of the form `LANGUAGE THREADS CLIENTS LOCKS OUR_RATE THEIR_RATE` as a table."""

import sys
from collections import defaultdict
from statistics import median


def main() -> None:
    runs: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
    for line in sys.stdin:
        print(line, end="", file=sys.stderr)
        *row, ours, theirs = line.split()
        runs[" | ".join(row)].append((float(ours), float(theirs)))
    print("| Language | Threads | Clients | Locks | Lockkeeper | ZooKeeper | Ratio (range) |")
    print("|---|---:|---:|---:|---:|---:|---:|")
    for name, rates in runs.items():
        ratios = [ours / theirs for ours, theirs in rates]
        medians = " | ".join(f"{median(column):,.0f}" for column in zip(*rates, strict=True))
        spread = f"{min(ratios):.1f} to {max(ratios):.1f}"
        print(f"| {name} | {medians} | {median(ratios):.1f} ({spread}) |")


if __name__ == "__main__":
    main()
