"""Decorators that run a function under a lock, or once per key."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Callable, TypedDict, TypeVar, cast
from zoneinfo import ZoneInfo

from . import aio
from ._base import BaseClient, BaseLease
from ._client import Client
from ._default import default_client
from ._names import Name, namer, transparent
from ._once import Attempt
from ._options import NO_INPUT, check_finished
from ._results import converter
from ._types import Duration

if TYPE_CHECKING:
    from typing_extensions import Unpack

F = TypeVar("F", bound=Callable[..., Any])
C = TypeVar("C", bound=BaseClient)

# The locks of the enclosing decorated functions, outermost first.
_leases: ContextVar[tuple[BaseLease, ...]] = ContextVar("lockkeeper", default=())


class _Options(TypedDict, total=False):
    client: Client | aio.Client
    timeout: Duration | None
    max_hold: Duration | None
    purpose: str


class LockOptions(_Options, total=False):
    """The client, and the options of `Client.lock`."""

    shared: bool


class OnceOptions(_Options, total=False):
    """The client, the result type, and the options of `Client.once`."""

    input: Callable[..., object]
    result_type: object
    every: Duration | None
    keep: Duration | None
    schedule: str | None
    tz: str | ZoneInfo | None
    change_schedule: bool
    repeat_interrupted: bool


def current_lock() -> BaseLease:
    """Returns the lock of the innermost running function that has `locked` or `once`."""
    if not (leases := _leases.get()):
        raise RuntimeError("current_lock() was called outside a function with @locked or @once")
    return leases[-1]


def current_attempt() -> Attempt | aio.Attempt:
    """Returns the attempt of the innermost running function that has `once`."""
    for lease in reversed(_leases.get()):
        if isinstance(lease, (Attempt, aio.Attempt)):
            return lease
    raise RuntimeError("current_attempt() was called outside a function with @once")


def locked(name: Name, **options: Unpack[LockOptions]) -> Callable[[F], F]:
    """Makes each call of a function or a coroutine function hold a lock.

    `name` is a format string such as `"account/{account.id}"`, or a function that receives the
    call's arguments. The default client is `default_client()`.
    """
    request: dict[str, Any] = dict(options)
    client = request.pop("client", None)
    inspect.signature(Client.lock).bind(None, name, **request)

    def decorate(function: F) -> F:
        is_coroutine, name_of = is_async(function), namer(name, function)

        def call(*args: Any, **kwargs: Any) -> Any:
            lock = _view(Client, client).lock(name_of(*args, **kwargs), **request)
            with lock as held, _current(held):
                return check_finished("the function", function(*args, **kwargs))

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async with _view(aio.Client, client).lock(name_of(*args, **kwargs), **request) as held:
                with _current(held):
                    return check_finished("the function", await function(*args, **kwargs))

        return wraps(function, call_async if is_coroutine else call)

    return decorate


def once(
    key: Name, *, resolve: Callable[..., object] | None = None, **options: Unpack[OnceOptions]
) -> Callable[[F], F]:
    """Makes a function or a coroutine function run once per key. Later calls return its result.

    `key` is like the name of `locked`. `input` receives the call's arguments, and `resolve`
    receives the interrupted run followed by those arguments.
    """
    request: dict[str, Any] = dict(options)
    client, input_of = request.pop("client", None), request.pop("input", None)
    result_type = request.pop("result_type", Any)
    inspect.signature(Client.once).bind(None, key, **request)
    converter("", result_type)
    for option, value in (("input", input_of), ("resolve", resolve)):
        if value is not None and not callable(value):
            raise TypeError(f"{option} must be a function that receives the call's arguments")

    def decorate(function: F) -> F:
        is_coroutine, key_of = is_async(function), namer(key, function)

        def run(kind: Any, work: Callable[[Any], object], args: Any, kwargs: Any) -> Any:
            name = key_of(*args, **kwargs)
            input = NO_INPUT if input_of is None else input_of(*args, **kwargs)
            resolver = resolve and (lambda interrupted: resolve(interrupted, *args, **kwargs))
            job = _view(kind, client).once(name, input=input, **request)
            return job.run(work, resolve=resolver, result_type=result_type)

        def call(*args: Any, **kwargs: Any) -> Any:
            def work(attempt: Attempt) -> object:
                with _current(attempt):
                    return function(*args, **kwargs)

            return run(Client, work, args, kwargs)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async def work(attempt: aio.Attempt) -> object:
                with _current(attempt):
                    return await function(*args, **kwargs)

            return await run(aio.Client, work, args, kwargs)

        return wraps(function, call_async if is_coroutine else call)

    return decorate


def wraps(function: F, wrapper: Callable[..., Any]) -> F:
    """Like `functools.wraps`, for a wrapper that passes its arguments on unchanged."""
    transparent.add(functools.update_wrapper(wrapper, function))
    return cast(F, wrapper)


def is_async(function: Callable[..., object]) -> bool:
    """Rejects a function whose body would run after the call has returned."""
    if inspect.isclass(function) or isinstance(function, (staticmethod, classmethod)):
        raise TypeError(f"cannot decorate {function!r}; decorate the function itself")
    for code in (function, inspect.unwrap(function)):
        if inspect.isgeneratorfunction(code) or inspect.isasyncgenfunction(code):
            raise TypeError(f"{code!r} is a generator function, which would run without the lock")
    if not inspect.isroutine(function) and not isinstance(function, functools.partial):
        # A framework's task object would still call the undecorated function.
        raise TypeError(
            f"{function!r} is not a function; give this decorator a name, as in @locked('name'), "
            "and put it below the other decorators"
        )
    return inspect.iscoroutinefunction(function)


@contextmanager
def _current(lease: BaseLease) -> Iterator[None]:
    outer = _leases.get()
    _leases.set((*outer, lease))
    try:
        yield
    finally:
        _leases.set(outer)


def _view(kind: type[C], client: BaseClient | None) -> C:
    """Returns the blocking or the asyncio API of a client. Both use the same session."""
    view = kind.__new__(kind)
    view._native = (client or default_client())._native
    return view
