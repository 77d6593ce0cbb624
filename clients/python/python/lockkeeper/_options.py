"""Validates the arguments of requests before anything is sent."""

import inspect
from annotationlib import Format
from asyncio import isfuture
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, Final
from zoneinfo import ZoneInfo

from ._errors import InvalidArgument
from ._json import plain_input
from ._types import Duration

_SET_MAX = 1_000


class _NoInput:
    def __repr__(self) -> str:
        return "<no input>"


NO_INPUT: Final[object] = _NoInput()


def seconds(name: str, duration: Duration | None) -> float | None:
    if duration is None:
        return None
    if isinstance(duration, timedelta):
        duration = duration.total_seconds()
    elif isinstance(duration, bool) or not isinstance(duration, (int, float)):
        kind = type(duration).__name__
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {kind}")
    if not duration >= 0:
        raise InvalidArgument(f"{name} must be 0 or more seconds, not {duration}")
    return duration


def hold_limit(max_hold: Duration | None) -> float | None:
    if (limit := seconds("max_hold", max_hold)) == 0:
        raise InvalidArgument("max_hold must be positive, or None for no limit")
    return limit


def text(name: str, value: str) -> str:
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a str, not {type(value).__name__}")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"{name} contains an unpaired surrogate") from None
    return value


def lock_options(
    name: str,
    timeout: Duration | None,
    purpose: str,
    max_hold: Duration | None,
    shared: bool = False,
    permits: tuple[int, int] | None = None,
) -> dict[str, Any]:
    if permits is not None and not 1 <= permits[0] <= permits[1] < 2**32:
        raise InvalidArgument(f"cannot acquire {permits[0]} of {permits[1]} permits")
    return {
        "name": text("the lock name", name),
        "names": [],
        "shared": bool(shared),
        "permits": permits,
        "timeout": seconds("timeout", timeout),
        "max_hold": hold_limit(max_hold),
        "purpose": text("purpose", purpose),
    }


def acquire_options(options: dict[str, Any], blocking: bool) -> dict[str, Any]:
    # Other libraries take a timeout in this position.
    if not isinstance(blocking, bool):
        raise TypeError("blocking must be True or False; pass a timeout to lock()")
    return options if blocking else {**options, "timeout": 0}


def set_options(
    names: Iterable[str], timeout: Duration | None, purpose: str, max_hold: Duration | None
) -> dict[str, Any]:
    if isinstance(names, (str, bytes)):
        raise TypeError("names must be a collection of lock names, not a single string")
    unique = sorted({text("a lock name", name) for name in names})
    if not 1 <= len(unique) <= _SET_MAX:
        raise InvalidArgument(f"a set needs 1 to {_SET_MAX} locks, not {len(unique)}")
    return {**lock_options(", ".join(unique), timeout, purpose, max_hold), "names": unique}


def once_options(
    key: str,
    input: object,
    every: Duration | None,
    keep: Duration | None,
    schedule: str | None,
    tz: str | ZoneInfo | None,
    start_delay: Duration | None,
    self_repairing: bool,
    change_schedule: bool,
    force: bool,
    repeat_interrupted: bool,
    timeout: Duration | None,
    purpose: str,
    max_hold: Duration | None,
) -> dict[str, Any]:
    if schedule is None and (tz is not None or start_delay is not None or change_schedule):
        raise InvalidArgument("tz, start_delay and change_schedule require a schedule")
    if schedule is None and self_repairing:
        raise InvalidArgument("self_repairing requires a schedule")
    return {
        "key": text("the key", key),
        "input": [] if input is NO_INPUT else [plain_input(input)],
        "every": seconds("every", every),
        "keep": seconds("keep", keep),
        "schedule": None if schedule is None else text("schedule", schedule),
        "tz": None if tz is None else text("tz", tz.key if isinstance(tz, ZoneInfo) else tz),
        "start_delay": seconds("start_delay", start_delay),
        "self_repairing": bool(self_repairing),
        "change_schedule": bool(change_schedule),
        "force": bool(force),
        "repeat_interrupted": bool(repeat_interrupted),
        "timeout": seconds("timeout", timeout),
        "max_hold": hold_limit(max_hold),
        "purpose": text("purpose", purpose),
    }


def signature_of(
    function: Callable[..., object], *, follow_wrapped: bool = True
) -> inspect.Signature:
    """Accepts annotations whose names are defined later, or only for type checkers."""
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )


def check_callback(name: str, function: Callable[..., object], *, allow_async: bool) -> None:
    """Rejects a function that cannot be called. Calling it would leave a key interrupted."""
    if not callable(function):
        raise TypeError(f"{name} must be a function, not {type(function).__name__}")
    for code in (function, type(function).__call__):
        if inspect.isgeneratorfunction(code) or inspect.isasyncgenfunction(code):
            raise TypeError(f"{name} is a generator function, so a call would not run its body")
        if not allow_async and inspect.iscoroutinefunction(code):
            raise TypeError(f"{name} is a coroutine function; use lockkeeper.aio")
    try:
        signature_of(function, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise TypeError(f"{name} must accept one argument: {error}") from None
    except ValueError:
        pass  # Some built-in functions have no signature.


def check_finished[T](name: str, result: T) -> T:
    """Rejects the result of a callback that has deferred its work, as a lambda or decorator can."""
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"{name} returned an awaitable; await it, and use lockkeeper.aio")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"{name} returned a generator, which would run without the lock")
    return result


def check_completed(result: object) -> None:
    """Rejects the result of a run-once job if it shows that some of the work has not run."""
    check_finished("work", result)
    if isinstance(result, (map, filter)):
        raise TypeError("work returned a lazy iterator, which would run without the lock")
    unvisited: list[Any] = [result]
    seen = set()
    while unvisited:
        value = unvisited.pop()
        is_pending = (isfuture(value) or isinstance(value, Future)) and not value.done()
        if is_pending or inspect.iscoroutine(value):
            raise TypeError("work returned a coroutine or a future; wait for its result first")
        if type(value) in (list, tuple, set, dict) and id(value) not in seen:
            seen.add(id(value))
            unvisited.extend(value.values() if isinstance(value, dict) else value)
