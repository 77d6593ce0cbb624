"""Lets any number of threads sleep until a native call wakes them, with few file descriptors.

The native library never takes the GIL, so it wakes Python through a descriptor. The first threads
that wait get a descriptor each, which is fastest. Further threads share one, and a dispatcher
thread wakes them. Otherwise, waiters could use up the descriptors that a reconnection needs.
"""

import abc
import contextlib
import itertools
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Iterator

from ._native import Wakeup

# The maximum number of threads that have their own descriptor.
_OWN_MAX = 64
# `select.poll` accepts a timeout of at most 24 days.
_SLEEP_MAX = 86_400.0
_FAULTS = {signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV}
_ASYNCHRONOUS_SIGNALS = signal.valid_signals() - _FAULTS


class Sleeper(abc.ABC):
    """Blocks one thread at a time until `wakeup` reports `key`."""

    wakeup: Wakeup
    key: int

    def sleep(self, deadline: float | None) -> bool:
        """Waits for a notification or the deadline. Returns False if the deadline had passed."""
        left = _SLEEP_MAX if deadline is None else deadline - time.monotonic()
        if left > 0:
            self._block(min(left, _SLEEP_MAX))
        return left > 0

    @abc.abstractmethod
    def notify(self) -> None:
        """Ends the current or the next sleep. A signal handler may call it."""

    @abc.abstractmethod
    def restore(self) -> None:
        """Returns the sleeper to its pool."""

    @abc.abstractmethod
    def _block(self, timeout: float) -> None: ...


class _OwnSleeper(Sleeper):
    def __init__(self, idle: list[Sleeper] | None) -> None:
        self.wakeup, self.key, self._idle = Wakeup(), 0, idle

    def notify(self) -> None:
        self.wakeup.notify()

    def restore(self) -> None:
        if self._idle is not None:
            self._idle.append(self)

    def _block(self, timeout: float) -> None:
        # gevent binds a poll object to the thread that creates it, so it cannot be reused.
        poll = select.poll()
        poll.register(self.wakeup.fd, select.POLLIN)
        poll.poll(timeout * 1000)
        self.wakeup.drain()


class _SharedSleeper(Sleeper):
    def __init__(self, wakeup: Wakeup, key: int, sleepers: dict[int, Sleeper]) -> None:
        self.wakeup, self.key, self._sleepers = wakeup, key, sleepers
        # It is unlocked while a notification is pending.
        self._gate = threading.Lock()
        self._gate.acquire()
        sleepers[key] = self

    def notify(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._gate.release()

    def restore(self) -> None:
        self._sleepers.pop(self.key, None)

    def _block(self, timeout: float) -> None:
        self._gate.acquire(timeout=timeout)


class _Pool:
    """The sleepers of one process. It takes no locks, because a signal handler may wait too."""

    def __init__(self) -> None:
        # Opened first, so that it is available when the process has run out of descriptors.
        self.shared = Wakeup()
        self._idle: list[Sleeper] = []
        self._opened = 0
        self._keys = itertools.count(1)
        self._sleepers: dict[int, Sleeper] = {}
        self._is_dispatching = False

    def borrow(self) -> Sleeper:
        try:
            return self._idle.pop()
        except IndexError:
            pass
        if self._opened < _OWN_MAX:
            with contextlib.suppress(OSError):
                sleeper = _OwnSleeper(self._idle)
                self._opened += 1
                return sleeper
        if _uses_gevent() and not on_main_thread():
            # The dispatcher is a greenlet, which would stop whenever this thread is idle.
            return _OwnSleeper(None)
        if not self._is_dispatching:
            # A race can start a second dispatcher, which is harmless.
            name, args = "lockkeeper-wakeup", (threading.get_native_id(),)
            threading.Thread(target=self._dispatch, args=args, name=name, daemon=True).start()
            self._is_dispatching = True
        return _SharedSleeper(self.shared, next(self._keys), self._sleepers)

    def _dispatch(self, creator: int) -> None:
        poll = select.poll()
        poll.register(self.shared.fd, select.POLLIN)
        with signals_blocked(creator):
            # A green thread survives a fork.
            while not self.shared.inherited:
                poll.poll()
                for key in self.shared.drain():
                    if (sleeper := self._sleepers.get(key)) is not None:
                        sleeper.notify()


_pool: _Pool | None = None


def borrow() -> Sleeper:
    """Returns a sleeper, which the caller must restore."""
    global _pool
    pool = _pool
    if pool is None or pool.shared.inherited:
        pool = _pool = _Pool()
    return pool.borrow()


def on_main_thread() -> bool:
    """Whether the caller runs on the native main thread, as all of that thread's greenlets do."""
    # `native_id` is stale after a fork that bypasses Python's hooks. On Linux, it equals the PID.
    return threading.get_native_id() in (threading.main_thread().native_id, os.getpid())


def _uses_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@contextlib.contextmanager
def signals_blocked(creator: int) -> Iterator[None]:
    """Blocks signals in a background thread that the native thread `creator` has started.

    A signal that this thread received would not interrupt the main thread, which runs the handlers.
    """
    # A green thread shares the signal mask of its creator.
    if threading.get_native_id() == creator:
        yield
        return
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, _ASYNCHRONOUS_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)
