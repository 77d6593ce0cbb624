"""Each `with` block releases its own lock, however it ends."""

import asyncio
import contextlib
import sys

import lockkeeper
import pytest
from support import LIMIT, is_free, until


def holding(request):
    with request as lock:
        yield lock


def test_late_exit_of_a_lost_block_does_not_release_the_next_holder(server, client, other, name):
    request = client.lock(name)
    first, second = holding(request), holding(request)
    lost = next(first)
    server.force_release(lost)
    assert lost.wait_lost(LIMIT)
    current = next(second)
    with pytest.raises(lockkeeper.LockLost):
        next(first)
    assert current.held
    assert not is_free(other, name)
    second.close()


def test_blocks_that_move_between_threads_release_their_own_permits(client, name, pool):
    request = client.semaphore(name, 3)
    blocks = [holding(request) for _ in range(3)]
    locks = [next(block) for block in blocks]
    for index in (1, 2, 0):
        assert locks[index].held
        pool.submit(next, blocks[index], None).result(LIMIT)
        assert not locks[index].held


def test_interleaved_async_blocks_release_their_own_permits(server, name):
    async def holding(request):
        async with request as lock:
            yield lock

    async def main():
        async with lockkeeper.aio.connect(server.url) as client:
            request = client.semaphore(name, 3)
            blocks = [holding(request) for _ in range(3)]
            locks = [await block.__anext__() for block in blocks]
            for index in (1, 0, 2):
                assert locks[index].held
                await blocks[index].aclose()
                assert not locks[index].held

    asyncio.run(main())


def test_exit_stack_and_with_statement_share_a_request(client, name):
    request = client.semaphore(name, 2)
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(request)
        with request as second:
            stack.close()
            assert (first.held, second.held) == (False, True)
    assert not second.held


@pytest.mark.parametrize("calls", range(1, 9))
def test_exception_at_the_start_of_an_exit_releases_the_lock(client, other, name, calls):
    def interrupt(frame, event, arg):
        nonlocal calls
        if (calls := calls - 1) == 0:
            raise KeyboardInterrupt

    request, tracer = client.lock(name), sys.gettrace()
    with pytest.raises(KeyboardInterrupt) as interruption, request as lock:
        sys.settrace(interrupt)
    sys.settrace(tracer)
    until(lambda: is_free(other, name))
    # The lock and the traceback are still referenced.
    assert not lock.held
    assert interruption.traceback


def test_nested_block_on_the_same_lock_is_rejected(client, other, name):
    with client.lock(name) as lock:
        with pytest.raises(RuntimeError, match="reenter"), lock:
            pass
        assert not is_free(other, name)


def test_nested_block_on_the_same_attempt_is_rejected(client, name):
    def work(attempt):
        with pytest.raises(RuntimeError, match="already used"), attempt:
            pass
        return "stored"

    assert client.once(name).run(work) == "stored"
    assert client.once(name).begin().result == "stored"
