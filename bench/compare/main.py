"""Compares Lockkeeper with other services in interleaved runs."""

import argparse
import json
import random
import resource
import signal
import sys
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path

import availability
import backends
import clusters
import manual
import matrix
import queues
import report
import sites
from clusters import ROOT, BenchError
from columns import COLUMNS, FEATURES
from workloads import COMPATIBLE, NATIVE, REFERENCE, ROWS, Row, Target, pairs

# The name that selects the whole fault table in --rows.
FAULT_TABLE = "failover"
SERVICE_ROWS = [*(row.key for row in ROWS), FAULT_TABLE]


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


def compare_services(options: argparse.Namespace) -> None:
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


def run_services(options: argparse.Namespace) -> None:
    rows = set(options.rows or SERVICE_ROWS)
    if rows != {FAULT_TABLE}:
        compare_services(options)
    if FAULT_TABLE in rows:
        tools = options.work / "bin"
        programs = clusters.flags(
            lockkeeper=options.program, etcd=tools / "etcd", etcd_client=tools / "etcd-load"
        )
        availability.main(programs if options.rows else [*programs, "--publish"])


def run_matrix(options: argparse.Namespace) -> None:
    targets = targets_of(options.program, options.work / "bin", options.seconds)
    features = [it for it in FEATURES if it.key in (options.features or [it.key])]
    columns = [it for it in COLUMNS if it.key in (options.columns or [it.key])]
    seed, runs = options.seed, options.runs
    results = matrix.measure(targets, (features, columns), runs, seed, options.warm_up)
    text = (
        f"Measured on {manual.machine()}, with Lockkeeper {targets[NATIVE].cluster.version()} "
        f"(`{Path(options.program).parent.name}` build) and `--seed {seed} --runs {runs} "
        f"--seconds {options.seconds} --warm-up {options.warm_up}`.\n\n"
        f"{matrix.table(results, seed)}"
    )
    print(f"{matrix.ranking(results)}\n{text}")
    if not options.features and not options.columns:
        manual.publish(ROOT / "docs", matrix.BEGIN, text)


def run_sites(options: argparse.Namespace) -> None:
    rows = [it for it in sites.ROWS if it.feature.key in (options.features or [it.feature.key])]
    columns = [it for it in COLUMNS if it.key in (options.columns or [it.key])]
    program, runs, seconds = options.program, options.runs, options.seconds
    results = sites.measure(program, options.work / "bin", (rows, columns), runs, seconds)
    if not results:
        raise BenchError("--sites measures none of the selected features and columns")

    text = (
        f"Measured on {manual.machine()}, with Lockkeeper {clusters.Lockkeeper(program).version()} "
        f"(`{Path(program).parent.name}` build) and `--runs {runs} --seconds {seconds}`.\n\n"
        f"{sites.table(results)}"
    )
    print(text)
    if not options.features and not options.columns:
        manual.publish(ROOT / "docs", sites.BEGIN, text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("work", type=Path, help="has the tools in bin/, and receives the results")
    parser.add_argument("program", help="the lockkeeper binary")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=int, help="the measured time of each run")
    parser.add_argument("--warm-up", type=int, default=75, help="for ZooKeeper's JVM, in seconds")
    parser.add_argument("--seed", type=int, default=random.randrange(10_000), help="for the sizes")
    part = parser.add_argument_group("parts, which leave the manual unchanged")
    features = dict.fromkeys(it.key for it in (*FEATURES, sites.CONNECTS, sites.STARTS))
    part.add_argument("--features", nargs="+", choices=list(features))
    part.add_argument("--columns", nargs="+", choices=[it.key for it in COLUMNS])
    part.add_argument("--rows", nargs="+", choices=SERVICE_ROWS, help="of --services")
    other = parser.add_mutually_exclusive_group()
    other.add_argument("--services", action="store_true", help="compares the servers instead")
    other.add_argument("--backends", action="store_true", help="our clients on the peers instead")
    other.add_argument("--queues", action="store_true", help="long queues over HTTP instead")
    other.add_argument("--sites", action="store_true", help="three sites instead; needs root")
    options = parser.parse_args()
    if options.seconds is None:
        options.seconds = 3 if options.services or options.backends else 1
    if min(options.runs, options.seconds, options.warm_up) < 1:
        parser.error("--runs, --seconds and --warm-up must be positive")
    if options.rows and not options.services:
        parser.error("--rows needs --services")
    return options


def main() -> None:
    options = parse_arguments()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    if options.backends or options.queues:
        targets = targets_of(options.program, options.work / "bin", options.seconds)
        print((backends if options.backends else queues).compare(targets, options.runs))
    elif options.services:
        run_services(options)
    elif options.sites:
        run_sites(options)
    else:
        run_matrix(options)


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"bench: {error}")
