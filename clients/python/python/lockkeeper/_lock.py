"""Locks and leader election for blocking code."""

import sys
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Literal, overload

from . import _native
from ._base import (
    RETRY_DELAY,
    Acquisitions,
    BaseClient,
    BaseLease,
    BaseLock,
    is_temporary,
    log_rejoin,
)
from ._blocks import Block, BlockExit, Blocks
from ._errors import Cancelled, LockBusy, LockkeeperError, LockLost
from ._log import logger
from ._open_transactions import check_django
from ._options import acquire_options, check_callback, check_finished
from ._self_wait import guarded
from ._types import Duration, Event, QueuePosition
from ._users import current_user
from ._wait import Cancellation, background_wait, wait


class Lease(BaseLease):
    """The read-only view of a held lock. It can be used from any thread."""

    def confirm(self) -> None:
        """Verifies with the cluster that the lock is still held, or raises `LockLost`."""
        wait(self._hold.confirm())

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns False on timeout."""
        return wait(self._hold.next_event(None, False), timeout=timeout) is not None

    def wait_revoked(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is revoked, lost or released. Returns False on timeout."""
        event = wait(self._hold.next_event(None, True), timeout=timeout)
        self._reported.add(event)
        return event is not None

    def events(self) -> Iterator[Event]:
        """Yields the lock's events until it is lost or released."""
        return _events(self._hold, self._reported, wait)

    def add_listener(self, callback: Callable[[Event], object]) -> None:
        """Calls `callback` with each event, on a new daemon thread. Exceptions are logged."""
        check_callback("callback", callback, allow_async=False)
        args = (self.name, _events(self._hold, self._reported, background_wait()), callback)
        threading.Thread(target=_notify, args=args, name="lockkeeper-listener", daemon=True).start()


def _events(
    hold: _native.Hold, reported: set[str | None], wait: Callable[[_native.Call], Any]
) -> Iterator[Event]:
    suspended = revoked = False
    while (event := wait(hold.next_event(suspended, not revoked))) != "released":
        reported.add(event)
        yield Event(event)
        if event == "lost":
            return
        if event == "revoked":
            revoked = True
        else:
            suspended = not suspended


def _notify(name: str, events: Iterator[Event], callback: Callable[[Event], object]) -> None:
    for event in events:
        try:
            check_finished("callback", callback(event))
        except Exception:
            logger.exception("a listener of %s failed", name)


class Lock(Lease, BaseLock):
    """A held lock. Leaving its `with` block releases it, and raises `LockLost` if it was lost."""

    def release(self) -> None:
        """Releases the lock and waits for the confirmation. A second call does nothing.

        Raises `LockLost` if the lock was lost, and `UnknownOutcome` if no server responded.
        """
        if self._hold.state != "released":
            wait(self._hold.release())

    def reenter(self) -> Lock:
        """Returns another `Lock` with the same fencing token. Both must be released."""
        call = self._hold.reenter()
        try:
            lock = Lock(wait(call))
            lock._is_unscoped, lock._use.options = True, self._use.options
            return lock
        except BaseException:
            call.abort()
            raise

    def __enter__(self) -> Lock:
        self._mark_entered("use reenter()")
        self._check_entry()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if (call := self._start_exit(error)) is not None:
            try:
                wait(call)
            except LockkeeperError as failure:
                self._handle_exit_failure(failure, error)


class Leader(Lease):
    """The argument of the work of `LockRequest.keep_running`."""

    def __init__(self, hold: _native.Hold, stop: Cancellation) -> None:
        super().__init__(hold)
        self._stop = stop

    @property
    def active(self) -> bool:
        """Whether the work should continue: the lock is held, not revoked, and not stopped."""
        is_stopped = self._stop.cancelled or self._hold.closing
        return self.held and not self.revoked and not is_stopped

    def sleep(self, duration: Duration) -> bool:
        """Sleeps for `duration`, or until `active` becomes False. Returns `active`."""
        try:
            wait(self._hold.term_ended(), self._stop, timeout=duration)
        except Cancelled:
            return False
        return self.active


