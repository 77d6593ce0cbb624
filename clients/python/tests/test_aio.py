import asyncio
import contextlib
import gc
import random

import lockkeeper
import pytest
from lockkeeper import Event, aio
from support import LIMIT, SHORT_TTL, forever, in_event_loop, is_free, never, until


@pytest.fixture
def client(server):
    client = aio.Client(server.url)
    yield client
    asyncio.run(client.close())


@in_event_loop
async def test_request_shared_by_tasks_is_exclusive(server, name):
    tokens = []

    async def work(request):
        async with request as lock:
            tokens.append(lock.token)
            await lock.confirm()
            assert tokens[-1] == lock.token

    async with aio.connect(server.url) as client:
        request = client.lock(name, timeout=LIMIT)
        await asyncio.gather(*(work(request) for _ in range(100)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 100


@in_event_loop
async def test_modes_try_timeout_and_reentry(server, name):
    client = await aio.connect(server.url)
    async with client.lock(name, shared=True) as lock, client.lock(name, shared=True):
        assert await client.lock(name).try_acquire() is None
        assert await client.lock(name).acquire(blocking=False) is None
        with pytest.raises(lockkeeper.LockTimeout):
            await client.lock(name, timeout=1).acquire()
        async with lock.reenter() as inner:
            assert inner.token == lock.token
        await (await lock.reenter()).release()
    async with client.semaphore(name, 2), client.semaphore(name, 2):
        assert await client.semaphore(name, 2).try_acquire() is None
    assert await client.close(drain=LIMIT)


@in_event_loop
async def test_cancellation_racing_a_grant_never_leaks_the_lock(client, other, name):
    rng, positions, waiters = random.Random(45), asyncio.Queue(), []
    for _ in range(100):
        lock = await client.lock(name, timeout=LIMIT).acquire()
        waiter = asyncio.create_task(client.lock(name, on_wait=positions.put).acquire())
        # The tasks stay referenced, so that garbage collection cannot hide a leak.
        waiters.append(waiter)
        assert (await positions.get()).position == 1
        released = asyncio.create_task(lock.release())
        await asyncio.sleep(rng.choice([0, rng.uniform(0, 0.003)]))
        waiter.cancel()
        await asyncio.wait([released, waiter])
        if not waiter.cancelled():
            await waiter.result().release()
    until(lambda: is_free(other, name))


@in_event_loop
async def test_cancelled_begin_never_leaves_the_key_interrupted(client, name):
    rng = random.Random(45)
    for _ in range(100):
        task = asyncio.create_task(client.once(name, timeout=LIMIT).begin())
        await asyncio.sleep(rng.uniform(0, 0.006))
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            assert isinstance(task.result(), aio.Attempt)
            await task.result().undone()
    assert await client.once(name).run(lambda _: 1) == 1


@in_event_loop
async def test_loss_cancels_nested_blocks_and_raises_lock_lost(proxy, name):
    events, listeners = [], []

    async def work(client):
        async with client.lock(name) as lock, client.lock(f"{name}/inner"):
            listeners.append(lock.add_listener(events.append))
            proxy.black_hole()
            await forever()

    async with aio.connect(proxy.url, ttl=SHORT_TTL) as client:
        with pytest.raises(lockkeeper.LockLost) as error:
            await work(client)
    assert (error.value.reason, error.value.outcome_unknown) == ("expired", True)
    await listeners[0]
    assert events[-2:] == [Event.SUSPENDED, Event.LOST]
    assert asyncio.current_task().cancelling() == 0


@in_event_loop
async def test_loss_in_a_block_that_never_suspends_cancels_nothing_later(server, client, name):
    with pytest.raises(lockkeeper.LockLost):
        async with client.lock(name) as lock:
            server.force_release(lock)
    await asyncio.sleep(0.01)


@in_event_loop
async def test_cancelled_block_releases_the_lock_and_stays_cancelled(client, other, name):
    entered = asyncio.Event()

    async def work():
        async with client.lock(name):
            entered.set()
            await forever()

    task = asyncio.create_task(work())
    await entered.wait()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    until(lambda: is_free(other, name))


@in_event_loop
async def test_release_inside_the_block_does_not_cancel_it(client, other, name):
    async with client.lock(name) as lock:
        await lock.confirm()
        await lock.release()
        await lock.wait_lost()
        await asyncio.sleep(0.01)
        assert is_free(other, name)


@in_event_loop
async def test_revocation_is_reported_without_cancelling_the_block(server, client, name, pool):
    async with client.lock(name) as lock:
        unlocked = pool.submit(server.revoke, lock)
        await lock.wait_revoked()
        assert (lock.revoked, lock.held) == (True, True)
    unlocked.result(LIMIT)


@in_event_loop
async def test_leader_rejoins_after_loss_and_revocation(server, client, name, pool):
    unlocks, commands = [server.force_release, server.revoke], []

    async def lead(lease):
        if not unlocks:
            return "finished"
        commands.append(pool.submit(unlocks.pop(), lease))
        await forever()

    assert await client.lock(name).keep_running(lead) == "finished"
    assert len([command.result(LIMIT) for command in commands]) == 2


@in_event_loop
async def test_leader_rejoins_after_an_error_only_if_it_lost_the_lock(server, client, name):
    errors = [KeyError("a bug"), OSError("stale fencing token")]

    async def lead(lease):
        if len(errors) == 2:
            server.force_release(lease)
            until(lambda: not lease.held)
        raise errors.pop()

    with pytest.raises(KeyError):
        await client.lock(name).keep_running(lead)


@in_event_loop
async def test_inner_block_does_not_absorb_the_loss_of_an_outer_lock(server, client, name):
    continued = False

    async def work():
        nonlocal continued
        async with client.lock(name) as outer:
            with contextlib.suppress(lockkeeper.LockLost):
                async with client.lock(f"{name}-inner") as inner:
                    await asyncio.sleep(0)
                    server.cli("session", "end", inner.session_id, "--now", "--yes")
                    # The event loop is blocked, so both cancellations arrive together.
                    until(lambda: not inner.held and not outer.held)
                    await forever()
            continued = True

    with pytest.raises(lockkeeper.LockLost):
        await work()
    assert not continued


@in_event_loop
async def test_loss_cancels_a_job_and_a_resolver_completes_it(server, client, name):
    async def work(attempt):
        server.force_release(attempt)
        await forever()

    async def resolve(interrupted):
        return lockkeeper.Done(len(interrupted.attempts))

    with pytest.raises(lockkeeper.LockLost):
        await client.once(name).run(work)
    with pytest.raises(lockkeeper.RunInterrupted):
        await client.once(name).run(never)
    assert await client.once(name).run(never, resolve=resolve) == 1
    assert await client.once(name).run(never) == 1


@in_event_loop
async def test_cancelled_job_is_interrupted_and_can_run_again(client, name):
    async def work(_):
        asyncio.current_task().cancel()
        await forever()

    async def succeed(_):
        return (1,)

    await asyncio.wait([asyncio.create_task(client.once(name).run(work))])
    async with await client.once(name).begin() as interrupted:
        assert len(interrupted.attempts) == 1
    assert await client.once(name).run(succeed, resolve=lambda _: lockkeeper.AGAIN) == [1]


def test_client_is_shared_by_several_event_loops(client, name, pool):
    tokens = []

    async def work():
        for _ in range(10):
            async with client.lock(name) as lock:
                tokens.append(lock.token)

    list(pool.map(lambda _: asyncio.run(work()), range(8)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 80


def test_tasks_of_a_closed_loop_release_their_locks_when_collected(client, other, name):
    async def hold():
        async with client.lock(f"{name}/held"):
            await forever()

    async def start():
        queued = asyncio.Queue()
        tasks = [hold(), client.lock(name, on_wait=queued.put_nowait).acquire()]
        tasks = [asyncio.create_task(task) for task in tasks]
        await queued.get()

    loop = asyncio.new_event_loop()
    with other.lock(name):
        loop.run_until_complete(start())
        loop.close()
    until(lambda: client.stats().held == 2)
    gc.collect()
    until(lambda: is_free(other, name) and is_free(other, f"{name}/held"))


@in_event_loop
async def test_cancellation_during_cleanup_after_a_loss_stops_the_leader(server, client, name):
    cleaning = asyncio.Event()

    async def lead(lease):
        if cleaning.is_set():
            return "rejoined"
        server.force_release(lease)
        try:
            await forever()
        finally:
            cleaning.set()
            await forever()

    election = asyncio.create_task(client.lock(name).keep_running(lead))
    await cleaning.wait()
    election.cancel()
    with pytest.raises(asyncio.CancelledError):
        await election
