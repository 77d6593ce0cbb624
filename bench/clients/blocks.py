"""Compares the CPU time of asyncio code inside a block with that of the same code outside.

Usage: LOCKKEEPER_URL=... python blocks.py [TASKS...]
"""

import asyncio
import gc
import statistics
import sys
import time
from collections.abc import Awaitable, Callable

import lockkeeper

RUNS = 5


async def step() -> None:
    await asyncio.sleep(0)


async def suspensions(count: int) -> None:
    for _ in range(count):
        await step()


async def awaited_tasks(count: int) -> None:
    for task in [asyncio.create_task(step()) for _ in range(count)]:
        await task


async def one_gather(count: int) -> None:
    await asyncio.gather(*(step() for _ in range(count)))


async def small_gathers(count: int) -> None:
    for _ in range(count // 2):
        await asyncio.gather(step(), step())


async def nested_gathers(count: int) -> None:
    await asyncio.gather(*(small_gathers(2) for _ in range(count // 3)))


async def as_completed(count: int) -> None:
    for result in asyncio.as_completed([step() for _ in range(count)]):
        await result


async def timeouts(count: int) -> None:
    await asyncio.gather(*(asyncio.wait_for(step(), 60) for _ in range(count)))


async def shields(count: int) -> None:
    for _ in range(count):
        await asyncio.shield(step())


async def threads(count: int) -> None:
    await asyncio.gather(*(asyncio.to_thread(int) for _ in range(count)))


async def task_group(count: int) -> None:
    """The producer is faster than its tasks."""
    backlog = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(backlog.wait())
            await step()
        backlog.set()


async def cpu_time(work: Callable[[int], Awaitable[None]], count: int) -> float:
    gc.collect()
    start = time.process_time()
    for _ in range(max(1, 6_000 // count)):
        await work(count)
    return time.process_time() - start


async def main(counts: list[int]) -> None:
    works = [suspensions, awaited_tasks, one_gather, small_gathers, nested_gathers, as_completed]
    works += [timeouts, shields, threads, task_group]
    print(f"{'inside / outside':18}", *(f"{count:>7}" for count in counts))
    async with lockkeeper.aio.connect(ttl=60) as client:
        for work in works:
            ratios: dict[int, list[float]] = {count: [] for count in counts}
            for count in counts * RUNS:
                outside = await cpu_time(work, count)
                async with client.lock("bench/blocks"):
                    ratios[count].append(await cpu_time(work, count) / outside)
            print(
                f"{work.__name__:18}", *(f"{statistics.median(it):7.2f}" for it in ratios.values())
            )


if __name__ == "__main__":
    asyncio.run(main([int(it) for it in sys.argv[1:]] or [30, 30_000]))