class LockRequest:
    """A request for a lock. It can be used repeatedly, and by several threads at once."""

    def __init__(
        self,
        client: BaseClient,
        options: dict[str, Any],
        on_wait: Callable[[QueuePosition], object] | None,
        cancel: Cancellation | None,
        warn_in_transaction: bool = True,
    ) -> None:
        if on_wait is not None:
            check_callback("on_wait", on_wait, allow_async=False)
        self._client = client
        self._options = options
        self._on_wait = on_wait
        self._cancel = cancel
        self._warns = warn_in_transaction
        self._blocks: Blocks[Lock] = Blocks()
        self._acquisitions: Acquisitions[Lock] = Acquisitions()

    @overload
    def acquire(self, blocking: Literal[True] = True) -> Lock: ...

    @overload
    def acquire(self, blocking: bool) -> Lock | None: ...

    def acquire(self, blocking: bool = True) -> Lock | None:
        """Waits for the lock. It stays held until `release` is called here or on the result.

        With `blocking=False`, the call is the same as `try_acquire`.
        """
        return self._acquire_unscoped(blocking)

    def try_acquire(self) -> Lock | None:
        """Acquires the lock without queueing. Returns None if the lock is busy."""
        return self._acquire_unscoped(False)

    def release(self) -> None:
        """Releases the current thread's latest `acquire` or `try_acquire`, like `Lock.release`.

        Raises `RuntimeError` if there is none.
        """
        self._acquisitions.pop(current_user(), self._options["name"]).release()

    def keep_running[T](
        self, work: Callable[[Leader], T], *, stop: Cancellation | None = None
    ) -> T | None:
        """Runs `work` whenever this process holds the lock. This implements leader election.

        The work must return when `Leader.active` becomes False. After a loss or a revocation, the
        request then rejoins the queue. Returns the result of work that finishes while it is
        active, or None after `stop` is cancelled. `stop` defaults to the request's `cancel`.
        """
        check_callback("work", work, allow_async=False)
        stop = stop or self._cancel or Cancellation()
        while (lock := self._campaign(stop)) is not None:
            leader = Leader(lock._hold, stop)
            try:
                with lock:
                    result = check_finished("work", work(leader))
                    if leader.active:
                        return result
            except Exception as error:
                # After a loss, any error is expected, such as a write that a fence has rejected.
                if lock._hold.state != "lost":
                    raise
                if not (lock._hold.closing and isinstance(error, LockLost)):
                    log_rejoin(lock.name, error)
        return None

    def __enter__(self) -> Lock:
        block = self._blocks.claim(self, sys._getframe().f_back)
        lock = self._acquire(self._options, self._cancel)
        try:
            self._blocks.push(block, threading.get_ident(), lock.__enter__())
            return lock
        except BaseException:
            lock._hold.abandon()
            raise

    def _exit(
        self,
        kind: object,
        error: BaseException | None,
        traceback: object,
        block: Block[Lock] | None = None,
    ) -> None:
        self._blocks.pop(block, threading.get_ident()).__exit__(kind, error, traceback)
        if block is not None:
            block.finalizer = None

    if TYPE_CHECKING:
        __exit__ = _exit
    else:
        __exit__ = BlockExit(_exit, release_on_drop=True)

    def __repr__(self) -> str:
        return f"<LockRequest {self._options['name']!r}>"

    def _acquire(
        self,
        options: dict[str, Any],
        cancel: Cancellation | None,
        *,
        is_unscoped: bool = False,
        is_leader: bool = False,
    ) -> Lock:
        client, user = self._client._start(), current_user()
        session = client.session_id
        if self._warns and not is_leader:
            check_django("lock")
        on_wait = guarded(client, options, self._on_wait, cancel)
        call = client.acquire(options, on_wait is not None)
        try:
            lock = Lock(wait(call, cancel, on_wait))
            lock._use.options = options
            if not is_leader:
                self._client._check_outer_locks(session, lock._hold, user)
            if is_unscoped:
                self._acquisitions.push(user, lock)
            return lock
        except BaseException as error:
            if (cleanup := self._client._withdraw(call, error)) is not None:
                wait(cleanup)
            raise

    def _acquire_unscoped(self, blocking: bool) -> Lock | None:
        options = acquire_options(self._options, blocking)
        try:
            return self._acquire(options, self._cancel, is_unscoped=True)
        except LockBusy:
            if blocking:
                raise
            return None

    def _campaign(self, stop: Cancellation) -> Lock | None:
        """Waits for the lock, and retries after temporary errors. Returns None when stopped."""
        while not stop.cancelled:
            try:
                return self._acquire(self._options, stop, is_leader=True)
            except Cancelled:
                break
            except LockkeeperError as error:
                if not is_temporary(error):
                    raise
                logger.warning("cannot acquire %s; retrying: %s", self._options["name"], error)
            stop.wait(RETRY_DELAY)
        return None
