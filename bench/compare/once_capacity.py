"""Measures three servers with a large run-once store: `make once-capacity`.

One server is filled with real jobs, because that is fastest. Two empty servers then join it.
"""

import argparse
import json
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

from clusters import BenchError, Lockkeeper, find, flags, http, output

TIMEOUT = 3_600
PROBE_SECONDS = 4
MIB = 1 << 20


class Growing(Lockkeeper):
    """Starts as a cluster of one server, and can grow to three."""

    def command(self, server: int) -> list[str]:
        common = super().command(server)[:-2]
        first = flags(cluster=f"1={self.address('peer', 0)}")
        return [*common, *(["--join"] if server else first)]

    def wait_for_leader(self) -> int:
        wait_until(partial(self.is_ready, 0))
        return 0

    def is_ready(self, server: int) -> bool:
        if self.processes[server].poll() is not None:
            raise BenchError(f"a server has exited: {self.log(server).read_text()[-2000:]}")
        try:
            http(self.address("lockkeeper", server), "GET", "/readyz")
        except OSError, HTTPException, BenchError:
            return False
        return True

    def run(self, *arguments: str) -> str:
        url = f"lockkeeper://{self.address('lockkeeper', 0)}"
        return output(self.program, *arguments, "--url", url, timeout=TIMEOUT)

    def bench(self, workload: str, **options: object) -> Any:
        return json.loads(self.run("bench", workload, "-o", "json", *flags(**options)))

    def metric(self, server: int, name: str) -> float:
        text = http(self.address("lockkeeper", server), "GET", "/metrics")
        return float(find(rf"\nlockkeeper_{name} (\S+)", text))

    def memory(self, server: int, field: str = "VmRSS") -> int:
        status = Path(f"/proc/{self.processes[server].pid}/status").read_text()
        return 1024 * int(find(rf"{field}:\s+(\d+)", status))

    def written(self, thread: str) -> int:
        """Returns the bytes that a thread of the first server has written."""
        tasks = Path(f"/proc/{self.processes[0].pid}/task").iterdir()
        named = (task for task in tasks if (task / "comm").read_text().strip() == thread)
        return int(find(r"wchar: (\d+)", (next(named) / "io").read_text()))

    def is_writing_snapshot(self) -> bool:
        return any((self.data(it) / "snapshots/building").exists() for it in range(self.size))


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise BenchError(f"timed out after {TIMEOUT} s")
        time.sleep(0.1)


def report(name: str, value: str) -> None:
    print(f"| {name} | {value} |", flush=True)


def probed(cluster: Growing, name: str, operation: Callable[[], object]) -> None:
    """Reports the duration of an operation, and the worst lock latencies while it runs."""

    def timed() -> float:
        start = time.monotonic()
        operation()
        return time.monotonic() - start

    options = {"workers": 8, "sessions": 1, "rate": 200, "warm_up": "0s"}
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(timed)
        windows = [cluster.bench("paced", duration=f"{PROBE_SECONDS}s", **options)]
        # The last window covers the cleanup, such as freeing the previous snapshot.
        is_last = False
        while not is_last:
            is_last = running.done()
            windows.append(cluster.bench("paced", duration=f"{PROBE_SECONDS}s", **options))
    p99, longest = (max(window[key] for window in windows) for key in ("p99_ms", "max_ms"))
    report(name, f"{running.result():,.1f} s; lock p99 {p99:,.0f} ms, max {longest:,.0f} ms")


def fill(cluster: Growing, records: int, keep: int) -> None:
    cluster.run("cluster", "once-limit", "1024GiB")
    before = cluster.memory(0)
    snapshots: dict[str, int] = {}
    with ThreadPoolExecutor(1) as pool:
        options = {"records": records, "keep": f"{keep}s", "workers": 2_048, "sessions": 4}
        filling = pool.submit(cluster.bench, "once-fill", **options)
        while not filling.done() or cluster.is_writing_snapshot():
            for file in (cluster.data(0) / "snapshots").glob("snapshot-*"):
                if file.name not in snapshots:
                    snapshots[file.name] = file.stat().st_size
            time.sleep(0.1)
    report("Filling one server", f"{filling.result()['jobs_per_s']:,.0f} jobs/s")
    ratio = sum(snapshots.values()) / cluster.written("log")
    report("Snapshot bytes per log byte", f"{ratio:.2f}, in {len(snapshots)} snapshots")
    # The allocator returns freed memory gradually.
    time.sleep(10)
    report("Memory per record", f"{(cluster.memory(0) - before) / records:.0f} bytes")
    report("Counted size per record", f"{cluster.metric(0, 'once_bytes') / records:.0f} bytes")
    report("Peak memory", f"{cluster.memory(0, 'VmHWM') / MIB:,.0f} MiB")


def restart(cluster: Growing, server: int) -> None:
    index = cluster.metric(0, "raft_applied_index")
    cluster.processes[server].kill()
    cluster.processes[server].wait()
    cluster.start(server)
    wait_until(partial(cluster.is_ready, server))
    wait_until(lambda: cluster.metric(server, "raft_applied_index") >= index)


def snapshot(cluster: Growing) -> None:
    """Writes short-lived records until a snapshot starts, and then measures it."""
    options = {"records": 200, "workers": 4, "sessions": 1, "result_bytes": 32 << 10, "keep": "1s"}
    while not cluster.is_writing_snapshot():
        cluster.bench("once-fill", **options)
    finish = partial(wait_until, lambda: not cluster.is_writing_snapshot())
    probed(cluster, "Snapshot on all servers", finish)


def measure(cluster: Growing, records: int, keep: int, awaits_expiry: bool) -> None:
    count = partial(cluster.metric, 0, "once_keys")
    fill(cluster, records, keep)
    term = cluster.metric(0, "raft_term")
    members = [f"{it + 1}={cluster.address('peer', it)}" for it in (1, 2)]
    probed(cluster, "Two empty servers catch up", partial(cluster.run, "cluster", "add", *members))
    probed(cluster, "Idle", partial(time.sleep, 2 * PROBE_SECONDS))
    probed(cluster, "A follower restarts", partial(restart, cluster, 2))
    backup = Path(cluster.directory.name, "backup")
    probed(cluster, "Backup", partial(cluster.run, "cluster", "snapshot", str(backup)))
    report("Backup size", f"{backup.stat().st_size / MIB:,.0f} MiB")
    backup.unlink()
    snapshot(cluster)
    if count() < records:
        raise BenchError("records expired during the measurements; raise --keep")
    if awaits_expiry:
        wait_until(lambda: count() < records)
        probed(cluster, "Expiry of 20%", partial(wait_until, lambda: count() <= 0.8 * records))
    report("Elections", f"{cluster.metric(0, 'raft_term') - term:.0f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the lockkeeper binary")
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--keep", type=int, help="the retention in seconds")
    parser.add_argument("--no-expiry", action="store_true", help="omit the slowest measurement")
    options = parser.parse_args()
    keep = options.keep or (TIMEOUT if options.no_expiry else 100 + options.records // 9_000)
    with Growing(options.program) as cluster:
        measure(cluster, options.records, keep, not options.no_expiry)


if __name__ == "__main__":
    # Unwind, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"once-capacity: {error}")
