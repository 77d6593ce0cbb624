import contextlib
import logging
import queue
import time

import lockkeeper
import pytest
from lockkeeper import Event, State
from support import LIMIT, SHORT_TTL, Proxy, Server, is_free, until


def test_black_hole_suspends_and_then_loses_the_lock(proxy, other, name, caplog):
    events = queue.Queue()
    client = lockkeeper.connect(proxy.url, ttl=SHORT_TTL)
    lock = client.lock(name).acquire()
    lock.add_listener(events.put)
    assert not lock.wait_lost(0.01)
    proxy.black_hole()
    with other.lock(name, timeout=LIMIT):
        assert (lock.state, lock.remaining) == (State.LOST, 0)
    seen = list(iter(lambda: events.get(timeout=LIMIT), Event.LOST))
    assert seen[-1] == Event.SUSPENDED
    with pytest.raises(lockkeeper.LockLost) as error:
        lock.release()
    assert (error.value.reason, error.value.code) == ("expired", "LK-LOST")
    until(lambda: any("session lost" in message for message in caplog.messages))
    assert {(it.name, it.levelno) for it in caplog.records} == {("lockkeeper", logging.WARNING)}
    proxy.heal()
    with client, client.lock(name, timeout=LIMIT) as later:
        assert later.session_id != lock.session_id


def test_unanswered_request_moves_the_session(proxy: Proxy, server: Server, name: str) -> None:
    with contextlib.closing(Proxy(server.port)) as spare:
        spare.black_hole()
        url = f"{proxy.url},{spare.url.removeprefix('lockkeeper://')}?discover=false"
        with lockkeeper.connect(url, ttl=600) as client, client.lock(name) as held:
            spare.heal()
            proxy.black_hole()
            # This wait ends before the connection times out.
            with client.lock(f"{name}/free", timeout=9) as free:
                assert free.session_id == held.session_id


def test_suspended_lock_resumes(proxy, name):
    with lockkeeper.connect(proxy.url, ttl=6) as client, client.lock(name) as lock:
        events = lock.events()
        proxy.black_hole()
        assert next(events) == Event.SUSPENDED
        assert (lock.state, lock.held) == (State.SUSPENDED, True)
        proxy.heal()
        assert next(events) == Event.RESUMED
    assert list(events) == []


def test_unconfirmed_release_raises_only_from_an_explicit_call(proxy, name, caplog):
    with lockkeeper.connect(proxy.url, ttl=SHORT_TTL) as client:
        explicit = client.lock(f"{name}/explicit").acquire()
        with client.lock(name):
            proxy.black_hole()
        assert any("was not confirmed" in message for message in caplog.messages)
        with pytest.raises(lockkeeper.LockLost):
            explicit.release()


def test_leaving_the_block_raises_lock_lost(server, client, name):
    with pytest.raises(lockkeeper.LockLost) as error, client.lock(name) as lock:
        server.force_release(lock)
    assert error.value.reason == "forced"
    assert (error.value.retryable, error.value.outcome_unknown) == (False, True)


def test_loss_does_not_hide_an_exception(server, client, name):
    def work(lock):
        server.force_release(lock)
        assert lock.wait_lost(LIMIT)
        raise KeyError

    with pytest.raises(KeyError), client.lock(name) as lock:
        work(lock)


def test_revoked_lock_stays_held_until_it_is_released(server, client, other, name, pool):
    with client.lock(name) as lock:
        assert not lock.wait_revoked(0)
        unlocked = pool.submit(server.revoke, lock)
        assert next(lock.events()) == Event.REVOKED
        assert lock.wait_revoked(0)
        assert (lock.revoked, lock.held) == (True, True)
        assert not is_free(other, name)
    unlocked.result(LIMIT)
    assert is_free(other, name)


def test_ignored_revocation_loses_the_lock(server, name):
    with lockkeeper.connect(server.url, ttl=3) as client:
        lock = client.lock(name).acquire()
        server.revoke(lock)
        assert lock.wait_lost(LIMIT)
        with pytest.raises(lockkeeper.LockLost) as error:
            lock.release()
    assert (error.value.code, error.value.reason) == ("LK-REVOKED", "revoked")


def test_failing_listener_is_logged_and_still_notified(server, client, name, caplog, pool):
    events = queue.Queue()

    def listener(event):
        events.put(event)
        raise KeyError

    lock = client.lock(name).acquire()
    lock.add_listener(listener)
    pool.submit(server.revoke, lock)
    assert events.get(timeout=LIMIT) == Event.REVOKED
    client.close()
    assert events.get(timeout=LIMIT) == Event.LOST
    until(lambda: caplog.messages.count(f"a listener of {name} failed") == 2)
    with pytest.raises(lockkeeper.LockLost):
        lock.release()


def test_leader_rejoins_after_loss_and_revocation_until_stopped(server, client, other, name, pool):
    terms, stop = queue.Queue(), lockkeeper.Cancellation()

    def lead(leader):
        terms.put(leader)
        while leader.sleep(10 * LIMIT):
            pass
        return "ignored"

    election = pool.submit(client.lock(name).keep_running, lead, stop=stop)
    leader = terms.get(timeout=LIMIT)
    for unlock in (server.force_release, server.revoke):
        unlock(leader)
        previous, leader = leader, terms.get(timeout=LIMIT)
        assert (previous.active, leader.active) == (False, True)
        assert leader.token > previous.token
    stop.cancel()
    assert election.result(LIMIT) is None
    assert is_free(other, name)


def test_leader_rejoins_after_an_error_only_if_it_lost_the_lock(server, client, name, caplog):
    errors = [KeyError("a bug"), OSError("stale fencing token")]

    def lead(leader):
        if len(errors) == 2:
            server.force_release(leader)
            assert leader.wait_lost(LIMIT)
        raise errors.pop()

    with pytest.raises(KeyError):
        client.lock(name).keep_running(lead)
    assert "stale fencing token" in caplog.text


def test_leader_returns_its_result_and_raises_permanent_errors(client, name):
    assert client.lock(name).keep_running(lambda leader: leader.sleep(0.01)) is True
    with pytest.raises(lockkeeper.InvalidArgument):
        client.lock("a//b").keep_running(print)


def test_candidate_retries_after_a_timeout(client, other, name, pool, caplog):
    with other.lock(name):
        election = pool.submit(client.lock(name, timeout=0).keep_running, lambda _: time.time())
        until(lambda: any("retrying" in message for message in caplog.messages))
        released = time.time()
    assert election.result(LIMIT) > released
