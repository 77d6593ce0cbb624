"""The operations of `lockkeeper`, which must be on the PATH."""

import subprocess

from request import PERMITS, Operation, Prepare, Request, starting


def connect(url: str) -> Prepare:
    def words(command: str, *arguments: object) -> list[str]:
        return ["lockkeeper", command, "--quiet", "--url", url, *map(str, arguments)]

    def run(command: str, *arguments: object) -> None:
        line = words(command, *arguments)
        subprocess.run(line, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)

    def prepare(request: Request, worker: int) -> Operation:
        prefix, size = request.prefix, request.size
        operations: dict[str, Operation] = {
            "locks": lambda: run("lock", request.name(worker), "--", "true"),
            "connects": lambda: run("lock", request.name(worker), "--", "true"),
            "starts": starting(lambda: words("lock", request.new_key(), "--", "echo")),
            "handovers": lambda: run("lock", prefix, "--", "true"),
            "readers": lambda: run("lock", "--shared", prefix, "--", "true"),
            "semaphores": lambda: run("sem", prefix, "--permits", PERMITS, "--", "true"),
            "sets": lambda: run("lock", "--all", *request.names(), "--", "true"),
            "jobs": lambda: run("once", request.new_key(), "--keep=1d", "--", "true"),
            "replays": lambda: run(
                "once", prefix, "--keep=1d", "--", "head", "-c", size, "/dev/zero"
            ),
            "listings": lambda: run("ls", prefix, "--max", size),
            "history": lambda: run("history", prefix, "--max", size),
        }
        return operations[request.feature]

    return prepare
