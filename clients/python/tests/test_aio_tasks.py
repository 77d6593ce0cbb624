"""The cancellation of asyncio tasks, and their ownership of locks."""

import asyncio
import contextlib
from unittest import mock

import lockkeeper
import pytest
from lockkeeper import aio
from support import LIMIT, SHORT_TTL, forever, in_event_loop, is_free, until

WORKS = [
    "await stubborn()",
    "await asyncio.gather(asyncio.sleep(3600), stubborn())",
    "await asyncio.wait_for(stubborn(), 3600)",
    "async with asyncio.TaskGroup() as group: group.create_task(stubborn())",
]


@pytest.fixture
def short_cleanup(monkeypatch):
    monkeypatch.setattr("lockkeeper.aio._cancel.CLEANUP_MAX", 0.2)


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

    async with aio.connect(server.url) as client:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(work(client))


@pytest.mark.usefixtures("short_cleanup")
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
    assert asyncio.current_task().cancelling() == 0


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


@pytest.mark.parametrize("start", ["lock(NAME).keep_running", "once(NAME).run"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_failed_gather_stops_only_the_awaited_children(server, script, name, start, is_lost):
    holder = script(f"""
        async def fail(lease):
            await asyncio.sleep(0)
            say(lease.token)
            while {is_lost} and lease.held:
                time.sleep(0.01)
            raise OSError

        async def sibling(lease, spared):
            try:
                await asyncio.shield(spared[0])
            finally:
                say(lease.held, any(task.done() or task._fut_waiter.done() for task in spared))

        async def nested(lease):
            spared = [asyncio.create_task(asyncio.sleep(3600)) for _ in range(2)]
            await asyncio.gather(fail(lease), sibling(lease, spared))

        async def main():
            work = lambda lease: asyncio.gather(nested(lease))
            task = asyncio.create_task(lockkeeper.aio.Client(URL, ttl={SHORT_TTL}).{start}(work))
            await asyncio.sleep(3600)

        asyncio.run(main())
    """)
    token = holder.line()
    if is_lost:
        server.cli("unlock", name, "--if-token", token, "--now", "--yes")
    assert holder.line() == f"{not is_lost} False"


@pytest.mark.parametrize("stop", ["asyncio.create_task(client.close())", "leader.cancel()"])
def test_leader_keeps_the_lock_while_its_children_clean_up(script, other, name, stop):
    holder = script(f"""
        async def child(lease):
            try:
                stopping = {stop}
                await asyncio.sleep(3600)
            finally:
                await asyncio.sleep(0.2)
                say(lease.held)
                await asyncio.to_thread(input)

        async def main():
            global leader
            work = lambda lease: asyncio.gather(asyncio.sleep(3600), child(lease))
            leader = asyncio.create_task(client.lock(NAME).keep_running(work))
            await asyncio.sleep(3600)

        client = lockkeeper.aio.Client(URL, ttl=300)
        asyncio.run(main())
    """)
    assert holder.line() == "True"
    assert not is_free(other, name)
    holder.send_line()
    until(lambda: is_free(other, name))


@in_event_loop
async def test_failed_gather_releases_the_lock_that_it_did_not_deliver(server, other, name):
    async def fail_after_the_grant():
        await asyncio.to_thread(until, lambda: client.stats().held)
        raise ValueError("failed")

    async with aio.connect(server.url) as client:
        request = client.lock(name)
        with pytest.raises(ValueError, match="failed"):
            await asyncio.gather(request.acquire(), fail_after_the_grant())
        await asyncio.to_thread(until, lambda: is_free(other, name))


@in_event_loop
async def test_close_in_another_task_releases_the_locks_of_its_caller(server, name):
    client = await aio.connect(server.url, ttl=300)
    lock = await client.lock(name).acquire()
    assert await asyncio.wait_for(asyncio.shield(client.close()), LIMIT)
    assert not lock.held


@pytest.mark.parametrize(
    "step",
    [
        "await asyncio.wait([asyncio.create_task(fail())])",
        "pool.submit(lambda: request.acquire() / 0).exception()",
        "pool.submit(lambda: client.lock(NAME).acquire().token).result()",
        "t = threading.Thread(target=client.lock(NAME).acquire); t.start(); t.join()",
        "await give_up()",
    ],
)
def test_unreachable_lock_is_released_after_its_user_ends(script, other, name, step):
    holder = script(f"""
        from concurrent.futures import ThreadPoolExecutor
        client, pool = lockkeeper.connect(URL), ThreadPoolExecutor(1)
        request = client.lock(NAME)

        async def fail():
            await lockkeeper.aio.Client(URL).lock(NAME).acquire()
            raise OSError

        async def give_up():
            with request:
                waiter = asyncio.wrap_future(pool.submit(request.acquire))
                while not client.stats().waiting:
                    time.sleep(0.01)
                waiter.cancel()

        async def main():
            {step}
            say("ended")
            while True:
                gc.collect()
                await asyncio.sleep(0.05)

        asyncio.run(main())
    """)
    holder.line()
    until(lambda: is_free(other, name))


@pytest.mark.usefixtures("short_cleanup")
@in_event_loop
async def test_block_waits_for_its_children_after_close_has_timed_out(server, name):
    async def child():
        try:
            tasks.extend([asyncio.current_task(), asyncio.create_task(client.close(drain=0))])
            await forever()
        finally:
            await forever()

    client, tasks = aio.Client(server.url, ttl=300), []
    with pytest.raises(lockkeeper.LockLost):
        async with client.lock(name):
            await asyncio.gather(forever(), child())
    assert tasks[0].done()
    await tasks[1]
