"""Compares Lockkeeper with etcd, ZooKeeper, Consul and Redis in interleaved runs."""

import argparse
import json
import resource
import signal
import sys
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path

import availability
import backends
import clusters
import http_clients
import manual
import report
from clusters import ROOT, BenchError
from workloads import COMPATIBLE, NATIVE, REFERENCE, ROWS, Row, Target, pairs

# The name that selects the whole fault table in --rows.
FAULT_TABLE = "failover"


def targets_of(program: str, tools: Path, seconds: int) -> dict[str, Target]:
    def target(cluster: clusters.Cluster, *subcommand: str) -> Target:
        scheme = cluster.listeners[0]
        generator = [str(tools / f"{scheme}-load"), *subcommand]
        return Target(cluster, scheme, [program], generator, seconds, tools=tools)

    zookeeper = str(ROOT / "compat/zookeeper/servers/zookeeper.sh")
    targets = {
        NATIVE: replace(target(clusters.Lockkeeper(program)), generator=()),
        "etcd": target(clusters.Etcd(str(tools / "etcd")), "external"),
        "ZooKeeper": target(clusters.ZooKeeper(zookeeper), "external"),
        "Consul": target(clusters.Consul(str(tools / "consul")), "external"),
        REFERENCE: target(clusters.Redis(str(tools / "redis-server"))),
    }
    ours = clusters.CompatibleLockkeeper(program)
    return targets | {it: replace(targets[peer], cluster=ours) for peer, it in COMPATIBLE.items()}


def measure(row: Row, targets: dict[str, Target], runs: int) -> dict[str, list[float]]:
    samples: dict[str, list[float]] = {system: [] for system in row.systems}
    for run in range(runs):
        # Alternate the order, so that a drift in the machine's speed favours no system.
        for system in row.systems[:: -1 if run % 2 else 1]:
            target = replace(targets[system], run=run)
            with target.cluster if row.needs_new_cluster else ExitStack():
                value = row.measure(target)
            print(f"{row.key}, run {run + 1}, {system}: {value:,.1f}", file=sys.stderr)
            if value <= 0:
                raise BenchError("the result is not positive; use an idle machine")
            samples[system].append(value)
    return samples


def compare(options: argparse.Namespace) -> None:
    targets = targets_of(options.program, options.work / "bin", options.seconds)
    machine = manual.machine()
    results = report.Results(machine, options.runs, options.seconds, options.warm_up, {}, {})
    with ExitStack() as running:
        for cluster in dict.fromkeys(target.cluster for target in targets.values()):
            running.enter_context(cluster)
        results.versions = {it: targets[it].cluster.version() for it in report.SYSTEMS}
        pairs(256, 16, replace(targets["ZooKeeper"], seconds=options.warm_up))
        for row in (row for row in ROWS if not options.rows or row.key in options.rows):
            if row.needs_new_cluster:
                running.close()
            results.samples[row.key] = measure(row, targets, options.runs)
            (options.work / "results.json").write_text(json.dumps(asdict(results), indent=1))
    print(report.markdown(results))
    if not options.rows:
        report.publish(results, ROOT / "docs")


def main() -> None:
    keys = [*(row.key for row in ROWS), FAULT_TABLE]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("work", type=Path, help="has the tools in bin/, and receives the results")
    parser.add_argument("program", help="the lockkeeper binary")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3, help="the measured time of each run")
    parser.add_argument("--warm-up", type=int, default=75, help="for ZooKeeper's JVM, in seconds")
    parser.add_argument("--rows", nargs="+", choices=keys, help="leaves the manual unchanged")
    parser.add_argument("--backends", action="store_true", help="our client on the peers instead")
    parser.add_argument("--http-clients", action="store_true", help="Go and TypeScript instead")
    options = parser.parse_args()
    if min(options.runs, options.seconds, options.warm_up) < 1:
        parser.error("--runs, --seconds and --warm-up must be positive")

    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    if options.backends or options.http_clients:
        targets = targets_of(options.program, options.work / "bin", options.seconds)
        print((backends if options.backends else http_clients).compare(targets, options.runs))
        return
    rows = set(options.rows or keys)
    if rows != {FAULT_TABLE}:
        compare(options)
    if FAULT_TABLE in rows:
        tools = options.work / "bin"
        programs = clusters.flags(
            lockkeeper=options.program, etcd=tools / "etcd", etcd_client=tools / "etcd-load"
        )
        availability.main(programs if options.rows else [*programs, "--publish"])


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"bench: {error}")
