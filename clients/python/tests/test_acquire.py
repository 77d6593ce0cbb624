"""Locks that are held outside a `with` block, and requests that outlive their session."""

import contextlib
import signal

import lockkeeper
import pytest
from support import LIMIT, SHORT_TTL, is_free, never, until


@pytest.mark.parametrize("method", ["acquire", "try_acquire"])
def test_request_holds_the_lock_until_its_release(script, other, name, method):
    holder = script(f"""
        lock = lockkeeper.connect(URL).lock(NAME)
        if lock.{method}():
            gc.collect()
            say(lock.try_acquire())
            input()
            lock.release()
            os._exit(0)
    """)
    assert holder.line() == "None"
    assert not is_free(other, name)
    holder.send_line()
    holder.finish()
    assert is_free(other, name)


def test_request_releases_only_the_lock_of_the_calling_thread(server, client, name, pool):
    request = client.lock(name)
    server.force_release(request.acquire())
    successor = pool.submit(request.acquire).result(LIMIT)
    with pytest.raises(lockkeeper.LockLost):
        request.release()
    with pytest.raises(RuntimeError, match="has not acquired"):
        request.release()
    successor.confirm()
    successor.release()


@pytest.mark.parametrize("call", ["lock(NAME).acquire", "lock(NAME).__enter__", "once(NAME).begin"])
def test_discarded_lock_stays_held_until_exit_with_a_warning(script, other, name, call):
    holder = script(f"""
        warnings.showwarning = lambda message, *_: say(message)
        lockkeeper.connect(URL, ttl=300).{call}()
        sys.stdin.read()
    """)
    warning = holder.line()
    assert not is_free(other, name)
    assert "stays held" in warning
    holder.finish()
    until(lambda: is_free(other, name))


@pytest.mark.parametrize("inner", ["lock(NAME, on_wait=say)", "once(NAME, on_wait=say).begin()"])
def test_body_does_not_start_if_an_outer_lock_was_lost_in_the_queue(script, other, name, inner):
    with other.lock(name) as blocker:
        holder = script(f"""
            __import__("logging").disable()
            client = lockkeeper.connect(URL, ttl={SHORT_TTL})
            try:
                with client.lock(NAME + "/outer"), client.{inner}:
                    say("started")
            except lockkeeper.LockLost:
                client.close()
                say("lost")
        """)
        holder.line()
        holder.process.send_signal(signal.SIGSTOP)
        with other.lock(f"{name}/outer", timeout=LIMIT):
            blocker.release()
            holder.process.send_signal(signal.SIGCONT)
            assert holder.finish() == "lost"
    assert other.once(name).run(lambda _: 1) == 1


def test_lost_block_rejects_other_requests_but_a_retry_succeeds(server, client, name):
    inner = client.once(f"{name}/inner")
    with contextlib.suppress(lockkeeper.LockLost), client.lock(name) as lock:
        server.force_release(lock)
        assert lock.wait_lost(LIMIT)
        inner.run(never)
    with client.lock(name):
        assert inner.run(lambda _: 1) == 1


def test_discarded_lock_from_a_pool_job_stays_held_for_its_caller(script, other, name):
    holder = script("""
        asyncio.run(asyncio.to_thread(lockkeeper.connect(URL).lock(NAME).acquire))
        say(gc.collect())
        input()
    """)
    holder.line()
    assert not is_free(other, name)
