import asyncio

import lockkeeper
import pytest
from lockkeeper import aio
from support import LIMIT, SHORT_TTL, forever, in_event_loop, is_free, until


@pytest.fixture
def names(name):
    return [f"{name}/a", f"{name}/b"]


def test_sets_in_opposite_orders_exclude_each_other(client, other, names, pool):
    inside = []

    def work(n):
        with (client, other)[n % 2].lock_all(names[:: 1 if n % 3 else -1], timeout=LIMIT) as locks:
            inside.append(n)
            locks[names[1]].confirm()
            assert inside.pop() == n
            assert not inside
            return locks[names[0]].token

    assert len(set(pool.map(work, range(40)))) == 40
    assert all(is_free(other, name) for name in names)


def test_failed_set_releases_its_locks(client, other, names):
    request = client.lock_all(names, timeout=0)
    with other.lock(names[1]), pytest.raises(lockkeeper.LockBusy), request:
        pytest.fail("the block ran")
    until(lambda: is_free(other, names[0]))
    with pytest.raises(KeyError), request:
        raise KeyError
    with request, pytest.raises(RuntimeError, match="already used"), request:
        pytest.fail("the block ran")
    assert all(is_free(other, name) for name in names)


def test_loss_of_one_lock_is_raised(server, client, other, names):
    def work():
        with client.lock_all(names) as locks:
            server.force_release(locks[names[1]])
            assert locks[names[1]].wait_lost(LIMIT)

    with pytest.raises(lockkeeper.LockLost):
        work()
    assert is_free(other, names[0])


def test_pool_gives_each_caller_another_lock(client, other, names, pool):
    request = client.lock_any(names, timeout=LIMIT)
    with request as first:
        with request as second:
            assert {first.name, second.name} == set(names)
            assert other.lock_any(names).try_acquire() is None
            waiter = pool.submit(other.lock_any(names, timeout=LIMIT).acquire)
            until(lambda: other.stats().waiting == 2)
        with waiter.result(LIMIT) as third:
            assert third.name == second.name


def test_sets_of_the_largest_size(client, other, name):
    names = [f"{name}/{number}" for number in range(1_000)]
    with client.lock_all(names[1:]) as locks:
        assert len(locks) == 999
        with other.lock_any(names, timeout=0) as lock:
            assert lock.name == names[0]
            assert other.lock_any(names).try_acquire() is None


@pytest.mark.parametrize("method", ["lock_all", "lock_any"])
def test_invalid_sets_are_rejected(client, method):
    with pytest.raises(TypeError, match="single string"):
        getattr(client, method)("ab")
    for count in (0, 1_001):
        with pytest.raises(lockkeeper.InvalidArgument):
            getattr(client, method)(map(str, range(count)))


@in_event_loop
async def test_loss_of_one_lock_cancels_the_block(server, other, names):
    async def work(client, lost):
        async with client.lock_all(names) as locks:
            await asyncio.to_thread(server.force_release, locks[lost])
            await forever()

    async with aio.connect(server.url) as client:
        for lost in names:
            with pytest.raises(lockkeeper.LockLost):
                await work(client, lost)
        async with client.lock_any(names) as first, client.lock_any(names) as second:
            assert {first.name, second.name} == set(names)


def test_outage_after_the_work_is_not_reported_as_a_loss(proxy, names, caplog):
    with lockkeeper.connect(proxy.url, ttl=SHORT_TTL) as client, client.lock_all(names):
        proxy.black_hole()
    assert caplog.text.count("was not confirmed") == 2
