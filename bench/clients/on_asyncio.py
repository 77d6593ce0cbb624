"""The operations of the asyncio client."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from lockkeeper import aio

from request import PERMITS, Request

Operation = Callable[[], Awaitable[object]]


def prepare(url: str, client: aio.Client, request: Request, worker: int) -> Operation:
    async def enter(block: AbstractAsyncContextManager[object, bool | None]) -> None:
        async with block:
            pass

    async def first_lock() -> None:
        async with aio.connect(url) as new:
            await enter(new.lock(request.name(worker)))

    async def work(_: object) -> str:
        return "x" * request.size

    prefix = request.prefix
    operations: dict[str, Operation] = {
        "connects": first_lock,
        "locks": lambda: enter(client.lock(request.name(worker))),
        "handovers": lambda: enter(client.lock(prefix)),
        "readers": lambda: enter(client.lock(prefix, shared=True)),
        "semaphores": lambda: enter(client.semaphore(prefix, PERMITS)),
        "sets": lambda: enter(client.lock_all(request.names())),
        "jobs": lambda: client.once(request.new_key()).run(work),
        "replays": lambda: client.once(prefix).run(work),
    }
    return operations[request.feature]
