"""The operations of kazoo's recipes."""

import json
from contextlib import ExitStack
from functools import partial

from kazoo.client import KazooClient

from request import PERMITS, Operation, Prepare, Request


def connect(url: str) -> Prepare:
    client = KazooClient(url.partition("://")[2])
    client.start()

    def hold(locks: list[ExitStack]) -> None:
        with ExitStack() as stack:
            for lock in locks:
                stack.enter_context(lock)

    def first_lock(path: str) -> None:
        new = KazooClient(url.partition("://")[2])
        new.start()
        hold([new.Lock(path)])
        new.stop()
        new.close()

    def job(request: Request) -> None:
        path = client.create(f"/{request.new_key()}", b"running")
        client.set(path, b"done", version=0)

    def prepare(request: Request, worker: int) -> Operation:
        path = f"/{request.prefix}"
        client.ensure_path(path)
        # Reusing a lock saves kazoo the creation of its parent znode.
        match request.feature:
            case "connects":
                return partial(first_lock, f"{path}/{worker}")
            case "locks":
                return partial(hold, [client.Lock(f"{path}/{worker}")])
            case "handovers":
                return partial(hold, [client.Lock(path)])
            case "readers":
                return partial(hold, [client.ReadLock(path)])
            case "semaphores":
                return partial(hold, [client.Semaphore(f"{path}/pool", max_leases=PERMITS)])
            case "sets":
                return partial(hold, [client.Lock(f"/{name}") for name in request.names()])
            case "jobs":
                return partial(job, request)
        client.set(path, json.dumps("x" * request.size).encode())
        return lambda: json.loads(client.get(path)[0])

    return prepare
