"""Blocks a thread until a native call finishes."""

from __future__ import annotations

import select
import signal
import threading
import time
from typing import Any, Callable

from ._errors import Cancelled, from_failure
from ._native import Call, Failure, Wakeup
from ._options import seconds
from ._types import Duration, Holder, QueuePosition

# The number of descriptors that are kept open for later waits.
_IDLE_MAX = 64
# `select.poll` accepts a timeout of at most 24 days.
_SLEEP_MAX = 86_400.0
_FAULTS = {signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV}
_ASYNCHRONOUS_SIGNALS = signal.valid_signals() - _FAULTS


class _Sleeper:
    """A descriptor on which one thread at a time can wait."""

    def __init__(self) -> None:
        self.wakeup = Wakeup()
        self._poll = select.poll()
        self._poll.register(self.wakeup.fd, select.POLLIN)

    def sleep(self, deadline: float | None) -> bool:
        """Waits for a notification or the deadline. Returns False if the deadline had passed."""
        if deadline is None:
            self._poll.poll()
        elif (left := deadline - time.monotonic()) > 0:
            self._poll.poll(min(left, _SLEEP_MAX) * 1000)
        else:
            return False
        self.wakeup.drain()
        return True


_idle: list[_Sleeper] = []


def _borrow(cancel: Cancellation | None) -> _Sleeper:
    try:
        sleeper = _idle.pop()
        while sleeper.wakeup.inherited:
            sleeper = _idle.pop()
    except IndexError:
        sleeper = _Sleeper()
    if cancel is not None:
        cancel._waiters.add(sleeper.wakeup)
    return sleeper


def _restore(sleeper: _Sleeper, cancel: Cancellation | None) -> None:
    if cancel is not None:
        cancel._waiters.discard(sleeper.wakeup)
    if len(_idle) < _IDLE_MAX:
        _idle.append(sleeper)


def _deadline(timeout: Duration | None) -> float | None:
    limit = seconds("timeout", timeout)
    return None if limit is None else time.monotonic() + limit


class Cancellation:
    """Cancels blocking waits from another thread or from a signal handler.

    One instance can serve any number of requests. It does not affect locks that are already held.
    """

    def __init__(self) -> None:
        self._cancelled = False
        self._waiters: set[Wakeup] = set()

    @property
    def cancelled(self) -> bool:
        return self._cancelled

    def cancel(self) -> None:
        """Makes all current and later waits that use this object raise `Cancelled`."""
        self._cancelled = True
        for wakeup in self._waiters.copy():
            wakeup.notify()

    def wait(self, timeout: Duration | None = None) -> bool:
        """Waits until `cancel` is called. Returns False on timeout."""
        deadline = _deadline(timeout)
        sleeper = _borrow(self)
        try:
            while not self._cancelled and sleeper.sleep(deadline):
                pass
            return self._cancelled
        finally:
            _restore(sleeper, self)


def position_of(call: Call) -> QueuePosition | None:
    update = call.take_position()
    if update is None:
        return None
    name, position, holder = update
    return QueuePosition(name, position, None if holder is None else Holder(**holder))


def result_of(call: Call) -> Any:
    try:
        return call.result()
    except Failure as failure:
        raise from_failure(failure) from None


def wait(
    call: Call,
    cancel: Cancellation | None = None,
    on_wait: Callable[[QueuePosition], object] | None = None,
    timeout: Duration | None = None,
) -> Any:
    """Returns the result of the call, or None on timeout. Any exception aborts the call."""
    deadline = None if timeout is None else _deadline(timeout)
    sleeper = _borrow(cancel)
    try:
        while True:
            if cancel is not None and cancel._cancelled:
                raise Cancelled("the wait was cancelled")
            if call.poll(sleeper.wakeup, 0):
                return result_of(call)
            if on_wait is not None and (position := position_of(call)) is not None:
                on_wait(position)
            elif not sleeper.sleep(deadline):
                return None
    except BaseException:
        call.abort()
        raise
    finally:
        _restore(sleeper, cancel)


def background_wait() -> Callable[[Call], Any]:
    """Returns a variant of `wait` for a thread that the caller is about to start.

    It blocks signals, because a signal that this thread received would not interrupt the main
    thread, which runs the handlers. Callbacks and their subprocesses keep the original mask.
    """
    creator = threading.get_native_id()

    def wait_without_signals(call: Call) -> Any:
        # A green thread shares the signal mask of its creator.
        if threading.get_native_id() == creator:
            return wait(call)
        previous = signal.pthread_sigmask(signal.SIG_BLOCK, _ASYNCHRONOUS_SIGNALS)
        try:
            return wait(call)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous)

    return wait_without_signals
