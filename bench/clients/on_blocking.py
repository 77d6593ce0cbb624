"""The operations of the blocking Python client."""

import lockkeeper

from request import PERMITS, Operation, Prepare, Request, entering


def connect(url: str) -> Prepare:
    client = lockkeeper.connect(url)

    def first_lock(name: str) -> None:
        with lockkeeper.connect(url) as new, new.lock(name):
            pass

    def prepare(request: Request, worker: int) -> Operation:
        prefix = request.prefix
        operations: dict[str, Operation] = {
            "connects": lambda: first_lock(request.name(worker)),
            "locks": entering(lambda: client.lock(request.name(worker))),
            "handovers": entering(lambda: client.lock(prefix)),
            "readers": entering(lambda: client.lock(prefix, shared=True)),
            "semaphores": entering(lambda: client.semaphore(prefix, PERMITS)),
            "sets": entering(lambda: client.lock_all(request.names())),
            "jobs": lambda: client.once(request.new_key()).run(lambda _: "done"),
            "replays": lambda: client.once(prefix).run(lambda _: "x" * request.size),
        }
        return operations[request.feature]

    return prepare
