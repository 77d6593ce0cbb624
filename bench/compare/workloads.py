"""The benchmark's rows, and how the load generators measure them."""

import json
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from clusters import HOST, BenchError, Cluster, flags, output

NATIVE = "Lockkeeper"
PEERS = ("etcd", "ZooKeeper", "Consul")
REFERENCE = "Redis"
# Lockkeeper's implementation of each peer's protocol.
COMPATIBLE = {"etcd": "etcd API", "ZooKeeper": "ZooKeeper protocol", "Consul": "Consul API"}

HELD_LOCKS = 50_000
RATE = 200


@dataclass(frozen=True)
class Target:
    """One protocol of a running cluster."""

    cluster: Cluster
    scheme: str
    # The command that runs the `lockkeeper` binary.
    lockkeeper: Sequence[str]
    # The command of the protocol's own load generator. Empty for the native protocol.
    generator: Sequence[str] = ()
    seconds: int = 3
    run: int = 0
    # The directory of the load generators.
    tools: Path = Path()

    def ports(self) -> list[int]:
        """Starts with the leader in every third run, because that matters to a single client."""
        ports = self.cluster.ports[self.scheme]
        first = (self.cluster.wait_for_leader() + self.run) % len(ports)
        return ports[first:] + ports[:first]

    def url(self, ports: Sequence[int] = ()) -> str:
        return f"{self.scheme}://" + ",".join(f"{HOST}:{port}" for port in ports or self.ports())

    def bench(self, workload: str, ports: Sequence[int] = (), **options: object) -> dict[str, Any]:
        url = self.url(ports)
        options = {"url": url, "warm_up": "1s", "duration": f"{self.seconds}s"} | options
        printed = output(*self.lockkeeper, "bench", workload, "-o", "json", *flags(**options))
        report: dict[str, Any] = json.loads(printed)
        if report["errors"]:
            raise BenchError(f"requests to {url} failed: {report}")
        return report

    def generate(self, **options: int) -> str:
        ports = ",".join(map(str, self.ports()))
        arguments = flags(ports=ports, seconds=self.seconds, **options)
        return output(*self.generator, *arguments, timeout=240 + self.seconds)


def pairs(workers: int, connections: int, target: Target, contended: bool = False) -> float:
    if target.generator:
        rate = target.generate(workers=workers, connections=connections, contended=int(contended))
        return float(rate)
    workload = "contended" if contended else "uncontended"
    return float(target.bench(workload, workers=workers, sessions=connections)["pairs_per_s"])


def once(workers: int, target: Target) -> float:
    if target.generator:
        return float(target.generate(workers=workers, connections=workers, once=1))
    return float(target.bench("once", workers=workers, sessions=workers)["jobs_per_s"])


def latency(target: Target) -> float:
    duration = f"{2 * target.seconds}s"
    report = target.bench("paced", workers=64, sessions=64, rate=RATE, duration=duration)
    return float(report["p99_ms"])


def memory(target: Target) -> float:
    if target.generator:
        before = target.cluster.resident_bytes()
        target.generate(workers=256, connections=16, hold=HELD_LOCKS)
        # Give the servers the same time to free their buffers as `bench hold` does.
        time.sleep(1)
        return (target.cluster.resident_bytes() - before) / HELD_LOCKS
    pids = ",".join(str(process.pid) for process in target.cluster.processes.values())
    report = target.bench("hold", workers=256, locks=HELD_LOCKS, pids=pids, duration="1s")
    return statistics.fmean(it for name, it in report.items() if name.startswith("bytes_per_lock"))


@dataclass(frozen=True)
class Row:
    key: str
    title: str
    measure: Callable[[Target], float]
    systems: tuple[str, ...]
    is_lower_better: bool = False
    needs_new_cluster: bool = False
    has_lead: bool = True


THROUGHPUT = [
    Row(
        f"pairs-{workers}-{connections}",
        f"Pairs/s, {workers:,} / {connections:,}",
        partial(pairs, workers, connections),
        (NATIVE, *(it for pair in COMPATIBLE.items() for it in pair), REFERENCE),
    )
    for workers, connections in [(1, 1), (64, 16), (64, 64), (1_024, 16), (1_000, 1_000)]
]

# Rows that leave work behind, such as expiring records, come last.
ROWS = [
    *THROUGHPUT,
    Row(
        "handover",
        "Handovers/s, 64 / 64",
        partial(pairs, 64, 64, contended=True),
        (NATIVE, "etcd", COMPATIBLE["etcd"], "ZooKeeper", COMPATIBLE["ZooKeeper"]),
    ),
    Row("p99", f"Acquire p99 at {RATE}/s (ms) †", latency, (NATIVE, *PEERS), is_lower_better=True),
    *(
        Row(
            f"once-{count}-{count}",
            f"`once` jobs/s, {count} / {count}",
            partial(once, count),
            (NATIVE, "etcd", "ZooKeeper"),
        )
        for count in (1, 64)
    ),
    Row(
        "memory",
        "Memory per lock (bytes)",
        memory,
        (NATIVE, *PEERS, REFERENCE),
        is_lower_better=True,
        needs_new_cluster=True,
        # Garbage and JIT compilation inflate the results of the other services.
        has_lead=False,
    ),
]
