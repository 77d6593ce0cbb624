"""Leaving an asyncio block waits for its work: kinds of work x ways to leave x kinds of block."""

import asyncio
import contextlib
import contextvars
import threading
import time
from asyncio import gather, shield
from concurrent.futures import ThreadPoolExecutor

import anyio
import lockkeeper
import pytest
from asgiref.sync import sync_to_async
from lockkeeper import aio
from runtimes import RUNTIMES, in_runtime
from support import LIMIT, SHORT_TTL, combinations, eventually, forever, in_event_loop, never

# The seconds in which a lock that was released too early would reach the next holder.
OPPORTUNITY = 0.1


class Section:
    """A critical section that lasts until `gate` opens, unless it is cancelled repeatedly."""

    def __init__(self):
        self.gate = threading.Event()
        self.has_started = self.is_active = False

    def block(self):
        self.is_active = self.has_started = True
        self.gate.wait(LIMIT)
        self.is_active = False

    async def run(self):
        self.is_active = self.has_started = True
        try:
            await eventually(self.gate.is_set)
        finally:
            with contextlib.suppress(asyncio.CancelledError):
                await eventually(self.gate.is_set)
            self.is_active = False


def in_executor(function):
    return asyncio.get_running_loop().run_in_executor(None, function)


async def in_anyio_group(section, body):
    async with anyio.create_task_group() as group:
        group.start_soon(asyncio.to_thread, section.block)
        await body()


async def in_task_group(section, body):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(section.block))
        await body()


async def in_generator(section):
    async def rows():
        yield await anyio.to_thread.run_sync(section.block, abandon_on_cancel=True)

    return [row async for row in rows()]


async def in_completion_order(work):
    return {index: await it for index, it in enumerate(asyncio.as_completed([work]))}


async def in_own_pool(section):
    pool = ThreadPoolExecutor(1)
    future = asyncio.wrap_future(pool.submit(section.block))
    pool.shutdown(wait=False)
    await future


async def in_coroutine(section):
    await asyncio.to_thread(section.block)


def gated(section):
    """Returns an event, and a job whose section starts only after the block has set that event."""
    is_awaited = threading.Event()
    return is_awaited, lambda: is_awaited.wait(LIMIT) and section.block()


async def await_later(section, *, is_second=False):
    is_awaited, job = gated(section)
    # The observer runs first, so it already waits when the task submits its job.
    if is_second:
        section.observer = asyncio.create_task(await_it(lambda: task))
    task = asyncio.create_task(asyncio.to_thread(job))
    await asyncio.sleep(0)
    is_awaited.set()
    await task


async def await_it(find_task):
    await find_task()


async def submit_from_thread(section):
    pool, (is_awaited, job) = ThreadPoolExecutor(1), gated(section)
    future = await asyncio.get_running_loop().run_in_executor(None, pool.submit, job)
    pool.shutdown(wait=False)
    is_awaited.set()
    await asyncio.wrap_future(future)


WORKS = {
    "second_waiter": lambda it: await_later(it, is_second=True),
    "submitted_by_thread": submit_from_thread,
    "wrap_future": in_own_pool,
    "awaited_later": await_later,
    "shielded_coroutine": lambda it: shield(in_coroutine(it)),
    "shielded_gather": lambda it: shield(gather(in_coroutine(it))),
    "shielded_anyio_thread": lambda it: shield(anyio.to_thread.run_sync(it.block)),
    "to_thread": lambda it: asyncio.to_thread(it.block),
    "executor": lambda it: in_executor(it.block),
    "sync_to_async": lambda it: sync_to_async(it.block)(),
    "anyio_thread": lambda it: anyio.to_thread.run_sync(it.block),
    "generator": in_generator,
    "shielded_executor": lambda it: asyncio.shield(in_executor(it.block)),
    "shielded_to_thread": lambda it: asyncio.shield(asyncio.to_thread(it.block)),
    "wait_executor": lambda it: asyncio.wait([in_executor(it.block)]),
    "wait_for_thread": lambda it: asyncio.wait_for(asyncio.to_thread(it.block), LIMIT),
    "gathered_task": lambda it: asyncio.gather(it.run(), eventually(it.gate.is_set)),
    "created_task": lambda it: asyncio.create_task(it.run()),
    "anyio_group": lambda it: in_anyio_group(it, lambda: asyncio.sleep(0)),
    "anyio_group_body": lambda it: in_anyio_group(it, lambda: eventually(it.gate.is_set)),
    "as_completed_task": lambda it: in_completion_order(it.run()),
    "as_completed_executor": lambda it: in_completion_order(in_executor(it.block)),
    "as_completed_thread": lambda it: in_completion_order(asyncio.to_thread(it.block)),
    "task_group": lambda it: in_task_group(it, lambda: asyncio.sleep(0)),
    "task_group_body": lambda it: in_task_group(it, lambda: eventually(it.gate.is_set)),
}

