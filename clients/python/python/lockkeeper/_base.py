"""The parts of the blocking and asyncio APIs that perform no I/O."""

import os
import sys
import threading
import warnings
import weakref
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from ._binary import embedded_starter
from ._errors import (
    ConfigError,
    LockkeeperError,
    LockLost,
    RunInterrupted,
    Unavailable,
    UnknownOutcome,
    from_failure,
)
from ._json import decode_result
from ._log import logger, start_forwarding
from ._native import Call, Failure, Hold
from ._native import Client as NativeClient
from ._options import check_completed, seconds, text
from ._session_writes import SessionWrites
from ._types import AGAIN, Done, Duration, State, Stats
from ._users import Use, User, release_orphans, uses_of

# The delay before leader election retries after a temporary error, in seconds.
RETRY_DELAY = 1.0
# The seconds after which `close` logs the locks that it waits for.
SLOW_CLOSE = 1.0

# The URLs of the running test servers, each with the clients that have been redirected to it.
test_servers: dict[str, dict[BaseClient, NativeClient]] = {}


class BaseClient:
    # The URL, if it came from `LOCKKEEPER_URL`.
    _ambient_url: str | None = None

    def __init__(
        self,
        url: str | None = None,
        *,
        ttl: Duration | None = None,
        connect_timeout: Duration | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Creates a client that connects on first use. The arguments are those of `connect`."""
        if url is None:
            self._ambient_url = url = os.environ.get("LOCKKEEPER_URL")
            if not url:
                raise ConfigError("no URL: pass one or set LOCKKEEPER_URL", code="LK-NO-URL")
        script = os.path.basename(sys.argv[0]) if sys.argv else ""
        self._settings = (
            seconds("ttl", ttl),
            seconds("connect_timeout", connect_timeout),
            "python" if script in ("", "-c") else script.encode(errors="replace").decode(),
            list((labels or {}).items()),
        )
        self._own_native = self._open(url)

    def _open(self, url: str) -> NativeClient:
        try:
            return NativeClient(text("the URL", url), *self._settings, embedded_starter(url))
        except Failure as failure:
            raise from_failure(failure) from None

    @property
    def _native(self) -> NativeClient:
        """The native client. One that uses `LOCKKEEPER_URL` follows it to a test server."""
        if test_servers and self._ambient_url is not None:
            url = os.environ.get("LOCKKEEPER_URL", "")
            if url != self._ambient_url and (redirected := test_servers.get(url)) is not None:
                return redirected.get(self) or redirected.setdefault(self, self._open(url))
        return self._own_native

    @property
    def session_id(self) -> str | None:
        """The session that the next request would use, or None if it would open a new one."""
        return self._native.session_id

    def stats(self) -> Stats:
        """Returns statistics for this process. Performs no I/O."""
        return Stats(**self._native.stats())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._native.printable_url}>"

    def _start(self) -> NativeClient:
        """Returns the native client for a request, which may be the first one after a fork."""
        start_forwarding()
        return self._native

    def _check_outer_locks(self, previous: str | None, hold: Hold, user: User) -> None:
        """Raises `LockLost` if the user is in a lost block, or lost its session while it waited.

        Otherwise, `with a, b:` could start its body with only `b`.
        """
        for use in user.blocks.copy():
            outer = use.hold
            if not outer.open:
                user.blocks.discard(use)
            # A request for the lost lock itself is a retry.
            elif outer.name != hold.name and self._native.owns(outer):
                BaseLease(outer).check()
        if previous is not None and previous != hold.session_id:
            for use in uses_of(self._native):
                if use.user is user and use.hold.session_id == previous:
                    BaseLease(use.hold).check()

    def _withdraw(self, call: Call, error: BaseException) -> Call | None:
        """Cancels a failed request. Returns the call to wait for, if any.

        If the process ended with its request still queued, the lock would be blocked for a TTL.
        """
        call.abort()
        is_outage = isinstance(error, (Unavailable, UnknownOutcome))
        return self._native.flush() if can_wait(error) and not is_outage else None

    def _start_close(self, drain: Duration | None, user: User | None) -> Call:
        call = self._native.close(seconds("drain", drain))
        if drain is None:
            self._release_own(user)
        return call

    def _log_slow_close(self, *, in_handler: bool = False) -> None:
        # Checking the interrupted thread's job would count as that job having seen its loss.
        uses = (use for use in uses_of(self._native) if not (in_handler and use.is_on_main_thread))
        if names := sorted({use.hold.name for use in uses if use.hold.remaining}):
            shown = ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
            logger.warning("close is waiting for other threads or tasks to release %s", shown)

    def _release_own(self, user: User | None) -> Call:
        """Releases the locks of the caller of `close`. Returns the call to wait for."""
        for use in uses_of(self._native):
            if use.user is user:
                use.end()
        return self._native.flush()


class BaseLockAll:
    """A request for several locks, which one block can use at a time."""

    def __init__(self, client: BaseClient, options: dict[str, Any]) -> None:
        self._client = client
        self._options = {**options, "needs_all": True}
        self._in_use = threading.Lock()
        self._exit_calls: list[tuple[BaseLock, Call]] = []

    def _claim(self) -> None:
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError(f"{self!r} is already used in a block; call lock_all() for each one")
        self._exit_calls = []

    def _adopt[L: BaseLock](self, lock: L) -> L:
        lock._exit_calls = self._exit_calls
        return lock

    def __repr__(self) -> str:
        return f"<LockAllRequest {self._options['names']!r}>"


class BaseLease:
    def __init__(self, hold: Hold) -> None:
        self._hold = hold
        # The events that the application has learned of. Listeners must not keep the lease alive.
        self._reported: set[str | None] = set()

    @property
    def name(self) -> str:
        return self._hold.name

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier grant of this lock."""
        return self._hold.token

    @property
    def session_id(self) -> str:
        """The ID of the session, as shown by `lockkeeper who`."""
        return self._hold.session_id

    @property
    def state(self) -> State:
        """The current state, based on the local clock."""
        return State(self._hold.state)

    @property
    def held(self) -> bool:
        """Whether mutual exclusion applies. It also applies while the lock is suspended."""
        return self._hold.state in ("held", "suspended")

    @property
    def revoked(self) -> bool:
        """Whether an operator has revoked the lock."""
        if is_revoked := self._hold.revoked:
            self._reported.add("revoked")
        return is_revoked

    @property
    def remaining(self) -> float:
        """The seconds for which the lock stays held without another renewal, or 0."""
        return self._hold.remaining if self.held else 0.0

    def check(self) -> None:
        """Raises `LockLost` if the lock is no longer held. Performs no I/O."""
        try:
            self._hold.check()
        except Failure as failure:
            raise from_failure(failure) from None

    def __repr__(self) -> str:
        # Reading the state would count as the work having seen its hold limit.
        state = "held" if self._hold.remaining else self._hold.state
        return f"<{type(self).__name__} {self.name!r}, token {self.token}, {state}>"


class Owner:
    """The object through which the application ends a hold."""

    _entered = False
    # Whether work may continue without this object, as in `if request.acquire(): work()`.
    _is_unscoped = False

    def __init__(self, hold: Hold) -> None:
        self._hold = hold
        self._reported: set[str | None] = set()
        self._use = Use(hold, is_job=isinstance(self, BaseAttempt))

    def _mark_entered(self, advice: str) -> None:
        """Rejects a nested block, whose exit would release the lock of the outer block."""
        if self._entered and self._hold.open:
            raise RuntimeError(f"{self._hold.name} is already used in a block; {advice}")
        self._entered = True
        self._use.enter()

    def __del__(self, is_finalizing: Any = sys.is_finalizing) -> None:
        # Ctrl-C can interrupt the constructor before it sets the attribute.
        if not hasattr(self, "_use") or is_finalizing():
            return
        if not self._hold.remaining or self._use.is_completed:
            self._use.end()
            return
        if self._is_unscoped and not self._use.is_unused():
            self._use.orphan()
            outcome = "was discarded without a release, and stays held while it may be in use"
        else:
            self._use.end()
            outcome = "was released by the garbage collector"
        message = f"{self._hold.name} {outcome}; use a with block"
        warnings.warn(message, RuntimeWarning, stacklevel=2)


class BaseLock(Owner, BaseLease):
    # In a set, collects the calls of all exits. Waiting for each in turn during an outage would
    # let the other locks expire, and report a loss to work that has finished.
    _exit_calls: list[tuple[BaseLock, Call]] | None = None

    def _check_entry(self) -> None:
        """Prevents a block from starting without the lock."""
        if not self.held:
            self._hold.abandon()
            self.check()

    def _start_exit(self, error: BaseException | None) -> Call | None:
        """Releases the lock at the end of a block. Returns the call to wait for, if any."""
        call = self._start_release(error)
        if call is None or self._exit_calls is None:
            return call
        self._exit_calls.append((self, call))
        return None

    def _start_release(self, error: BaseException | None) -> Call | None:
        # After a cancellation or Ctrl-C, the caller waits only briefly for the servers.
        if self.held and (error is None or isinstance(error, Exception)):
            return self._hold.release()
        self._hold.abandon()
        if error is None and self._hold.state == "lost":
            self.check()
        return self._hold.flush() if can_wait(error) else None

    def _handle_exit_failure(self, failure: LockkeeperError, error: BaseException | None) -> None:
        """Raises the failure of a release if it shows that the block ran without the lock."""
        was_lost = isinstance(failure, LockLost) and failure.reason not in ("expired", "closed")
        if was_lost and error is None:
            raise failure
        logger.warning("the release of %s was not confirmed: %s", self.name, failure)


class Acquisitions[L: BaseLock]:
    """The locks that `acquire` has returned for one request, with their threads or tasks."""

    def __init__(self) -> None:
        self._users: dict[L, User] = {}

    def push(self, user: User, lock: L) -> None:
        for earlier, owner in self._users.copy().items():
            # A lost lock stays until its user has had the chance to see the loss in `release`.
            has_moved_on = owner.key is user.key or owner.has_ended
            if not earlier._hold.open or (not earlier.held and has_moved_on):
                self._users.pop(earlier, None)
        lock._use.assign(user)
        lock._is_unscoped = True
        lock._use.request = weakref.ref(self, release_orphans)
        if not user.has_ended:
            self._users[lock] = user
            user.requests.add(self)

    def forget(self, user: User) -> None:
        """Leaves the locks of a user that has ended to the garbage collector."""
        for lock, owner in self._users.copy().items():
            if owner is user:
                self._users.pop(lock, None)

    def pop(self, user: User, name: str) -> L:
        for lock, owner in reversed(self._users.copy().items()):
            if owner.key is user.key and lock._hold.state != "released":
                self._users.pop(lock, None)
                return lock
        raise RuntimeError(
            f"cannot release {name}: this thread or task has not acquired it through this request; "
            "call release() on the Lock that acquire() returned"
        )


class BaseAttempt(Owner, BaseLease):
    _is_unscoped = True
    # Whether the work runs in a transaction that must commit before the job completes.
    _is_in_transaction = False
    # The argument of the last call to `done`.
    _result: object = None
    # Contains the decoded result after `done` has stored it.
    _stored: tuple[Any, ...] = ()

    def __init__(self, hold: Hold) -> None:
        super().__init__(hold)
        self._session_writes = SessionWrites()

    @property
    def interrupted(self) -> tuple[int, ...]:
        """The fencing tokens of earlier attempts with unknown outcomes, oldest first."""
        return tuple(self._hold.attempts)

    @property
    def scheduled_at(self) -> datetime | None:
        """The scheduled time that the run belongs to, or None without a schedule."""
        return _time(self._hold.timestamp)

    def _check_not_stopped(self, *, was_cancelled: bool) -> None:
        """Raises if the work that has just returned was told to stop, and so may be unfinished."""
        # While the client closes, reading the state would count as the work having seen a loss.
        # A revocation that the work has not seen cannot have stopped it.
        was_revoked = "revoked" in self._reported or (not self._hold.closing and self.revoked)
        if not was_cancelled and not was_revoked:
            return

        # A loss and a hold limit also cancel the work, and have their own errors.
        self.check()
        cause = "it was cancelled" if was_cancelled else "an operator revoked its lock"
        raise RunInterrupted(
            f"the job {self.name} returned after it was told to stop ({cause}), so its work may be "
            "incomplete, and the run is recorded as interrupted. Resolve it with resolve=, "
            "`lockkeeper once retry` or `lockkeeper once mark-completed`. Work that finishes "
            "despite a stop must call attempt.done(result)",
            attempts=(*self.interrupted, self.token),
        )

    def _mark_completed(self, result: object) -> None:
        """Ensures that the run is recorded as completed, even if `result` cannot be stored."""
        if self._is_in_transaction:
            raise RuntimeError("done() would complete the job before its commit; return the result")
        check_completed(result)
        self._result, self._use.is_completed = result, True

    def _must_complete(self, error: BaseException | None) -> bool:
        """Whether the end of the block must record the completion and report a failure to do so."""
        is_stopping = error is not None and not isinstance(error, Exception)
        return self._use.is_completed and self._hold.open and not is_stopping

    def _start_failure(self, message: str) -> Call:
        return self._hold.failed(message[:1_000].encode(errors="replace"))

    def _start_exit(self, error: BaseException | None) -> Call | None:
        """Ends an attempt that has no outcome yet. Returns the call to wait for, if any."""
        if error is None:
            was_open = self._hold.open
            self._hold.abandon()
            if self._hold.state == "lost":
                self.check()
            return self._hold.flush() if was_open else None
        if not self._hold.open:
            call = self._hold.flush()
        elif self._use.is_completed:
            call = self._hold.done(None)
        else:
            # The exception's message may contain secrets, so only its type is stored.
            call = self._start_failure(type(error).__name__)
        if not isinstance(error, Exception):
            call = call.detach()
        return call if can_wait(error) else None


class BaseInterrupted(Owner):
    @property
    def key(self) -> str:
        return self._hold.name

    @property
    def token(self) -> int:
        """This caller's own fencing token, which is newer than all of `attempts`.

        Pass it to the protected resource before a lookup, so that no earlier attempt can still
        write afterwards.
        """
        return self._hold.token

    @property
    def attempts(self) -> tuple[int, ...]:
        """The fencing tokens of the attempts with unknown outcomes, oldest first.

        It is empty after a restore from a backup that may predate the attempts.
        """
        return tuple(self._hold.attempts)

    @property
    def since(self) -> datetime | None:
        """When the interrupted run started, on the leader's clock."""
        return _time(self._hold.timestamp)

    def release(self) -> None:
        """Releases the key's lock in the background, and leaves the key interrupted."""
        self._hold.abandon()

    def __repr__(self) -> str:
        return f"<Interrupted {self.key!r}, attempts {self.attempts}>"

    def _error(self) -> RunInterrupted:
        return RunInterrupted(
            f"an earlier run of {self.key} was interrupted, and its outcome is unknown (fencing "
            f"tokens {list(self.attempts)}); pass resolve= to look it up",
            attempts=self.attempts,
            since=self.since,
        )


def can_wait(error: object) -> bool:
    """Whether cleanup after the error may wait. The garbage collector raises `GeneratorExit`."""
    return not isinstance(error, GeneratorExit)


def done_of(key: str, record: tuple[bytes | None, int | None, str, int | None]) -> Done:
    result, token, host, finished_ms = record
    finished_at = _time(None if finished_ms is None else finished_ms / 1000)
    return Done(decode_result(key, result), token, host, finished_at)


def check_resolution(resolution: object) -> None:
    if resolution is not AGAIN and not isinstance(resolution, Done):
        kind = type(resolution).__name__
        raise TypeError(f"resolve must return lockkeeper.Done(result) or AGAIN, not {kind}")


def log_rejoin(name: str, error: Exception) -> None:
    """Logs the error that ended the work of a leader that has lost its lock."""
    if isinstance(error, LockLost):
        logger.warning("%s; queueing again", error)
    else:
        logger.warning("%s was lost and its work failed; queueing again", name, exc_info=error)


def is_temporary(error: LockkeeperError) -> bool:
    """Whether leader election retries after the error. A revoked session is replaced."""
    return error.retryable or error.code == "LK-REVOKED"


def _time(timestamp: float | None) -> datetime | None:
    return None if timestamp is None else datetime.fromtimestamp(timestamp, UTC)
