"""The decorators, tested with the fixtures that the package provides to its users."""

import asyncio
import contextlib
import functools
from datetime import datetime
from types import SimpleNamespace

import lockkeeper
import pytest
from support import forever, is_free


@lockkeeper.locked("account/{account.id}/{kind}", timeout=30)
def update(account, action=lambda: None, kind="main"):
    action()
    return lockkeeper.current_lock().name


def look_up(run, order, cents):
    return lockkeeper.Done([order, "found"])


@lockkeeper.once("charge/{order}", input=lambda order, cents: cents, resolve=look_up)
def charge(order, cents):
    return order, 100 // cents, lockkeeper.current_attempt().token


def test_call_holds_the_lock_that_its_arguments_name(lockkeeper_client):
    def check():
        assert not is_free(lockkeeper_client, "account/7/main")

    assert update(SimpleNamespace(id=7), check) == "account/7/main"
    assert is_free(lockkeeper_client, "account/7/main")
    with pytest.raises(RuntimeError, match="outside"):
        lockkeeper.current_lock()


def test_fixture_makes_a_lock_be_lost(lockkeeper_server):
    with pytest.raises(lockkeeper.LockLost):
        update(SimpleNamespace(id=7), lambda: lockkeeper_server.lose_lock("account/7/main"))
    with pytest.raises(RuntimeError, match="not held"):
        lockkeeper_server.lose_lock("account/7/main")


@pytest.mark.parametrize("cents", [1, 2])
def test_each_test_runs_a_job_once(lockkeeper_server, cents):
    with pytest.raises(TypeError):
        charge("a")
    assert charge("a", cents) == charge(cents=cents, order="a")
    with pytest.raises(lockkeeper.InputMismatch):
        charge("a", 3)
    with pytest.raises(ZeroDivisionError):
        charge("b", 0)
    assert charge("b", 0) == ["b", "found"]


def test_new_server_accepts_a_schedule_at_once(lockkeeper_client):
    assert lockkeeper_client.once("a", schedule="@daily", tz="UTC").run(lambda _: 1) == 1


def test_coroutine_functions_hold_the_lock_while_they_run(lockkeeper_server, lockkeeper_client):
    @lockkeeper.locked(lambda name: name, client=lockkeeper_client)
    async def lose(name):
        lockkeeper_server.lose_lock(name)
        await forever()

    @lockkeeper.once("job", result_type=tuple[int])
    async def job():
        await asyncio.sleep(0)
        return [lockkeeper.current_lock().token]

    with pytest.raises(lockkeeper.LockLost):
        asyncio.run(lose("a"))
    assert asyncio.run(job()) == asyncio.run(job())


def test_uses_that_would_not_exclude_are_rejected(lockkeeper_server):
    for name, function in [
        ("{missing}", lambda: 1),
        ("a", lambda: (yield)),
        ("a", dict),
        ("a", contextlib.contextmanager(lambda: (yield))),
    ]:
        with pytest.raises(TypeError):
            lockkeeper.locked(name)(function)
    with pytest.raises(TypeError, match="timout"):
        lockkeeper.locked("a", timout=1)
    for identity in (None, object()):
        with pytest.raises(TypeError, match="use an attribute"):
            update(SimpleNamespace(id=identity))
    with pytest.raises(TypeError, match="awaitable"):
        lockkeeper.locked("a")(lambda: forever())()


def test_name_is_not_guessed_through_a_decorator_that_inserts_an_argument(lockkeeper_server):
    def with_session(function):
        return functools.wraps(function)(lambda *args, **named: function("db", *args, **named))

    @lockkeeper.locked("{order}")
    @with_session
    def pay(session, order, cents=0):
        return lockkeeper.current_lock().name

    with pytest.raises(TypeError, match="shift"):
        pay(1, 500)
    assert pay(order=1, cents=500) == "1"


def test_equal_times_name_the_same_lock_through_stacked_decorators(lockkeeper_server):
    @lockkeeper.locked("outer/{at:%H}")
    @lockkeeper.locked("inner/{at:%H}")
    def name(at, unused=None):
        return lockkeeper.current_lock().name

    assert name(datetime.fromisoformat("2027-01-01T13:00+01:00")) == "inner/12"


def test_date_that_differs_in_utc_keeps_its_name_and_warns(lockkeeper_server):
    def name(template, time):
        at = datetime.fromisoformat(f"2027-03-29T{time}+01:00")
        return lockkeeper.locked(template)(lambda at: lockkeeper.current_lock().name)(at)

    assert (name("{at:%F}", "01:30"), name("{at:%H}", "00:30")) == ("2027-03-29", "23")
    assert name("{at}", "00:30") == name("{at!s}", "00:30") == "2027-03-28 23:30:00+00:00"
    with pytest.warns(RuntimeWarning, match="pass a date"):
        assert name("{at:%F}", "00:30") == "2027-03-28"


def test_only_a_replay_calls_on_replay(lockkeeper_server):
    async def double(number):
        return 2 * number

    replays = []
    once = lockkeeper.once("{number}", on_replay=lambda done, it: replays.append((it, done.result)))
    for _ in range(2):
        assert (once(lambda number: 2)(1), asyncio.run(once(double)(2))) == (2, 4)
    assert replays == [(1, 2), (2, 4)]


def test_default_client_is_configurable_and_replaced_after_close(lockkeeper_server, request):
    remaining = lockkeeper.locked("a")(lambda: lockkeeper.current_lock().remaining)
    assert remaining() < 10
    request.addfinalizer(lockkeeper.configure_default_client)
    lockkeeper.configure_default_client(ttl=300)
    lockkeeper.default_client().close()
    assert remaining() > 200
