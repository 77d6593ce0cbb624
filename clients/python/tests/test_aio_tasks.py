"""Cancellation and ownership, where asyncio differs between Python versions."""

import asyncio
import contextlib
import sys
from unittest import mock

import lockkeeper
import pytest
from lockkeeper import aio
from support import LIMIT, forever, in_event_loop, is_free

WORKS = [
    "await stubborn()",
    "await asyncio.gather(asyncio.sleep(3600), stubborn())",
    "await asyncio.wait_for(stubborn(), 3600)",
]
if sys.version_info >= (3, 11):
    WORKS.append("async with asyncio.TaskGroup() as group: group.create_task(stubborn())")


@pytest.mark.parametrize(
    ("start", "work"),
    [("once(NAME).run", WORKS[0])] + [("lock(NAME).keep_running", work) for work in WORKS],
)
def test_work_that_absorbs_cancellations_stops(server, script, other, name, start, work):
    holder = script(f"""
        async def stubborn():
            for _ in range(3):
                try:
                    await asyncio.sleep(3600)
                except asyncio.CancelledError:
                    pass
            say("stopped")

        async def work(lease):
            say(lease.token)
            {work}

        asyncio.run(lockkeeper.aio.Client(URL).{start}(work))
    """)
    token = holder.line()

    def take_over(_):
        server.cli("unlock", name, "--if-token", token, "--now", "--yes")

    with other.lock(name, on_wait=take_over):
        assert holder.line() == "stopped"


async def handle_a_failed_child():
    async def fail():
        raise OSError

    with contextlib.suppress(Exception):
        if sys.version_info < (3, 11):
            await asyncio.gather(fail())
        else:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())


@in_event_loop
async def test_handled_child_failure_does_not_turn_a_loss_into_a_cancellation(server, name):
    terms = []

    async def work(lease):
        terms.append(lease.token)
        if len(terms) == 2:
            return "rejoined"
        await handle_a_failed_child()
        server.force_release(lease)
        await forever()

    async with aio.connect(server.url) as client:
        assert await client.lock(name).keep_running(work) == "rejoined"
        with pytest.raises(lockkeeper.LockLost):
            async with client.lock(name) as lock:
                await work(lock)


@in_event_loop
async def test_loss_during_the_cleanup_of_a_cancelled_block_keeps_it_cancelled(server, name):
    async def work(client):
        async with client.lock(name) as lock:
            try:
                asyncio.current_task().cancel()
                await forever()
            finally:
                server.force_release(lock)
                await forever()

    expected = asyncio.CancelledError if sys.version_info >= (3, 11) else lockkeeper.LockLost
    async with aio.connect(server.url) as client:
        with pytest.raises(expected):
            await asyncio.create_task(work(client))


@in_event_loop
async def test_repeated_cancellation_spares_shielded_cleanup_and_later_code(server, name):
    finish = asyncio.Event()
    cleanup = asyncio.create_task(finish.wait())

    async def work(attempt):
        server.force_release(attempt)
        try:
            await forever()
        finally:
            await asyncio.shield(cleanup)

    async with aio.connect(server.url) as client:
        with pytest.raises(lockkeeper.LockLost):
            await client.once(name).run(work)
    asyncio.get_running_loop().call_later(0.1, finish.set)
    assert await cleanup
    assert sys.version_info < (3, 11) or asyncio.current_task().cancelling() == 0


@in_event_loop
async def test_request_holds_the_lock_for_the_calling_task(server, other, name):
    async def release():
        await request.release()

    async with aio.connect(server.url) as client:
        request = client.lock(name)
        for acquire in (request.acquire, request.try_acquire):
            assert await asyncio.wait_for(acquire(), LIMIT)
            with pytest.raises(RuntimeError, match="has not acquired"):
                await asyncio.create_task(release())
            assert not is_free(other, name)
            await asyncio.shield(request.release())
            assert is_free(other, name)


@in_event_loop
async def test_mock_of_a_request_is_awaitable():
    await mock.create_autospec(aio.LockRequest, instance=True).acquire()
