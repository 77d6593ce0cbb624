"""Decorators that run a function under a lock, or once per key."""

import functools
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypedDict, Unpack, cast
from zoneinfo import ZoneInfo

from . import aio
from ._base import BaseClient, BaseLease
from ._client import Client
from ._default import default_client
from ._names import Name, is_constant, is_variadic, namer, parameters_of, transparent
from ._once import Attempt
from ._open_transactions import check_call
from ._options import NO_INPUT, check_finished
from ._results import converter
from ._session_writes import observing
from ._types import Duration

# The option of blocking requests whose caller deals with transactions itself.
QUIET: dict[str, Any] = {"warn_in_transaction": False}

# The locks of the enclosing decorated functions, outermost first.
_leases: ContextVar[tuple[BaseLease, ...]] = ContextVar("lockkeeper", default=())


class RequestOptions(TypedDict, total=False):
    """The client, and the options that all requests have."""

    client: Client | aio.Client
    timeout: Duration | None
    max_hold: Duration | None
    purpose: str


class LockOptions(RequestOptions, total=False):
    """The client, and the options of `Client.lock`."""

    shared: bool


class OnceOptions(RequestOptions, total=False):
    """The client, the result type, and the options of `Client.once`."""

    input: Callable[..., object] | None
    on_replay: Callable[..., object]
    result_type: object
    every: Duration | None
    keep: Duration | None
    schedule: str | None
    tz: str | ZoneInfo | None
    start_delay: Duration | None
    self_repairing: bool
    change_schedule: bool
    repeat_interrupted: bool


class JobDefinition:
    """The validated arguments of a `once` decorator."""

    def __init__(self, resolve: Callable[..., object] | None, options: OnceOptions) -> None:
        self._request: dict[str, Any] = dict(options)
        self._declares_input = "input" in options
        self.client = self._request.pop("client", None)
        self.result_type = self._request.pop("result_type", Any)
        self._callbacks = {it: self._request.pop(it, None) for it in ("input", "on_replay")}
        self._callbacks["resolve"] = resolve
        inspect.signature(Client.once).bind(None, "", **self._request)
        converter("", self.result_type)
        for option, value in self._callbacks.items():
            if value is not None and not callable(value):
                raise TypeError(f"{option} must be a function that receives the call's arguments")

    def check_identity(
        self, key: Name, function: Callable[..., object], *, takes_session: bool = False
    ) -> None:
        """Rejects a job that would replay its first result for all other arguments."""
        is_recurring = any(self._request.get(it) is not None for it in ("every", "schedule"))
        if self._declares_input or is_recurring or not is_constant(key):
            return

        parameters = parameters_of(function)
        if takes_session and len(parameters) == 1 and not is_variadic(parameters[0]):
            return
        if parameters:
            raise TypeError(
                f"the key {key!r} is constant, but {function!r} has parameters, so a call with "
                "other arguments would return the first call's result. Put the arguments in the "
                "key, as in 'invoice/{order_id}', or pass input=, a function of the arguments. If "
                "they do not identify the job, pass input=None"
            )

    def request(self, args: Any, kwargs: Any) -> dict[str, Any]:
        """Returns the options of `Client.once` for one call."""
        input_of = self._callbacks["input"]
        return {**self._request, "input": input_of(*args, **kwargs) if input_of else NO_INPUT}

    def callback(self, name: str, args: Any, kwargs: Any) -> Callable[[Any], Any] | None:
        function = self._callbacks[name]
        return None if function is None else lambda run: function(run, *args, **kwargs)


def split_lock_options(options: RequestOptions) -> tuple[BaseClient | None, dict[str, Any]]:
    """Returns the client, and the validated options of `Client.lock`."""
    request: dict[str, Any] = dict(options)
    client = request.pop("client", None)
    inspect.signature(Client.lock).bind(None, "", **request)
    return client, request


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


