"""Compares the Go and TypeScript clients with their languages' clients on etcd."""

import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import manual
from clusters import cpu_seconds
from report import lead_of, spread
from workloads import NATIVE, Target

WORKERS = (1, 64, 1_024)
WORKLOADS = {"Pairs": {}, "New jobs": {"once": 1}, "Replays": {"replay": 1}}
WAITERS = (1_000, 10_000)
# A long queue takes seconds to form.
QUEUE_SECONDS = 8


def generators(tools: Path) -> dict[str, Sequence[str]]:
    script = tools.parent / "typescript/load.mjs"
    return {"Go": [str(tools / "etcd-load")], "TypeScript": ["node", str(script)]}


def using(program: Sequence[str], target: Target, run: int) -> Target:
    return replace(target, generator=[*program, f"{target.scheme}-client"], run=run)


def throughput(ours: Target, etcd: Target, runs: int) -> Iterator[list[str]]:
    for language, program in generators(ours.tools).items():
        for workload, options in WORKLOADS.items():
            for workers in WORKERS:
                own: list[float] = []
                peer: list[float] = []
                for run in range(runs):
                    for target, rates in [(ours, own), (etcd, peer)][:: -1 if run % 2 else 1]:
                        rate = using(program, target, run).generate(workers=workers, **options)
                        rates.append(float(rate))
                title = f"{language}: {workload.lower()}/s, {workers:,}"
                yield [title, spread(own), spread(peer), f"**{spread(lead_of(own, peer))}**"]


def cpu_ms_per_grant(target: Target, waiters: int) -> float:
    """Counts the servers and the load generator, during the second half of a run."""
    longer = replace(target, seconds=2 * QUEUE_SECONDS)
    with ThreadPoolExecutor() as pool:
        rate = pool.submit(longer.generate, workers=waiters, contended=1)
        time.sleep(QUEUE_SECONDS)
        before = cpu_seconds()
        time.sleep(QUEUE_SECONDS)
        used = cpu_seconds() - before
        return 1_000 * used / QUEUE_SECONDS / float(rate.result())


def queues(ours: Target, runs: int) -> Iterator[list[str]]:
    for language, program in generators(ours.tools).items():
        targets = [using(program, ours, run) for run in range(runs)]
        short, long = zip(
            *([cpu_ms_per_grant(it, n) for n in WAITERS] for it in targets), strict=True
        )
        yield [language, spread(short), spread(long), f"**{spread(lead_of(long, short))}**"]


def logged(rows: Iterator[list[str]]) -> list[list[str]]:
    table = []
    for row in rows:
        print(*row, sep=" | ", file=sys.stderr)
        table.append(row)
    return table


def compare(targets: dict[str, Target], runs: int) -> str:
    ours, etcd = targets[NATIVE], targets["etcd"]
    with ours.cluster:
        with etcd.cluster:
            rates = logged(throughput(ours, etcd, runs))
        costs = logged(queues(ours, runs))
    waiters = [f"{count:,} waiters" for count in WAITERS]
    return (
        f"{manual.table('Client, workload and workers', [NATIVE, 'etcd', 'Lead'], rates)}\n"
        f"{manual.table('CPU time per grant (ms)', [*waiters, 'Growth'], costs)}"
    )
