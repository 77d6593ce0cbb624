"""Compares the Rust and Java clients on etcd, Consul and ZooKeeper with those systems' recipes."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import manual
from columns import CURATOR, FEATURES, JAVA
from generators import Generators
from report import spread
from workloads import Target, once, pairs

Measure = Callable[[Target], float]


def handovers(workers: int, connections: int) -> Measure:
    def measure(target: Target) -> float:
        # A long queue takes seconds to form.
        longer = replace(target, seconds=target.seconds * (1 if workers == 1 else 5))
        return pairs(workers, connections, longer, contended=True)

    return measure


def replays(workers: int, target: Target) -> float:
    if target.generator:
        return float(target.generate(workers=workers, replay=1))
    return float(target.bench("replay", workers=workers, sessions=1)["jobs_per_s"])


def java(key: str, size: int) -> Measure:
    [feature] = [it for it in FEATURES if it.key == key]

    def measure(target: Target) -> float:
        client = CURATOR if target.generator else replace(JAVA, target=CURATOR.target)
        with Generators({client.target: target}, target.run) as generators:
            return generators.measure(client, feature, size, target.seconds).rate

    return measure


def rows(targets: dict[str, Target]) -> Iterator[tuple[str, Measure, Target]]:
    def using(system: str, subcommand: str) -> Target:
        return replace(targets[system], generator=[targets[system].generator[0], subcommand])

    etcd, zookeeper, consul = targets["etcd"], targets["ZooKeeper"], using("Consul", "locks")
    for count in 1, 100, 1_000:
        yield f"etcd, {count:,} on one lock, `Mutex`", handovers(count, min(count, 16)), etcd
    for count in 1, 64:
        yield f"etcd, {count} with new jobs, two transactions", partial(once, count), etcd
        yield f"etcd, {count} replaying, one read", partial(replays, count), etcd
    for count in 1, 100:
        yield f"Consul, {count} on one lock, `api.Lock`", handovers(count, count), consul
    for count in 1, 100, 1_000:
        yield f"Java, {count:,} on one lock, Curator", java("handovers", count), zookeeper
    yield "Java, replaying, one read", java("replays", 10), zookeeper


def compare(targets: dict[str, Target], runs: int) -> str:
    """Returns the table of results. Only one cluster runs at a time."""
    table = []
    for title, measure, peer in rows(targets):
        ours, theirs = [], []
        with peer.cluster:
            for run in range(runs):
                ours.append(measure(replace(peer, run=run, generator=())))
                theirs.append(measure(replace(peer, run=run)))
        ratios = ", ".join(f"{own / other:.2f}" for own, other in zip(ours, theirs, strict=True))
        table.append([title, spread(ours), spread(theirs), ratios])
        print(*table[-1], sep=" | ", file=sys.stderr)
    return manual.table("Workers and peer", ["Lockkeeper client", "Peer", "Ratios"], table)