def locked[F: Callable[..., Any]](
    name: Name, *, warn_in_transaction: bool = True, **options: Unpack[LockOptions]
) -> Callable[[F], F]:
    """Makes each call of a function or a coroutine function hold a lock.

    `name` is a format string such as `"account/{account.id}"`, or a function that receives the
    call's arguments. The default client is `default_client()`.

    `warn_in_transaction=False` allows a call whose database transaction outlasts the lock.
    """
    client, request = split_lock_options(options)

    def decorate(function: F) -> F:
        is_coroutine, name_of = is_async(function), namer(name, function)
        check = _checker("locked", warn_in_transaction)

        def call(*args: Any, **kwargs: Any) -> Any:
            arguments = check(args, kwargs)
            lock = view(Client, client).lock(name_of(*args, **kwargs), **request, **QUIET)
            with lock as held, as_current(held), observing(arguments) as writes:
                result = check_finished("the function", function(*args, **kwargs))
                writes.check("locked")
                return result

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            arguments = check(args, kwargs)
            lock = view(aio.Client, client).lock(name_of(*args, **kwargs), **request)
            async with lock as held:
                with as_current(held), observing(arguments) as writes:
                    result = check_finished("the function", await function(*args, **kwargs))
                    await writes.check_async("locked")
                    return result

        return wraps(function, call_async if is_coroutine else call)

    return decorate


def once[F: Callable[..., Any]](
    key: Name,
    *,
    resolve: Callable[..., object] | None = None,
    warn_in_transaction: bool = True,
    **options: Unpack[OnceOptions],
) -> Callable[[F], F]:
    """Makes a function or a coroutine function run once per key. Later calls return its result.

    `key` is like the name of `locked`. `input` receives the call's arguments. `resolve` receives
    the interrupted run, and `on_replay` the completed one, followed by those arguments.

    If a one-time key is constant, a function with parameters needs `input`, which can be None.
    """
    job = JobDefinition(resolve, options)

    def decorate(function: F) -> F:
        is_coroutine, key_of = is_async(function), namer(key, function)
        job.check_identity(key, function)
        check = _checker("once", warn_in_transaction)

        def run(kind: Any, work: Callable[[Any], object], args: Any, kwargs: Any) -> Any:
            name = key_of(*args, **kwargs)
            request = view(kind, job.client).once(
                name, warn_in_transaction=warn_in_transaction, **job.request(args, kwargs)
            )
            callbacks = {it: job.callback(it, args, kwargs) for it in ("resolve", "on_replay")}
            return request.run(work, result_type=job.result_type, **callbacks)

        def call(*args: Any, **kwargs: Any) -> Any:
            def work(attempt: Attempt) -> object:
                attempt._session_writes.add_arguments(arguments)
                with as_current(attempt):
                    return function(*args, **kwargs)

            arguments = check(args, kwargs)
            return run(Client, work, args, kwargs)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async def work(attempt: aio.Attempt) -> object:
                attempt._session_writes.add_arguments(arguments)
                with as_current(attempt):
                    return await function(*args, **kwargs)

            arguments = check(args, kwargs)
            return await run(aio.Client, work, args, kwargs)

        return wraps(function, call_async if is_coroutine else call)

    return decorate


def _checker(name: str, is_enabled: bool) -> Callable[[Any, Any], list[object]]:
    """The result rejects a call in a transaction, or returns the arguments to observe."""

    def check(args: Any, kwargs: Any) -> list[object]:
        if not is_enabled:
            return []
        check_call(name, arguments := [*args, *kwargs.values()])
        return arguments

    return check


def wraps[F: Callable[..., Any]](function: F, wrapper: Callable[..., Any]) -> F:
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
def as_current(lease: BaseLease) -> Iterator[None]:
    outer = _leases.get()
    _leases.set((*outer, lease))
    try:
        yield
    finally:
        _leases.set(outer)


def view[C: BaseClient](kind: type[C], client: BaseClient | None) -> C:
    """Returns the blocking or the asyncio API of a client. Both use the same session."""
    api = kind.__new__(kind)
    api._own_native = (client or default_client())._native
    return api
