"""Work that returns after it was told to stop is interrupted."""

import asyncio
import contextlib
import functools
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor

import anyio
import lockkeeper
import pytest
from lockkeeper import aio
from support import LIMIT, Server, forever, in_event_loop, never, until

STOPPED = r"told to stop.*once retry.*once mark-completed.*attempt\.done.*LK-ONCE-INTERRUPTED"


def outcome(client: lockkeeper.Client, key: str) -> object:
    try:
        return client.once(key, timeout=LIMIT).run(lambda _: "not started")
    except lockkeeper.RunInterrupted:
        return "interrupted"


def expecting_stop(is_expected: bool) -> contextlib.AbstractContextManager[object]:
    if is_expected:
        return pytest.raises(lockkeeper.RunInterrupted, match=STOPPED)
    return contextlib.nullcontext()


@pytest.mark.parametrize("is_explicit", [False, True])
@pytest.mark.parametrize("signal", ["cancel", "revocation", "none"])
def test_blocking_work_that_returns_after_a_stop_is_interrupted(
    server: Server,
    client: lockkeeper.Client,
    name: str,
    pool: Executor,
    signal: str,
    is_explicit: bool,
) -> None:
    stop = lockkeeper.Cancellation()

    def work(attempt: lockkeeper.Attempt) -> object:
        if signal == "cancel":
            stop.cancel()
        elif signal == "revocation":
            pool.submit(server.revoke, attempt)
            assert attempt.wait_revoked(LIMIT)
        return attempt.done("sent") if is_explicit else "sent"

    is_stopped = signal != "none" and not is_explicit
    with expecting_stop(is_stopped):
        assert client.once(name, cancel=stop).run(work) == "sent"
    assert outcome(client, name) == ("interrupted" if is_stopped else "sent")


def listen_for_revocation(attempt: lockkeeper.Attempt) -> None:
    stop = threading.Event()
    attempt.add_listener(lambda event: event == lockkeeper.Event.REVOKED and stop.set())
    assert stop.wait(LIMIT)


WATCHES: dict[str, Callable[[lockkeeper.Attempt], object]] = {
    "property": lambda it: until(lambda: it.revoked),
    "wait": lambda it: it.wait_revoked(LIMIT),
    "events": lambda it: lockkeeper.Event.REVOKED in it.events(),
    "listener": listen_for_revocation,
}
ASYNC_WATCHES: dict[str, Callable[[aio.Attempt], Awaitable[object]]] = {
    "async wait": lambda it: it.wait_revoked(),
    "async events": lambda it: anext(it.events()),
}


@pytest.mark.parametrize("watch", [*WATCHES, *ASYNC_WATCHES, "no revocation"])
def test_revocation_stops_a_job_while_its_client_closes(
    server: Server,
    client: lockkeeper.Client,
    other: lockkeeper.Client,
    name: str,
    pool: Executor,
    watch: str,
) -> None:
    is_revoked = watch != "no revocation"

    def work() -> str:
        attempt = lockkeeper.current_attempt()
        pool.submit(client.close)
        until(lambda: attempt._hold.closing)
        if is_revoked:
            pool.submit(server.revoke, attempt)
        if watch in WATCHES:
            WATCHES[watch](attempt)
        return "sent"

    async def coroutine() -> None:
        work()
        await ASYNC_WATCHES[watch](lockkeeper.current_attempt())

    once = lockkeeper.once(name, client=client)
    with expecting_stop(is_revoked):
        if watch in ASYNC_WATCHES:
            asyncio.run(once(coroutine)())
        else:
            once(work)()
    assert outcome(other, name) == ("interrupted" if is_revoked else "sent")


def test_work_does_not_start_after_a_stop(client: lockkeeper.Client, name: str) -> None:
    stop = lockkeeper.Cancellation()
    client.once(name).begin().failed()

    with pytest.raises(lockkeeper.Cancelled):
        client.once(name, cancel=stop).run(
            never, resolve=lambda _: stop.cancel() or lockkeeper.AGAIN
        )
    assert outcome(client, name) == "not started"


@pytest.mark.parametrize("is_explicit", [False, True])
@pytest.mark.parametrize("style", ["request", "decorator"])
@pytest.mark.parametrize("signal", ["cancel", "timeout", "cancel scope", "revocation"])
@in_event_loop
async def test_coroutine_that_returns_after_a_stop_is_interrupted(
    server: Server,
    client: lockkeeper.Client,
    name: str,
    pool: Executor,
    signal: str,
    style: str,
    is_explicit: bool,
) -> None:
    scope, timeout = anyio.CancelScope(), asyncio.timeout(None)

    async def work(attempt: aio.Attempt) -> object:
        stops = {
            "cancel": asyncio.current_task().cancel,
            "timeout": lambda: timeout.reschedule(0),
            "cancel scope": scope.cancel,
            "revocation": lambda: pool.submit(server.revoke, attempt),
        }
        asyncio.get_running_loop().call_soon(stops[signal])
        with contextlib.suppress(asyncio.CancelledError):
            await attempt.wait_revoked()

        with anyio.CancelScope(shield=True):
            return await attempt.done("sent") if is_explicit else "sent"

    @lockkeeper.once(name, client=client)
    async def job() -> object:
        return await work(lockkeeper.current_attempt())

    async def call(requests: aio.Client) -> None:
        async with timeout:
            with scope:
                await (job() if style == "decorator" else requests.once(name).run(work))

    async with aio.connect(server.url) as requests:
        # A cancelled scope cancels its task again, and then absorbs that error itself.
        with expecting_stop(not is_explicit and signal != "cancel scope"):
            await asyncio.create_task(call(requests))
    assert outcome(client, name) == ("sent" if is_explicit else "interrupted")


async def own_timeout() -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(forever(), 0.001)


async def own_cancel_scope() -> None:
    with anyio.move_on_after(0.001):
        await forever()


async def own_task_group(delay: float) -> None:
    async def fail() -> None:
        raise LookupError

    with contextlib.suppress(LookupError):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            if delay:
                await asyncio.sleep(delay)


async def cancelled_helper() -> None:
    helper = asyncio.create_task(forever())
    helper.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await helper


async def stop_after_return() -> None:
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)


FINISHED_WORKS = {
    "timeout": own_timeout,
    "cancel scope": own_cancel_scope,
    "task group that fails in its body": functools.partial(own_task_group, LIMIT),
    "task group that fails in its exit": functools.partial(own_task_group, 0),
    "cancelled helper": cancelled_helper,
    "stop after the return": stop_after_return,
}


@pytest.mark.parametrize("is_cleanup", [False, True])
@pytest.mark.parametrize("step", FINISHED_WORKS.values(), ids=FINISHED_WORKS)
@in_event_loop
async def test_other_cancellations_do_not_interrupt_a_job(
    client: lockkeeper.Client, name: str, step: Callable[[], Awaitable[None]], is_cleanup: bool
) -> None:
    @lockkeeper.once(name, client=client)
    async def job() -> str:
        await step()
        return "sent"

    async def call() -> None:
        try:
            if is_cleanup:
                asyncio.current_task().cancel()
                await forever()
        finally:
            await job()

    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.create_task(call())
    assert outcome(client, name) == "sent"


@in_event_loop
async def test_absorbed_hold_limit_keeps_its_own_error(
    client: lockkeeper.Client, name: str
) -> None:
    @lockkeeper.once(name, client=client, max_hold=0.2)
    async def job() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await forever()

    with pytest.raises(lockkeeper.HoldLimitExceeded):
        await job()
    assert outcome(client, name) == "interrupted"
