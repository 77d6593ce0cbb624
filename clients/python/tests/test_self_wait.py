"""A request that would wait forever for an enclosing block fails instead."""

import asyncio
from contextlib import ExitStack

import anyio
import lockkeeper
import pytest
from support import LIMIT, in_event_loop, is_free, never


def test_request_fails_only_if_its_own_block_is_in_the_way(client, other, name):
    shared, permit = client.lock(name, shared=True), client.semaphore(name, 3, take=2)
    for outer, inner in [
        (client.lock(name), client.lock(name)),
        (client.lock(name), shared),
        (shared, client.lock(name)),
        (permit, permit),
        (client.lock(name), client.lock_all([name, f"{name}/b"])),
        (client.lock_all([name, f"{name}/b"]), client.lock_any([name, f"{name}/b"])),
    ]:
        with outer, pytest.raises(RuntimeError, match="wait forever"), inner:
            pass
        assert is_free(other, name)
    blocker = other.lock(f"{name}/b").acquire()
    with client.lock(name):
        with client.lock_any([name, blocker.name], on_wait=lambda _: blocker.release()) as lock:
            assert lock.name == blocker.name
        assert client.lock(name).acquire(blocking=False) is None
        with pytest.raises(RuntimeError, match="wait forever"):
            client.once(name).run(never)
    client.lock(name).acquire(blocking=False).release()


@in_event_loop
async def test_awaited_work_fails_but_a_background_task_waits(client, name):
    locked = lockkeeper.locked(name, client=client)

    @locked
    async def inner():
        return "acquired"

    @locked
    async def outer():
        background = asyncio.create_task(inner())
        for call in (
            inner,
            lambda: asyncio.gather(inner()),
            lambda: asyncio.to_thread(locked(lambda: None)),
            lambda: asyncio.get_running_loop().run_in_executor(None, locked(lambda: None)),
            lambda: anyio.to_thread.run_sync(locked(lambda: None)),
        ):
            with pytest.raises(RuntimeError, match="wait forever"):
                await call()
        return [background]

    assert await asyncio.wait_for((await outer())[0], LIMIT) == "acquired"


@in_event_loop
async def test_request_under_an_asyncio_timeout_times_out(server, name):
    async with lockkeeper.aio.connect(server.url) as client, client.lock(name):
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(client.lock(name).acquire(), 0.5)
        with anyio.move_on_after(0.2) as scope:
            await client.lock(name).acquire()
        assert scope.cancelled_caught


def test_request_waits_for_an_exit_stack_that_a_worker_closes(client, name, pool):
    stack = ExitStack()
    stack.enter_context(client.semaphore(name, 1))
    with client.semaphore(name, 1, on_wait=lambda _: pool.submit(stack.close)):
        pass
