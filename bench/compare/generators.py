"""Runs the matrix generators, which bench/README.md describes."""

import select
import subprocess
import sys
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Self

from clusters import ROOT, BenchError
from columns import FILLERS, Client, Feature
from workloads import Target

RESPONSE_SECONDS_MAX = 180
WARM_UP_SECONDS = 0.25
# For the JIT compiler, the first time that a JVM runs a feature.
JVM_WARM_UP_SECONDS = 3


@dataclass(frozen=True)
class Sample:
    operations: int
    seconds: float
    commits: int

    @property
    def rate(self) -> float:
        return self.operations / self.seconds


class Generators:
    """Starts each generator on first use, and stops them all at the end of a `with` block."""

    def __init__(self, targets: Mapping[str, Target], run: int) -> None:
        self.targets = {name: replace(it, run=run) for name, it in targets.items()}
        self.processes: dict[Client, subprocess.Popen[str]] = {}
        self.warm: set[tuple[Client, str]] = set()
        self.filled: dict[tuple[str, str, int], str] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            with suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=10)
            process.kill()
            process.wait()

    def measure(self, client: Client, feature: Feature, size: int, seconds: float) -> Sample:
        workers, size = (size, 4) if feature.unit == "workers" else (1, size)
        prefix = self.data(client.target, feature, size) if feature.needs_data else new_prefix()
        request = ("run", feature.key, workers, size, prefix)
        is_cold = client.program == "java" and (client, feature.key) not in self.warm
        self.warm.add((client, feature.key))
        self.call(client, *request, JVM_WARM_UP_SECONDS if is_cold else WARM_UP_SECONDS)
        cluster = self.targets[client.target].cluster
        before = cluster.commits()
        operations, took = self.call(client, *request, seconds).split()
        return Sample(int(operations), float(took), cluster.commits() - before)

    def data(self, target: str, feature: Feature, size: int) -> str:
        """Returns the prefix of a listing or a history."""
        key = (target, feature.key, size)
        if key not in self.filled:
            self.filled[key] = new_prefix()
            self.call(FILLERS[target], "fill", feature.key, 1, size, self.filled[key], 0)
        return self.filled[key]

    def call(self, client: Client, *words: object) -> str:
        if client not in self.processes:
            self.processes[client] = self.start(client)
        process = self.processes[client]
        assert process.stdout is not None
        print(*words, file=process.stdin, flush=True)
        is_ready = select.select([process.stdout], [], [], RESPONSE_SECONDS_MAX)[0]
        if not is_ready or not (response := process.stdout.readline()):
            raise BenchError(f"{client.name} on {client.target} did not complete {words}")
        return str(response)

    def start(self, client: Client) -> subprocess.Popen[str]:
        target = self.targets[client.target]
        work = target.tools.parent
        programs: dict[str, list[object]] = {
            "python": [sys.executable, "-B", ROOT / "bench/clients/load.py"],
            "java": ["java", "-jar", work / "java/load/load.jar"],
            "typescript": ["node", work / "typescript/load.mjs"],
        }
        program = programs.get(client.program, [target.tools / f"{client.program}-load"])
        command = [*map(str, program), client.name, target.url()]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def new_prefix() -> str:
    return f"bench/{uuid.uuid4().hex[:12]}"
