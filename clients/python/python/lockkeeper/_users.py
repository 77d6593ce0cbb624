"""Tracks which thread or task uses each hold, so that a shutdown releases only unused locks.

The user of a hold is the thread or task that acquired it, or that last entered a block on it. This
module takes no locks, because signal handlers and finalizers call it.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import inspect
import signal
import sys
import threading
import weakref
from functools import partial
from types import FrameType

from . import _native
from ._sleep import on_main_thread
from ._wait import wait


def current_user() -> object:
    """Returns the current task, or else the current thread. Under gevent, that is the greenlet."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.current_thread()


class Use:
    """The application's use of one hold. It can outlive the `Lock` or `Attempt` object."""

    # Whether the work of an attempt has completed, even if its result is not stored yet.
    is_completed = False

    def __init__(self, hold: _native.Hold) -> None:
        self.hold = hold
        self.assign(current_user())
        _uses.add(self)

    def assign(self, user: object) -> None:
        self.user = weakref.ref(user)
        self.thread = threading.current_thread()
        self.is_on_main_thread = on_main_thread()
        self.hold.keep(self.is_on_main_thread)

    def end(self) -> None:
        """Releases the hold in the background."""
        _uses.discard(self)
        _orphans.discard(self)
        if self.is_completed and self.hold.open:
            self.hold.done(None).detach()
        self.hold.close()

    def orphan(self) -> None:
        """Keeps a hold that the application can no longer release, and forgets the lost ones."""
        for use in _orphans.copy():
            if not use.hold.remaining:
                use.end()
        _orphans.add(self)


_uses: set[Use] = set()
_orphans: set[Use] = set()


def uses_of(client: _native.Client) -> list[Use]:
    return [use for use in _uses.copy() if use.hold.open and client.owns(use.hold)]


def in_signal_handler() -> bool:
    """Whether a signal handler has interrupted this thread, whose work may resume afterwards."""
    if not on_main_thread():
        return False
    with contextlib.suppress(RuntimeError):
        # An event loop runs the callbacks of `add_signal_handler` outside its tasks.
        if asyncio.current_task() is None:
            return True
    handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    frame = sys._getframe()
    while frame.f_back is not None:
        if frame.f_code in handlers or _has_caller_as_argument(frame):
            return True
        frame = frame.f_back
    return False


def _code_of(handler: object) -> object:
    while isinstance(handler, partial):
        handler = handler.func
    if callable(handler) and not inspect.isroutine(handler):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)


def _has_caller_as_argument(frame: FrameType) -> bool:
    """Recognizes a handler that has uninstalled itself: it receives the interrupted frame."""
    names, rest_name, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if rest_name is not None and type(rest := values.get(rest_name)) is tuple:
        arguments += rest
    return any(argument is frame.f_back for argument in arguments)


@atexit.register
def _prepare_exit() -> None:
    """Lets the native exit handler also release the locks of threads that have finished."""
    running = set(threading.enumerate())
    for use in _uses.copy():
        if use.is_completed and use.hold.open:
            wait(use.hold.done(None).detach())
        elif use.thread not in running:
            use.hold.keep(True)
