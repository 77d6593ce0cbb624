"""Releases a lock with a hold limit that an exception has discarded after `acquire`.

An unreachable lock may still guard work, as in `if request.acquire(): work()`. It counts as unused
once its limit has passed, and the function that acquired it has ended with an exception.
"""

from __future__ import annotations

import contextlib
import gc
import os
import threading
import time
import weakref
from types import FrameType

from ._base import BaseLock
from ._internals import has_exited, has_raised
from ._sleep import signals_blocked
from ._users import Use, release_orphans

_POLL_INTERVAL = 0.1

_watched: dict[Use, weakref.ref[BaseLock]] = {}
# By process ID, because a thread does not survive a fork.
_threads: dict[int, threading.Thread] = {}


def watch(lock: BaseLock, caller: FrameType | None) -> None:
    if lock._use.options["max_hold"] is None or caller is None or has_exited(caller):
        return
    lock._use.caller = caller
    _watched[lock._use] = weakref.ref(lock)
    args = (threading.get_native_id(),)
    thread = threading.Thread(target=_poll, args=args, name="lockkeeper-limits", daemon=True)
    if _threads.setdefault(os.getpid(), thread) is thread:
        # Threads cannot be started during interpreter shutdown.
        with contextlib.suppress(RuntimeError):
            thread.start()


def _poll(creator: int) -> None:
    with signals_blocked(creator):
        while True:
            time.sleep(_POLL_INTERVAL)
            _check()


def _check() -> None:
    may_be_garbage = False
    for use, lock in _watched.copy().items():
        _observe_caller(use)
        if not use.hold.remaining or (use.caller is None and not use.has_caller_raised):
            use.caller = None
            del _watched[use]
        elif use.has_caller_raised and use.hold.state == "lost":
            del _watched[use]
            may_be_garbage |= lock() is not None
            release_orphans()
    if may_be_garbage:
        # A traceback is often part of a reference cycle, and an idle process never collects it.
        gc.collect()


def _observe_caller(use: Use) -> None:
    if (caller := use.caller) is not None and has_exited(caller):
        use.has_caller_raised, use.caller = has_raised(caller), None
