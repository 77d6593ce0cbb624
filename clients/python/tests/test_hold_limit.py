"""After `max_hold`, the holder sees a loss, and the lock passes on when its work has ended."""

import asyncio
import gc
import time

import lockkeeper
import pytest
from support import LIMIT, forever, in_event_loop, is_free, never, until


def test_blocking_holder_keeps_the_lock_until_its_block_ends(client, other, name):
    def work():
        with client.lock(name, max_hold=0.05) as lock:
            assert lock.wait_lost(LIMIT)
            assert (lock.held, lock.remaining, is_free(other, name)) == (False, 0, False)

    with pytest.raises(lockkeeper.HoldLimitExceeded, match="LK-MAX-HOLD"):
        work()
    until(lambda: is_free(other, name))


def test_wait_does_not_count_and_the_limit_covers_reentry(client, other, name, pool):
    with other.lock(name):
        waiter = pool.submit(client.lock(name, max_hold=2).acquire)
        time.sleep(2)
    first = waiter.result()
    second = first.reenter()
    first.release()
    assert second.wait_lost(LIMIT)
    with pytest.raises(lockkeeper.HoldLimitExceeded):
        second.release()


def test_limit_does_not_release_a_discarded_lock(client, other, name):
    lock = client.lock(name, max_hold=0.05).acquire()
    lock.wait_lost(LIMIT)

    def discard():
        nonlocal lock
        lock = None
        gc.collect()

    with pytest.warns(RuntimeWarning, match="stays held"):
        discard()
    assert not is_free(other, name)


def test_job_completes_unless_it_has_seen_the_limit(client, name):
    assert client.once(name, max_hold=1).run(lambda _: time.sleep(1.1) or "done") == "done"
    stopped = client.once(f"{name}/stopped", max_hold=1)
    with pytest.raises(lockkeeper.HoldLimitExceeded):
        stopped.run(lambda attempt: attempt.wait_lost(LIMIT))
    with pytest.raises(lockkeeper.RunInterrupted):
        stopped.run(never)


@in_event_loop
async def test_task_is_cancelled_and_cleans_up_under_the_lock(server, other, name):
    was_free = []

    async def child():
        try:
            await forever()
        finally:
            await asyncio.sleep(1.5)
            was_free.append(is_free(other, name))

    async with lockkeeper.aio.connect(server.url) as client:
        with pytest.raises(lockkeeper.HoldLimitExceeded):
            async with client.lock(name, max_hold=1):
                await asyncio.gather(forever(), child())
        assert (was_free, is_free(other, name)) == ([False], True)
        with pytest.raises(lockkeeper.HoldLimitExceeded):
            await client.once(name, max_hold=1).run(forever)
