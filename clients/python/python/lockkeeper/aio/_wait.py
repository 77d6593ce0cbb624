"""Drives native calls from an event loop."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import itertools
import sys
import weakref
from collections.abc import Awaitable, Generator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Callable, Generic, TypeVar

from .._native import Call, Hold, Wakeup
from .._types import QueuePosition
from .._wait import position_of, result_of

T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])

_keys = itertools.count(1)


class _Dispatcher:
    """Passes wake-ups to the calls of one event loop. Only the loop keeps it alive."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.wakeup = Wakeup()
        self.callbacks: dict[int, Callable[[], None]] = {}
        # An empty context, so that the reader does not retain the first caller's variables.
        contextvars.Context().run(loop.add_reader, self.wakeup.fd, self._dispatch)

    def _dispatch(self) -> None:
        for key in self.wakeup.drain():
            if (callback := self.callbacks.pop(key, None)) is not None:
                callback()


_dispatchers: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, weakref.ref[_Dispatcher]]
_dispatchers = weakref.WeakKeyDictionary()


def _dispatcher_of(loop: asyncio.AbstractEventLoop) -> _Dispatcher:
    reference = _dispatchers.get(loop)
    dispatcher = None if reference is None else reference()
    if dispatcher is None or dispatcher.wakeup.inherited:
        dispatcher = _Dispatcher(loop)
        _dispatchers[loop] = weakref.ref(dispatcher)
    return dispatcher


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


async def wait(call: Call, on_wait: Callable[[QueuePosition], object] | None = None) -> Any:
    """Returns the result of the call. Any exception aborts the call.

    The task polls the call itself, so a result is never in transit when the task is cancelled.
    """
    loop = asyncio.get_running_loop()
    dispatcher, key = _dispatcher_of(loop), next(_keys)
    try:
        while not call.poll(dispatcher.wakeup, key):
            if on_wait is not None and (position := position_of(call)) is not None:
                await resolved(on_wait(position))
            else:
                woken = loop.create_future()
                dispatcher.callbacks[key] = partial(_wake, woken)
                await woken
        return result_of(call)
    except BaseException:
        call.abort()
        raise
    finally:
        dispatcher.callbacks.pop(key, None)


async def resolved(value: Awaitable[T] | T) -> T:
    """Returns the result of a callback, which may be a coroutine function."""
    if inspect.isawaitable(value):
        result: T = await value
        return result
    return value


# Before Python 3.11, a task does not count its cancellations. This counts those of `CancelOnLoss`,
# so that an inner block does not absorb the cancellation of an outer one.
_cancellations: weakref.WeakKeyDictionary[asyncio.Task[Any], int] = weakref.WeakKeyDictionary()


def _cancelling(task: asyncio.Task[Any]) -> int:
    if sys.version_info >= (3, 11):
        return task.cancelling()
    return _cancellations.get(task, 0)


def _cancel(task: asyncio.Task[Any]) -> bool:
    if sys.version_info < (3, 11):
        _cancellations[task] = _cancelling(task) + 1
    return task.cancel()


def _uncancel(task: asyncio.Task[Any]) -> int:
    if sys.version_info >= (3, 11):
        return task.uncancel()
    _cancellations[task] -= 1
    return _cancellations[task]


class CancelOnLoss:
    """Cancels the current task when a lock is lost, or optionally when it is revoked."""

    def __init__(self, hold: Hold, *, revocation: bool = False) -> None:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        if task is None:
            raise RuntimeError("a lock must be used inside a task")
        self._task = task
        self._earlier_cancellations = _cancelling(task)
        self._has_cancelled = False
        self._call = hold.next_event(None, revocation)
        self._dispatcher, self._key = _dispatcher_of(loop), next(_keys)
        # The task is cancelled only while it is suspended, so the error arrives inside the block.
        self._first_poll = loop.call_soon(self._poll)

    def _poll(self) -> None:
        if not self._call.poll(self._dispatcher.wakeup, self._key):
            self._dispatcher.callbacks[self._key] = self._poll
        elif result_of(self._call) != "released":
            self._has_cancelled = _cancel(self._task)

    def stop(self, error: BaseException | None) -> bool:
        """Stops watching. Returns whether `error` is a cancellation that only this object made."""
        self._first_poll.cancel()
        self._dispatcher.callbacks.pop(self._key, None)
        self._call.abort()
        if not self._has_cancelled:
            return False
        if _uncancel(self._task) > self._earlier_cancellations:
            return False
        return isinstance(error, asyncio.CancelledError)


async def preserving_cancellation(work: Awaitable[T]) -> T:
    """Awaits work that uses `CancelOnLoss`, and keeps the caller's own cancellation distinct.

    Before Python 3.11, a task does not count its cancellations, so the work needs its own task.
    """
    if sys.version_info >= (3, 11):
        return await work
    # A cancelled `gather` waits for its task, and then raises even if the task has returned.
    (result,) = await asyncio.gather(work)
    return result


class Opening(Generic[Resource]):
    """A result that can be used with either `await` or `async with`."""

    def __init__(self, start: Callable[[], Awaitable[Resource]]) -> None:
        self._start = start

    def __await__(self) -> Generator[Any, None, Resource]:
        return self._start().__await__()

    async def __aenter__(self) -> Resource:
        self._resource = await self._start()
        await self._resource.__aenter__()
        return self._resource

    async def __aexit__(self, *exception: Any) -> None:
        await self._resource.__aexit__(*exception)
