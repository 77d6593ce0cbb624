import os
import queue
import random
import threading
import time
from datetime import timedelta

import lockkeeper
import pytest
from lockkeeper import State
from support import LIMIT, is_free, until


def test_block_holds_the_lock_and_tokens_increase(client, other, name):
    with client.lock(name, timeout=LIMIT) as lock:
        assert (lock.name, lock.state, lock.held, lock.revoked) == (name, State.HELD, True, False)
        assert lock.session_id == client.session_id
        assert 0 < lock.remaining < 10
        lock.check()
        lock.confirm()
        assert not is_free(other, name)
    assert (lock.state, lock.held, lock.remaining) == (State.RELEASED, False, 0)
    with other.lock(name, timeout=0) as later:
        assert later.token > lock.token


def test_request_shared_by_threads_is_exclusive(client, name, pool):
    request, inside, tokens = client.lock(name), [], []

    def work(_):
        with request as lock:
            inside.append(lock)
            time.sleep(0.001)
            assert inside == [lock]
            tokens.append(inside.pop().token)

    list(pool.map(work, range(100)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 100


def test_each_thread_releases_its_own_shared_lock(client, name, pool):
    request = client.lock(name, shared=True)
    first = pool.submit(request.__enter__).result()
    with request as second:
        pass
    assert (first.held, second.held) == (True, False)
    request.__exit__(None, None, None)
    assert not first.held


def test_shared_locks_exclude_only_writers(client, other, name):
    with client.lock(name, shared=True), other.lock(name, shared=True, timeout=0):
        assert not is_free(other, name)


def test_semaphore_limits_the_permits(client, name):
    with client.semaphore(name, 3, take=2), client.semaphore(name, 3):
        assert client.semaphore(name, 3).try_acquire() is None
        with pytest.raises(lockkeeper.Refused) as error:
            client.lock(name).acquire()
        assert error.value.code == "LK-MODE-CONFLICT"


def test_busy_and_timeout_errors_describe_the_holder(client, other, name):
    with client.lock(name, purpose="deploy") as lock:
        with pytest.raises(lockkeeper.LockBusy) as busy:
            other.lock(name, timeout=0).acquire()
        with pytest.raises(lockkeeper.LockTimeout) as late:
            other.lock(name, timeout=timedelta(seconds=1)).acquire()
    for error in (busy.value, late.value):
        holder = error.holder
        assert (holder.token, holder.pid, holder.purpose) == (lock.token, os.getpid(), "deploy")
        assert (error.retryable, error.outcome_unknown) == (True, False)
    assert (late.value.code, late.value.position) == ("LK-TIMEOUT", 1)
    until(lambda: is_free(client, name))


def test_on_wait_reports_the_position_and_cancel_ends_the_wait(client, other, name, pool):
    positions, cancel = queue.Queue(), lockkeeper.Cancellation()
    request = other.lock(name, on_wait=positions.put, cancel=cancel)
    with client.lock(name) as lock:
        waiters = []
        for expected in (1, 2):
            waiters.append(pool.submit(request.acquire))
            seen = positions.get(timeout=LIMIT)
            assert (seen.name, seen.position, seen.holder.token) == (name, expected, lock.token)
        cancel.cancel()
        for waiter in waiters:
            assert isinstance(waiter.exception(LIMIT), lockkeeper.Cancelled)
    until(lambda: is_free(client, name))
    with pytest.raises(lockkeeper.Cancelled):
        request.acquire()


def test_exception_in_on_wait_releases_a_grant_that_arrived_meanwhile(client, other, name):
    lock = client.lock(name).acquire()

    def release_and_fail(_):
        lock.release()
        until(lambda: other.stats().held == 1)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        other.lock(name, on_wait=release_and_fail).acquire()
    until(lambda: is_free(client, name))


def test_cancellation_racing_a_grant_never_leaks_the_lock(client, other, name, pool):
    rng = random.Random(45)
    for _ in range(100):
        cancel, queued = lockkeeper.Cancellation(), threading.Event()
        lock = client.lock(name, timeout=LIMIT).acquire()
        request = other.lock(name, cancel=cancel, on_wait=lambda _, queued=queued: queued.set())
        waiter = pool.submit(request.acquire)
        assert queued.wait(LIMIT)
        released = pool.submit(lock.release)
        time.sleep(rng.uniform(0, 0.003))
        cancel.cancel()
        released.result()
        if not isinstance(waiter.exception(), lockkeeper.Cancelled):
            waiter.result().release()
    until(lambda: is_free(client, name))


def test_reentry_keeps_the_lock_until_the_last_release(client, other, name):
    outer = client.lock(name).acquire()
    assert client.lock(name).try_acquire() is None
    with outer.reenter() as inner:
        assert inner.token == outer.token
        outer.release()
        assert not is_free(other, name)
    assert is_free(other, name)


def test_lock_can_be_released_inside_its_block(client, other, name):
    with client.lock(name) as lock:
        lock.release()
        lock.release()
        assert is_free(other, name)
    with pytest.raises(lockkeeper.LockLost, match="it was released"), lock:
        pytest.fail("the block ran without the lock")


def test_lock_outlives_the_client_object(server, other, name):
    with lockkeeper.connect(server.url).lock(name).acquire() as lock:
        lock.confirm()
        assert not is_free(other, name)


def test_close_ends_locks_and_waits(client, other, name, pool):
    lock = client.lock(name).acquire()
    waiter = pool.submit(client.lock(name).acquire)
    until(lambda: client.stats().waiting == 1)
    client.close()
    assert is_free(other, name)
    assert isinstance(waiter.exception(LIMIT), lockkeeper.LockkeeperError)
    with pytest.raises(lockkeeper.LockLost) as error:
        lock.release()
    assert error.value.reason == "closed"
    with pytest.raises(lockkeeper.ClientClosed):
        client.lock(name).acquire()


def test_close_with_drain_waits_for_the_holders(client, name, pool):
    with client.lock(name) as lock:
        closed = pool.submit(client.close, drain=LIMIT)
        until(lambda: client.session_id is None)
        lock.confirm()
    assert closed.result(LIMIT)


def test_very_long_timeouts_are_accepted(client, name):
    for timeout in (float("inf"), 1e18, timedelta.max):
        with client.lock(name, timeout=timeout) as lock:
            pass
        assert lock.wait_lost(timeout)