# The error with which each way of leaving reaches the caller.
EXITS = {
    "error": LookupError,
    "caught_error": None,
    "timeout": asyncio.TimeoutError,
    "caught_timeout": None,
    "cancel": asyncio.CancelledError,
    "cancel_scope": None,
    "hold_limit": lockkeeper.HoldLimitExceeded,
}


async def run_block(kind, client, name, body, **options):
    if kind == "once":
        return await client.once(name, **options).run(body)
    names = [name, f"{name}/second"]
    async with (
        client.lock(name, **options) if kind == "lock" else client.lock_all(names, **options)
    ):
        await body(None)


async def fail_when(condition):
    await eventually(condition)
    raise LookupError


BLOCKS = [("lock_all", "asyncio"), ("once", "asyncio"), *(("lock", it) for it in RUNTIMES)]


@pytest.mark.parametrize(
    ("work", "way", "kind", "runtime"),
    [(work, way, *block) for work, way, block in combinations(WORKS, EXITS, BLOCKS)],
)
@in_runtime
async def test_next_holder_never_overlaps_the_work(server, name, work, way, kind, runtime):
    section, scope, limit = Section(), anyio.CancelScope(), 0.5 if way == "hold_limit" else None
    background = []

    async def start():
        await WORKS[work](section)

    async def body(_):
        background.append(asyncio.create_task(finish.wait()))
        with contextlib.suppress(*[LookupError, asyncio.TimeoutError] * way.startswith("caught")):
            if way.endswith("error"):
                await asyncio.gather(start(), fail_when(lambda: section.has_started))
            elif way.endswith("timeout"):
                await asyncio.wait_for(start(), 2 * OPPORTUNITY)
            else:
                await start()

    async def hold():
        with scope:
            await run_block(kind, client, name, body, max_hold=limit)

    async def take_over():
        async with client.lock(name):
            return section.is_active

    async with aio.connect(server.url) as client:
        finish, holder = asyncio.Event(), asyncio.create_task(hold())
        await eventually(lambda: section.has_started or holder.done())
        successor = asyncio.create_task(take_over())
        {"cancel": holder.cancel, "cancel_scope": scope.cancel}.get(way, int)()
        delay = limit or 2 * OPPORTUNITY * way.endswith("timeout")
        await asyncio.sleep(delay)
        await asyncio.wait([successor], timeout=OPPORTUNITY)
        section.gate.set()
        assert not await asyncio.wait_for(successor, LIMIT)
        with pytest.raises(EXITS[way]) if EXITS[way] else contextlib.nullcontext():
            await holder
        finish.set()
        assert all(await asyncio.gather(*background))
        if kind == "once" and way.startswith("caught"):
            assert await client.once(name).run(never) is None
        elif kind == "once" and EXITS[way]:
            with pytest.raises(lockkeeper.RunInterrupted):
                await client.once(name).run(never)


@pytest.mark.parametrize("work", ["to_thread", "sync_to_async", "shielded_executor"])
@in_event_loop
async def test_cancellation_just_after_the_entry_waits_for_the_thread(server, name, work):
    section, task, loop = Section(), asyncio.current_task(), asyncio.get_running_loop()

    def cancel():
        while not section.has_started:
            time.sleep(0.001)
        task.cancel()
        loop.call_later(OPPORTUNITY, section.gate.set)

    async with aio.connect(server.url) as client:
        lock = await client.lock(name).acquire()
        loop.call_soon(cancel)
        with pytest.raises(asyncio.CancelledError):
            async with lock:
                await WORKS[work](section)
        assert not section.is_active


@in_event_loop
async def test_background_tasks_do_not_delay_the_release(server, name):
    sections = [Section() for _ in range(5)]

    async def report(section):
        await asyncio.to_thread(section.block)

    async def abandon(section):
        with contextlib.suppress(KeyError):
            await asyncio.gather(report(section), failed_future())

    async with aio.connect(server.url) as client, anyio.create_task_group() as group:
        async with client.lock(name):
            tasks = [asyncio.create_task(report(it)) for it in sections[:2]]
            group.start_soon(report, sections[2])
            tasks.append(asyncio.create_task(abandon(sections[3])))
            tasks.append(asyncio.gather(report(sections[4])))
            await asyncio.wait(tasks[:1], timeout=0.01)
            await eventually(lambda: all(it.has_started for it in sections))
        for section in sections:
            assert section.is_active
            section.gate.set()
        await asyncio.gather(*tasks)


