"""Finds out who waits for the result of a task or a thread pool job.

There is no public API for this, so the functions read private attributes and local variables. If
those are missing, they find nothing.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Iterable
from concurrent.futures import Future
from types import FrameType
from typing import Any

_POOLS = ("concurrent.futures.thread", "anyio._backends._asyncio")


def current_job() -> Future[Any] | asyncio.Future[Any] | None:
    """Returns the future of the thread pool job that the caller runs in."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") in _POOLS:
            values = frame.f_locals
            future = getattr(values.get("self"), "future", values.get("future"))
            if sys.version_info < (3, 13):
                # The frame caches this copy, which would keep the job's objects alive.
                values.clear()
            if isinstance(future, (Future, asyncio.Future)):
                return future
        frame = frame.f_back
    return None


def current_gather() -> asyncio.Future[Any] | None:
    """Returns the `gather` that created the current task. Nothing else can receive its result."""
    task = asyncio.current_task()
    if getattr(task, "_log_destroy_pending", True):
        return None
    callbacks = (callback for callback, _ in getattr(task, "_callbacks", None) or ())
    return _captured(callbacks, "gather", "outer")


def job_of(future: asyncio.Future[Any]) -> Future[Any] | None:
    """Returns the thread pool job whose result the future receives."""
    callbacks = (callback for callback, _ in getattr(future, "_callbacks", None) or ())
    source: object = _captured(callbacks, "chain_future", "source")
    return source if isinstance(source, Future) else None


def has_failed(future: Future[Any] | asyncio.Future[Any]) -> bool:
    """Whether a finished future delivers no result. Its exception is not marked as retrieved."""
    if future.cancelled() or getattr(future, "_exception", None) is not None:
        return True
    waiter = _captured(getattr(future, "_done_callbacks", ()), "chain_future", "destination")
    return waiter is not None and waiter.cancelled()


def _captured(callbacks: Iterable[Any], function: str, name: str) -> asyncio.Future[Any] | None:
    """Returns a variable of the asyncio function that defined one of the callbacks."""
    for callback in callbacks:
        # In Python 3.9, `gather` delegates to `_gather`.
        if getattr(callback, "__qualname__", "").lstrip("_").startswith(f"{function}.<locals>."):
            return inspect.getclosurevars(callback).nonlocals.get(name)
    return None
