"""The decorators, tested with the fixtures that the package provides to its users."""

import asyncio
import contextlib
import functools
from datetime import UTC, datetime, timedelta, timezone
from types import SimpleNamespace
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo

import lockkeeper
import pytest
from support import forever, is_free

if TYPE_CHECKING:
    from lockkeeper import Attempt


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
    assert lockkeeper_client.once("a", schedule="* * * * *", tz="UTC").run(lambda _: 1) == 1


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
    @lockkeeper.locked("outer/{at}")
    @lockkeeper.locked("inner/{at}")
    def name(at, unused=None):
        return lockkeeper.current_lock().name

    for time in ("2027-01-01T13:00+01:00", "2027-01-01T12:00Z"):
        assert name(datetime.fromisoformat(time)) == "inner/2027-01-01 12:00:00+00:00"


UTC_ZONES = [UTC, ZoneInfo("UTC"), ZoneInfo("Etc/UTC")]
LOCAL_ZONES = [
    *map(ZoneInfo, ["Europe/London", "America/New_York", "Asia/Kolkata"]),
    timezone(timedelta(hours=1)),
]
FORMATTED = ["{at:%Y-%m-%dT%H}", "{at:%F}/{at:%H}", "{at:%M}", "{at:%F}", "{at:%Y-%m}"]
FORMATTED += ["{at}/{at:%F}", "{at!s:.10}", "{at:{spec}}", "{times[0]:%H}"]


@pytest.mark.parametrize("decorator", [lockkeeper.locked, lockkeeper.once])
@pytest.mark.parametrize("time", ["2027-01-01T00:30", "2027-01-01T12:00", "2027-07-01T23:30"])
@pytest.mark.parametrize("zone", [None, *UTC_ZONES, *LOCAL_ZONES], ids=str)
def test_formatted_local_datetime_is_rejected(client, name, decorator, time, zone):
    def check(template, value, shown):
        def current_name(at, times, spec):
            return lockkeeper.current_lock().name

        call = decorator(f"{name}/{template}", client=client)(current_name)
        expected = template.format(at=shown, times=[shown], spec="%H")
        assert call(value, [value], "%H") == f"{name}/{expected}"

    at = datetime.fromisoformat(time).replace(tzinfo=zone)
    shown = at if zone is None else at.astimezone(UTC)
    for template in ("{at}", "{at!s}"):
        check(template, at, shown)
    check("{at:%F}", at.date(), at.date())

    for template in FORMATTED:
        if zone in LOCAL_ZONES:
            with pytest.raises(TypeError, match=r"local datetime.*astimezone\(UTC\).*pass a date"):
                check(template, at, shown)
        else:
            check(template, at, shown)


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


def test_annotations_may_use_names_that_exist_only_for_type_checkers(lockkeeper_client):
    def work(attempt: Attempt) -> int:
        return 1

    @lockkeeper.locked("order/{order}")
    @lockkeeper.once("ship/{order}")
    def ship(order: int, carrier: Attempt | None = None) -> int:
        return lockkeeper_client.once("label").run(work)

    assert ship(7) == 1
