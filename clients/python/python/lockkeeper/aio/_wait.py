"""Drives native calls from an event loop."""

import asyncio
import contextvars
import inspect
import itertools
import weakref
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any

from .._native import Call, Wakeup
from .._types import QueuePosition
from .._wait import position_of, result_of

keys = itertools.count(1)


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


def dispatcher_of(loop: asyncio.AbstractEventLoop) -> _Dispatcher:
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
    dispatcher, key = dispatcher_of(loop), next(keys)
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


async def resolved[T](value: Awaitable[T] | T) -> T:
    """Returns the result of a callback, which may be a coroutine function."""
    if inspect.isawaitable(value):
        result: T = await value
        return result
    return value


class Opening[Resource: AbstractAsyncContextManager[Any]]:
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
