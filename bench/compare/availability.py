"""Measures the gaps in grants and the lost holders of Lockkeeper and etcd under faults.

Requires iproute2, /dev/net/tun, and root or unprivileged user namespaces.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import manual
from clusters import ROOT, BenchError
from faults.results import BEGIN, LABELS, Result, columns, table
from faults.scenarios import SCENARIOS

CELL_TIMEOUT_SECONDS = 600
# Starting servers takes the most CPU time, so concurrent cells start one after another.
START_INTERVAL_SECONDS = 2


def program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise argparse.ArgumentTypeError(f"{name} is not an executable file")
    return os.path.abspath(path)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--lockkeeper", type=program, metavar="PROGRAM", help="measure this lockkeeper binary")
    add("--etcd", type=program, metavar="PROGRAM", help="measure this etcd binary")
    add("--etcd-client", type=program, metavar="PROGRAM", help="the build of bench/etcd")
    add("--services", nargs="+", choices=list(LABELS), help="default: all that have a binary")
    add("--rows", nargs="+", choices=list(SCENARIOS), metavar="ROW", help="any of %(choices)s")
    add("--runs", type=int, default=1, help="report the worst of this many runs (default: 1)")
    add("--jobs", type=int, default=6, help="the number of concurrent cells (default: 6)")
    add("--logs", type=Path, metavar="DIR", help="keep all logs in a new subdirectory of DIR")
    add("--publish", action="store_true", help="write the table to the manual if it is complete")
    options = parser.parse_args(arguments)
    given = [it for it in LABELS if getattr(options, it)]
    options.services = [it for it in LABELS if it in (options.services or given)]
    options.rows = [it for it in SCENARIOS if it in (options.rows or SCENARIOS)]
    if not given or not set(options.services) <= set(given):
        parser.error("name the binary of each service with --lockkeeper or --etcd")
    if "etcd" in options.services and not options.etcd_client:
        parser.error("--etcd requires --etcd-client; build it with `go build -C bench/etcd`")
    if min(options.runs, options.jobs) < 1:
        parser.error("--runs and --jobs must be positive")
    return options


class Runner:
    def __init__(self, options: argparse.Namespace, logs: Path) -> None:
        self.options, self.logs = options, logs
        self.starting, self.is_stopping = threading.Lock(), threading.Event()

    def run_isolated(self, arguments: Sequence[str], log: Path) -> None:
        """Runs a cell as PID 1, so that the kernel ends its servers and clients with it."""
        command = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        command += ["--map-root-user"] if os.geteuid() else []
        with tempfile.TemporaryDirectory(prefix="bench-") as home, log.open("w") as file:
            process = subprocess.Popen(
                [*command, sys.executable, "-B", "-m", "faults.cell", *arguments],
                cwd=Path(__file__).parent,
                # Other variables could change the default settings.
                env={"PATH": f"{os.environ['PATH']}:/usr/sbin", "HOME": home, "TMPDIR": home},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
            deadline = time.monotonic() + CELL_TIMEOUT_SECONDS
            while process.poll() is None:
                if self.is_stopping.wait(0.2) or time.monotonic() > deadline:
                    process.kill()
                    process.wait()
                    print("the cell has timed out or was interrupted", file=file)

    def run_cell(self, cell: tuple[str, str, int]) -> Result | None:
        row, service, run = cell
        with self.starting:
            if self.is_stopping.wait(START_INTERVAL_SECONDS):
                return None
        logs = self.logs / f"{row}.{service}.{run + 1}"
        logs.mkdir()
        server = getattr(self.options, service)
        client = self.options.etcd_client if service == "etcd" else server
        self.run_isolated([row, service, server, client, str(logs)], logs / "cell.log")
        if not (logs / "result.json").exists():
            cause = (logs / "cell.log").read_text().strip().rpartition("\n")[2]
            print(f"{logs.name} failed: {cause}", file=sys.stderr)
            return None
        result = Result(**json.loads((logs / "result.json").read_text()))
        print("{}: gap {}, holders lost {}".format(logs.name, *columns([result])), file=sys.stderr)
        return result

    def run(self) -> dict[str, dict[str, list[Result | None]]]:
        rows, services, runs = self.options.rows, self.options.services, range(self.options.runs)
        cells = [(row, service, run) for run in runs for row in rows for service in services]
        # Filling a log uses most of a core, which would disturb the other cells.
        alone = [it for it in cells if SCENARIOS[it[0]].log_entries]
        done: dict[tuple[str, str, int], Result | None] = {}
        with ThreadPoolExecutor(self.options.jobs) as pool:
            try:
                for batch in ([it for it in cells if it not in alone], alone):
                    done |= zip(batch, pool.map(self.run_cell, batch), strict=True)
            finally:
                self.is_stopping.set()
        return {row: {it: [done[row, it, run] for run in runs] for it in services} for row in rows}


def main(arguments: Sequence[str]) -> None:
    options = parse(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-") as logs:
        if options.logs:
            options.logs.mkdir(parents=True, exist_ok=True)
            logs = tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=options.logs)
            print(f"logs: {logs}", file=sys.stderr)
        results = Runner(options, Path(logs).resolve()).run()
    runs = [(name, it) for row in results.values() for name in row for it in row[name]]
    versions = ", ".join(dict.fromkeys(f"{LABELS[name]} {it.version}" for name, it in runs if it))
    sample = "a single run" if options.runs == 1 else f"the worst of {options.runs} runs"
    text = (
        f"Measured on {manual.machine()}, with {versions} and `--jobs {options.jobs}`. "
        f"Each cell shows {sample}.\n\n{table(results)}"
    )
    print(text)
    if not all(it for _, it in runs):
        raise BenchError("some cells have failed; repeat them with --rows and --logs")
    if options.publish and (options.rows, options.services) == (list(SCENARIOS), list(LABELS)):
        manual.publish(ROOT / "docs", BEGIN, text)


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main(sys.argv[1:])
    except BenchError as error:
        sys.exit(f"bench: {error}")
