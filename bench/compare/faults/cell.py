"""Measures one service under one fault. availability.py starts it in a new PID namespace."""

import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import partial
from itertools import pairwise
from pathlib import Path

from clusters import BenchError
from faults.disk import intercept_syncs
from faults.network import SERVERS, A, B
from faults.results import HOLDERS_PER_TTL, TTLS_SECONDS, Result, longest_gap
from faults.scenarios import SCENARIOS, Scenario, attempt
from faults.services import SERVICES, Service, note

# Longer than every TTL, so that a holder that cannot renew its session is counted.
MEASURED_SECONDS = 25
SETUP_TIMEOUT_SECONDS = 20


class Holder:
    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        """Waits until the process holds its lock."""
        assert process.stdout
        is_readable = select.select([process.stdout], [], [], SETUP_TIMEOUT_SECONDS)[0]
        line = process.stdout.readline() if is_readable else b""
        if not line:
            raise BenchError("a holder did not acquire its lock before the fault")
        self.process, self.job = process, Path(f"/proc/{int(line)}")

    def is_lost(self) -> bool:
        return self.process.poll() is not None or not self.job.exists()


def start_holders(service: Service, scenario: Scenario) -> list[list[Holder]]:
    started: dict[int, list[subprocess.Popen[bytes]]] = {ttl: [] for ttl in TTLS_SECONDS}
    for number in range(HOLDERS_PER_TTL):
        first = B if any(scenario.round_trips_ms) else number % len(SERVERS)
        for ttl, processes in started.items():
            command = service.holder(f"held-{ttl}-{number}", first, ttl)
            processes.append(service.spawn("holders", command))
        # The fault must meet the holders in every phase of the longest heartbeat interval.
        time.sleep(max(TTLS_SECONDS) / 3 / HOLDERS_PER_TTL)
    return [[Holder(it) for it in processes] for processes in started.values()]


def move_leader_to_a(service: Service) -> None:
    for _ in range(10):
        leader = service.wait_for_leader()
        if leader == A:
            return
        attempt("the initial transfer", partial(service.transfer, leader, A))
        time.sleep(0.5)
    raise BenchError("cannot transfer leadership to the first server before the fault")


def wait_for_grants(service: Service) -> None:
    count, deadline = len(service.grants) + 5, time.monotonic() + SETUP_TIMEOUT_SECONDS
    while len(service.grants) < count:
        if time.monotonic() > deadline:
            raise BenchError("the probe did not acquire locks before the fault")
        time.sleep(0.05)


def longest_scheduling_delay(until: float) -> float:
    longest = 0.0
    while (asleep := time.monotonic()) < until:
        time.sleep(0.05)
        longest = max(longest, time.monotonic() - asleep - 0.05)
    return longest


def measure(service: Service, scenario: Scenario) -> Result:
    move_leader_to_a(service)
    service.fill_log(scenario.log_entries)
    service.network.round_trip_ms = scenario.round_trip_ms
    holders = start_holders(service, scenario)
    threading.Thread(target=service.probe, args=(scenario.probe_server,), daemon=True).start()
    wait_for_grants(service)
    move_leader_to_a(service)
    wait_for_grants(service)
    if any(it.is_lost() for group in holders for it in group):
        raise BenchError("a holder lost its lock before the fault")

    note(f"the fault begins: {scenario.title}")
    begin = service.grants[-1]
    with ThreadPoolExecutor(1) as pool:
        delay = pool.submit(longest_scheduling_delay, begin + MEASURED_SECONDS)
        scenario.inject(service)
    gap = longest_gap(service.grants, begin, time.monotonic())
    lost = [sum(it.is_lost() for it in group) for group in holders]
    exited = sum(it.poll() not in (None, -signal.SIGKILL) for it in service.processes.values())
    for before, after in pairwise(service.grants):
        if after - before > 0.5:
            note(f"no grant from {before - begin:.1f} s to {after - begin:.1f} s of the fault")
    return Result(*gap, lost, exited, service.version(), delay.result())


def exit_on_thread_error(error: threading.ExceptHookArgs) -> None:
    # A dead router or probe must not be reported as an outage of the service.
    traceback.print_exception(error.exc_value)
    os._exit(1)


def main(row: str, name: str, program: str, client: str, logs: str) -> None:
    assert os.getpid() == 1, "start the benchmark through availability.py"
    threading.excepthook = exit_on_thread_error
    scenario = SCENARIOS[row]
    service = SERVICES[name](program, client, Path(logs), scenario.is_wan)
    for server in SERVERS if scenario.stalls_disks else ():
        service.network.hosts[server].submit(intercept_syncs, service.disks_work).result()
    with service:
        Path(logs, "result.json").write_text(json.dumps(asdict(measure(service, scenario))))


if __name__ == "__main__":
    main(*sys.argv[1:])
