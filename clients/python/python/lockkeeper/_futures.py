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
    return _job_at(sys._getframe())


def is_any_running(futures: set[asyncio.Future[Any]]) -> bool:
    """Whether an AnyIO thread still works for one of the futures, even if that is cancelled."""
    return bool(futures) and any(_job_at(it) in futures for it in sys._current_frames().values())


def _job_at(frame: FrameType | None) -> Future[Any] | asyncio.Future[Any] | None:
    callee = None
    while frame is not None:
        module = frame.f_globals.get("__name__")
        # A worker that waits for its queue may still refer to its previous job.
        if frame.f_code.co_name in ("run", "_run_job") and module in _POOLS and callee != "queue":
            values = frame.f_locals
            future = getattr(values.get("self"), "future", values.get("future"))
            if sys.version_info < (3, 13):
                # The frame caches this copy, which would keep the job's objects alive.
                values.clear()
            if isinstance(future, (Future, asyncio.Future)):
                return future
        frame, callee = frame.f_back, module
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
