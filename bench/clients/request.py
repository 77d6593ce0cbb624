"""One measurement of the matrix."""

import subprocess
import uuid
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

PERMITS = 4


@dataclass(frozen=True)
class Request:
    feature: str
    workers: int
    size: int
    prefix: str
    seconds: float

    @staticmethod
    def parse(line: str) -> Request:
        _, feature, workers, size, prefix, seconds = line.split()
        return Request(feature, int(workers), int(size), prefix, float(seconds))

    def name(self, number: int) -> str:
        return f"{self.prefix}/{number}"

    def names(self) -> list[str]:
        return [self.name(number) for number in range(self.size)]

    def new_key(self) -> str:
        return f"{self.prefix}/{uuid.uuid4()}"


Operation = Callable[[], object]
# Returns the operation of a worker.
Prepare = Callable[[Request, int], Operation]


def entering(block: Callable[[], AbstractContextManager[object, bool | None]]) -> Operation:
    def operation() -> None:
        with block():
            pass

    return operation


def starting(command: Callable[[], list[str]]) -> Operation:
    """Waits only for the first line of a command, which then ends during the next operation."""
    running: list[subprocess.Popen[bytes]] = []

    def operation() -> None:
        process = subprocess.Popen(command(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        assert process.stdout is not None
        with process.stdout as lines:
            if not lines.readline():
                raise subprocess.CalledProcessError(process.wait(), process.args)
        running[:] = [it for it in (*running, process) if it.poll() is None]

    return operation
