"""Measures the status views of many hourly jobs, before and after an outage: `make job-status`.

libfaketime moves the wall clock of the server and of its clients.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from clusters import BenchError, Lockkeeper, cpu_seconds, find, http

HOUR = 3_600
OUTAGE = 240 * HOUR
REPETITIONS = 10


@dataclass(frozen=True)
class Cost:
    """The CPU time and the peak memory of the server and its client together."""

    seconds: float
    mib: float


class Site(Lockkeeper):
    """One server with an adjustable clock."""

    def __init__(self, program: str, clock: Path) -> None:
        self.clock = clock
        self.hour = int(time.time()) // HOUR * HOUR
        self.advance(0)
        wrapper = [
            "env",
            "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1",
            f"FAKETIME_TIMESTAMP_FILE={clock}",
            "FAKETIME_CACHE_DURATION=1",
            "DONT_FAKE_MONOTONIC=1",
        ]
        super().__init__(program, 1, wrapper)

    def advance(self, seconds: int) -> None:
        """Sets the clock to the start of a later hour."""
        self.hour += seconds
        self.clock.with_suffix(".new").write_text(f"{self.hour - int(time.time()):+}\n")
        self.clock.with_suffix(".new").replace(self.clock)
        time.sleep(2)

    def run_job(self, number: int) -> None:
        def post(route: str, **body: object) -> dict[str, object]:
            address = self.address("lockkeeper", 0)
            return dict(http(address, "POST", f"/api/v1/{route}", json.dumps(body)))

        call = {"handle": post("open")["handle"], "name": f"job/{number:05}"}
        begun = post("once/begin", **call, ttl_ms=10_000, schedule="0 * * * *", tz="Europe/Berlin")
        post("once/end", **call, token=begun["token"], outcome="completed")

    def measure(self, command: list[str]) -> Cost:
        server = Path(f"/proc/{self.processes[0].pid}")
        (server / "clear_refs").write_text("5")
        seconds, client_kib = -cpu_seconds(), 0
        for _ in range(REPETITIONS):
            # A direct child would inherit the peak memory of this process.
            timed = ["time", "--format", "%U %S %M", *self.wrapper, *command]
            client = subprocess.run(
                timed, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, check=False
            )
            if client.returncode not in (0, 65):
                raise BenchError(f"{' '.join(command)} failed with exit code {client.returncode}")
            user, system, peak_kib = client.stderr.split()[-3:]
            seconds += float(user) + float(system)
            client_kib = max(client_kib, int(peak_kib))

        server_kib = int(find(r"VmHWM:\s+(\d+)", (server / "status").read_text()))
        return Cost((seconds + cpu_seconds()) / REPETITIONS, (server_kib + client_kib) / 1024)

    def measure_views(self) -> dict[str, Cost]:
        address = self.address("lockkeeper", 0)
        url = ["--quiet", "--url", f"lockkeeper://{address}"]
        views = {
            "`explain`": [self.program, "explain", *url],
            "`once check --all`": [self.program, "once", "check", "--all", *url],
            "Jobs page": ["curl", "-fsS", f"http://{address}/jobs"],
        }
        return {name: self.measure(command) for name, command in views.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the lockkeeper binary")
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--runs", type=int, default=3, help="the runs of each job")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as home, Site(options.program, Path(home, "clock")) as site:
        for _ in range(options.runs):
            site.advance(HOUR)
            with ThreadPoolExecutor(32) as callers:
                list(callers.map(site.run_job, range(options.jobs)))

        healthy = site.measure_views()
        site.advance(OUTAGE + HOUR // 2)
        overdue = site.measure_views()

    print("| View | Healthy | After the outage | CPU ratio | Memory ratio |")
    print("|---|---:|---:|---:|---:|")
    for name, before in healthy.items():
        after = overdue[name]
        costs = [f"{it.seconds * 1000:.0f} ms, {it.mib:.0f} MiB" for it in (before, after)]
        ratios = [f"{after.seconds / before.seconds:.1f}", f"{after.mib / before.mib:.1f}"]
        print("|", " | ".join([name, *costs, *ratios]), "|")


if __name__ == "__main__":
    # Unwind, so that the server is stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchError as error:
        sys.exit(f"job-status: {error}")
