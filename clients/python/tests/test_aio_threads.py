"""An asyncio block waits for the threads that it started, and for no others."""

import asyncio
import contextlib
import gc
import socket
import threading
import time
import weakref
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest
from lockkeeper import aio
from lockkeeper.aio._family import family_of
from runtimes import RUNTIMES, in_runtime
from support import LIMIT, combinations, eventually, in_event_loop

# The seconds for which a thread outlasts a block that does not wait for it.
DELAY = 0.1


@pytest.fixture
def gate():
    gate = threading.Event()
    yield gate
    gate.set()


async def give_up(work):
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(work, 0.01)


WAYS = {
    "wait": lambda future: asyncio.wait([future], timeout=0.01),
    "shield": lambda future: give_up(asyncio.shield(future)),
    "cancel": give_up,
}


@pytest.mark.parametrize(
    ("kind", "way", "runtime"), combinations(["executor", "task", "pool"], WAYS, RUNTIMES)
)
@in_runtime
async def test_thread_that_predates_the_block_is_not_awaited(
    server, name, gate, pool, kind, way, runtime
):
    ended = []

    def work():
        ended.append(gate.wait(LIMIT))

    earlier = {
        "executor": lambda: asyncio.get_running_loop().run_in_executor(None, work),
        "task": lambda: asyncio.create_task(asyncio.to_thread(work)),
        "pool": lambda: pool.submit(work),
    }[kind]()
    async with aio.connect(server.url) as client:
        async with client.lock(name):
            await WAYS[way](asyncio.wrap_future(earlier))
        assert not ended
    gate.set()


@pytest.mark.parametrize("is_debug", [False, True])
@in_event_loop
async def test_dns_lookup_does_not_defeat_a_timeout(server, name, gate, monkeypatch, is_debug):
    ended, loop = [], asyncio.get_running_loop()
    loop.set_debug(is_debug)
    async with aio.connect(server.url) as client:
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [ended.append(gate.wait(LIMIT))])
        async with client.lock(name):
            await give_up(loop.getaddrinfo("localhost", 80))
        assert not ended
    gate.set()


@in_event_loop
async def test_cancelled_background_task_leaves_its_thread_running(server, name, gate):
    events = []

    def work():
        events.append("started")
        events.append(gate.wait(LIMIT))

    async with aio.connect(server.url) as client:
        async with client.lock(name):
            task = asyncio.create_task(asyncio.to_thread(work))
            await eventually(lambda: events)
            task.cancel()
            await asyncio.wait([task])
        assert events == ["started"]
    gate.set()


@pytest.mark.parametrize("depth", [1, 2, 1500])
@pytest.mark.parametrize("is_awaited_first", [False, True])
@in_event_loop
async def test_job_outlives_the_chain_of_tasks_that_the_block_awaited(
    server, name, depth, is_awaited_first
):
    ended, proceed, loop = [], asyncio.Event(), asyncio.get_running_loop()

    async def descend(levels):
        if levels == 0:
            if is_awaited_first:
                await asyncio.sleep(0.01)
            loop.run_in_executor(None, lambda: ended.append(time.sleep(0.02 + 5 * DELAY)))
            proceed.set()
            return await asyncio.sleep(0.02)
        task = asyncio.create_task(descend(levels - 1))
        if not is_awaited_first:
            await proceed.wait()
        await task

    async with aio.connect(server.url) as client:
        async with client.lock(name):
            await descend(depth)
        assert ended


@in_event_loop
async def test_shielded_worker_delays_the_block_only_by_its_current_job(server, name):
    async def work():
        while True:
            await asyncio.to_thread(time.sleep, DELAY)

    async with aio.connect(server.url) as client:
        async with client.lock(name):
            worker = asyncio.create_task(work())
            await give_up(asyncio.shield(worker))
        assert worker.cancel()


@pytest.mark.parametrize(("is_task", "runtime"), combinations([False, True], RUNTIMES))
@in_runtime
async def test_shielded_thread_is_awaited_after_an_immediate_cancellation(
    server, name, gate, is_task, runtime
):
    loop = asyncio.get_running_loop()
    async with aio.connect(server.url) as client:
        with contextlib.suppress(asyncio.CancelledError):
            async with client.lock(name):
                loop.call_later(DELAY, gate.set)
                asyncio.current_task().cancel()
                if is_task:
                    await asyncio.shield(asyncio.to_thread(gate.wait, LIMIT))
                else:
                    await asyncio.shield(loop.run_in_executor(None, gate.wait, LIMIT))
        assert gate.is_set()


@in_event_loop
async def test_process_pool_job_is_awaited(server, name, tmp_path):
    started, ended = tmp_path / "started", tmp_path / "ended"
    source = f"import time; open({str(started)!r}, 'w').close(); time.sleep({3 * DELAY}); "
    source += f"open({str(ended)!r}, 'w').close()"
    with ProcessPoolExecutor(1, get_context("spawn")) as processes:
        async with aio.connect(server.url) as client:
            async with client.lock(name):
                job = asyncio.get_running_loop().run_in_executor(processes, exec, source, {})
                await eventually(started.exists)
                job.cancel()
            assert ended.exists()


@in_event_loop
async def test_long_block_does_not_keep_its_finished_work(server, name):
    class Result:
        pass

    results = weakref.WeakSet()

    async def make(delay=0):
        await asyncio.sleep(delay)
        results.add(result := Result())
        return result

    async def fail():
        raise KeyError

    async with aio.connect(server.url) as client, client.lock(name):
        for _ in range(1000):
            await asyncio.gather(asyncio.shield(make()), asyncio.wait_for(make(), LIMIT))
            with contextlib.suppress(KeyError):
                await asyncio.gather(make(1e-9), fail())
        await asyncio.sleep(0.01)
        gc.collect()
        assert len(results) < 100


@in_event_loop
async def test_records_of_earlier_blocks_do_not_pile_up(server, name):
    stopping = asyncio.create_task(asyncio.Event().wait())
    async with aio.connect(server.url) as client:
        for _ in range(20):
            async with client.lock(name):
                await give_up(asyncio.shield(stopping))
    assert len(family_of(asyncio.current_task()).earlier) == 1


@pytest.mark.parametrize(
    "damage",
    [
        "del asyncio.tasks._GatheringFuture",
        "asyncio.tasks.shield = lambda future: future",
        "import anyio._backends._asyncio as backend; del backend._task_states",
    ],
)
def test_missing_interface_fails_before_the_request(script, damage):
    output = script(f"""
        {damage}

        async def main():
            async with lockkeeper.aio.connect(URL) as client:
                for call in (client.lock(NAME).__aenter__, lambda: client.once(NAME).run(say)):
                    try:
                        await call()
                    except lockkeeper.ConfigError as error:
                        say("cannot observe" in str(error), client.stats().held)

        asyncio.run(main())
    """).finish()
    assert output.splitlines() == ["True 0"] * 2
