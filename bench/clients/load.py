"""The matrix generator for the Python clients and the command line. See bench/README.md."""

import asyncio
import importlib
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from request import Operation, Prepare, Request

WORKERS_MAX = 256


def requests() -> map[Request]:
    return map(Request.parse, sys.stdin)


def repeat(operation: Operation, end: float) -> int:
    count = 0
    while time.monotonic() < end:
        operation()
        count += 1
    return count


def serve_threads(prepare: Prepare, start_thread: Callable[[], None] | None) -> None:
    with ThreadPoolExecutor(WORKERS_MAX, initializer=start_thread) as pool:
        for request in requests():
            operations = [prepare(request, worker) for worker in range(request.workers)]
            # The pool starts its threads lazily, which must not be measured.
            list(pool.map(threading.Barrier(request.workers).wait, [None] * request.workers))
            start = time.monotonic()
            count = sum(pool.map(partial(repeat, end=start + request.seconds), operations))
            print(count, time.monotonic() - start, flush=True)


async def repeat_task(operation: Callable[[], Awaitable[object]], end: float) -> int:
    count = 0
    while time.monotonic() < end:
        await operation()
        count += 1
    return count


async def serve_tasks(url: str) -> None:
    from lockkeeper import aio

    from on_asyncio import prepare

    async with aio.connect(url) as client:
        # Nothing else runs in the event loop, so reading may block it.
        for request in requests():
            operations = [prepare(url, client, request, it) for it in range(request.workers)]
            start = time.monotonic()
            tasks = (repeat_task(it, start + request.seconds) for it in operations)
            print(sum(await asyncio.gather(*tasks)), time.monotonic() - start, flush=True)


def main() -> None:
    client, url = sys.argv[1:]
    if client == "asyncio":
        asyncio.run(serve_tasks(url))
    else:
        module = importlib.import_module(f"on_{client}")
        serve_threads(module.connect(url), getattr(module, "start_thread", None))


if __name__ == "__main__":
    main()