@in_event_loop
async def test_siblings_are_cancelled_after_a_ttl_unless_that_harms_other_work(
    server, name, caplog, monkeypatch
):
    monkeypatch.setattr("lockkeeper.aio._supervisor._FIRST_LOG", 1)
    finish, results = asyncio.Event(), []
    shared, endless = asyncio.create_task(finish.wait()), asyncio.create_task(forever())

    async def idle():
        started_at = time.monotonic()
        try:
            await forever()
        finally:
            results.append(time.monotonic() - started_at >= SHORT_TTL)
            asyncio.get_running_loop().call_later(OPPORTUNITY, finish.set)

    async def use_shared():
        results.append(await shared)

    async def pay():
        job = client.once(f"{name}/job").run(lambda _: asyncio.gather(finish.wait()))
        await asyncio.wait_for(job, LIMIT)

    async with aio.connect(server.url, ttl=SHORT_TTL) as client:
        siblings = [idle(), use_shared(), pay(), endless]
        with pytest.raises(LookupError):
            async with client.lock(name):
                await asyncio.gather(*siblings, fail_when(lambda: client.stats().held == 2))
        assert (results, endless.done()) == ([True, True], False)
        assert await client.once(f"{name}/job").run(never) == [True]
    assert f"the block of {name} has waited" in caplog.text


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


PARENTS = {
    "direct": lambda work: work,
    "gather": lambda work: asyncio.gather(work, forever()),
    "gather_all": lambda work: asyncio.gather(work, return_exceptions=True),
    "wait_for": lambda work: asyncio.wait_for(work, LIMIT),
    "task_group": in_group,
}


@pytest.mark.parametrize(
    ("parent", "absorbed", "kind"), combinations(PARENTS, [0, 3], ["lock", "lock_all", "once"])
)
@in_event_loop
async def test_loss_stops_the_work_but_not_its_cleanup(server, name, parent, absorbed, kind):
    times, kept = [], []

    @contextlib.asynccontextmanager
    async def transaction():
        try:
            yield
        finally:
            times.append(time.monotonic())
            await asyncio.wait_for(asyncio.sleep(0.2), LIMIT)
            kept.append("rolled back")

    async def work():
        async with transaction():
            server.cli("session", "end", client.session_id, "--now", "--yes")
            times.append(time.monotonic())
            for _ in range(absorbed):
                try:
                    await forever()
                except asyncio.CancelledError as error:
                    kept.append(error)
            await forever()

    async with aio.connect(server.url) as client:
        with pytest.raises(lockkeeper.LockLost):
            await run_block(kind, client, name, lambda _: PARENTS[parent](work()))
        assert kept[absorbed:] == ["rolled back"]
        assert times[1] - times[0] < 4


@pytest.mark.parametrize("work", [it for it in WORKS if "group" in it or it == "awaited_later"])
@in_event_loop
async def test_eager_tasks_keep_their_threads(server, name, work):
    section, loop = Section(), asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    async with aio.connect(server.url) as client:
        with contextlib.suppress(asyncio.TimeoutError):
            async with client.lock(name):
                loop.call_later(2 * OPPORTUNITY, section.gate.set)
                await asyncio.wait_for(WORKS[work](section), OPPORTUNITY)
        assert section.has_started
        assert not section.is_active


@in_event_loop
async def test_child_with_its_own_context_is_awaited(server, name):
    section, loop = Section(), asyncio.get_running_loop()
    async with aio.connect(server.url) as client:
        with contextlib.suppress(LookupError):
            async with client.lock(name):
                child = contextvars.Context().run(loop.create_task, section.run())
                loop.call_later(OPPORTUNITY, section.gate.set)
                await asyncio.gather(child, fail_when(lambda: section.has_started))
        assert child.done()


@in_event_loop
async def test_block_ignores_the_children_of_an_outer_block_and_an_unawaited_gather(server, name):
    async with aio.connect(server.url, ttl=600) as client, client.lock(name):
        finish = asyncio.Event()
        steps = asyncio.as_completed([asyncio.sleep(0), finish.wait()])
        await next(steps)
        async with client.lock(f"{name}/inner"):
            background = asyncio.gather(finish.wait(), failed_future())
            await eventually(background.done)
        finish.set()
        assert await next(steps)
        assert isinstance(background.exception(), KeyError)


def failed_future():
    future = asyncio.get_running_loop().create_future()
    future.set_exception(KeyError())
    return future


@pytest.mark.parametrize(
    ("work", "parent", "is_eager", "is_caught"),
    combinations(
        ["created_task", "gathered_task", "executor", "shielded_to_thread"],
        ["direct", "task", "gather_all"],
        [False, True],
        [False, True],
    ),
)
@in_event_loop
async def test_gather_that_fails_at_once_keeps_its_siblings(
    server, name, work, parent, is_eager, is_caught
):
    section, loop = Section(), asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory if is_eager else None)

    async def fail():
        raise KeyError

    async def body():
        loop.call_later(OPPORTUNITY, section.gate.set)
        with contextlib.suppress(*[KeyError] * is_caught):
            await asyncio.gather(WORKS[work](section), fail() if is_eager else failed_future())

    async with aio.connect(server.url) as client:
        with contextlib.suppress(KeyError):
            async with client.lock(name):
                await {**PARENTS, "task": asyncio.create_task}[parent](body())
        state = (section.has_started, section.is_active)
        section.gate.set()
        assert state == (True, False)
