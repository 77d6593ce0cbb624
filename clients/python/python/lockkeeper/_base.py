"""The parts of the blocking and asyncio APIs that perform no I/O."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any

from . import _native
from ._errors import ConfigError, LockkeeperError, LockLost, RunInterrupted, from_failure
from ._json import decode_result
from ._log import logger, start_forwarding
from ._options import seconds, text
from ._types import AGAIN, Done, Duration, State, Stats

# The delay before leader election retries after a temporary error, in seconds.
RETRY_DELAY = 1.0


class BaseClient:
    def __init__(
        self,
        url: str | None = None,
        *,
        ttl: Duration | None = None,
        connect_timeout: Duration | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Creates a client that connects on first use. The arguments are those of `connect`."""
        if url is None and not (url := os.environ.get("LOCKKEEPER_URL")):
            raise ConfigError("no URL: pass one or set LOCKKEEPER_URL", code="LK-NO-URL")
        script = os.path.basename(sys.argv[0]) if sys.argv else ""
        try:
            self._native = _native.Client(
                text("the URL", url),
                seconds("ttl", ttl),
                seconds("connect_timeout", connect_timeout),
                "python" if script in ("", "-c") else script.encode(errors="replace").decode(),
                list((labels or {}).items()),
            )
        except _native.Failure as failure:
            raise from_failure(failure) from None

    @property
    def session_id(self) -> str | None:
        """The session that the next request would use, or None if it would open a new one."""
        return self._native.session_id

    def stats(self) -> Stats:
        """Returns statistics for this process. Performs no I/O."""
        return Stats(**self._native.stats())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._native.printable_url}>"

    def _start(self) -> _native.Client:
        """Returns the native client for a request, which may be the first one after a fork."""
        start_forwarding()
        return self._native


class BaseLease:
    def __init__(self, hold: _native.Hold) -> None:
        self._hold = hold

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
        return self._hold.revoked

    @property
    def remaining(self) -> float:
        """The seconds for which the lock stays held without another renewal, or 0."""
        return self._hold.remaining

    def check(self) -> None:
        """Raises `LockLost` if the lock is no longer held. Performs no I/O."""
        try:
            self._hold.check()
        except _native.Failure as failure:
            raise from_failure(failure) from None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}, token {self.token}, {self._hold.state}>"


class Owner:
    """Releases a hold when it is garbage-collected."""

    _hold: _native.Hold
    _entered = False

    def _mark_entered(self, advice: str) -> None:
        """Rejects a nested block, whose exit would release the lock of the outer block."""
        if self._entered and self._hold.open:
            raise RuntimeError(f"{self._hold.name} is already used in a block; {advice}")
        self._entered = True

    def __del__(self, is_finalizing: Any = sys.is_finalizing) -> None:
        # Ctrl-C can interrupt the constructor before it sets the attribute.
        if hasattr(self, "_hold") and self._hold.open and not is_finalizing():
            self._hold.abandon()
            message = f"{self._hold.name} was released by the garbage collector; use a with block"
            warnings.warn(message, RuntimeWarning, stacklevel=2)


class BaseLock(BaseLease, Owner):
    def _check_entry(self) -> None:
        """Prevents a block from starting without the lock."""
        if not self.held:
            self._hold.abandon()
            self.check()

    def _start_exit(self, error: BaseException | None) -> _native.Call | None:
        """Releases the lock at the end of a block. Returns the call to wait for, if any."""
        # After a cancellation or Ctrl-C, the caller must not wait for the servers.
        if self.held and (error is None or isinstance(error, Exception)):
            return self._hold.release()
        self._hold.abandon()
        if error is None and self._hold.state == "lost":
            self.check()
        return None

    def _handle_exit_failure(self, failure: LockkeeperError, error: BaseException | None) -> None:
        """Raises the failure of a release if it shows that the block ran without the lock."""
        was_lost = isinstance(failure, LockLost) and failure.reason not in ("expired", "closed")
        if was_lost and error is None:
            raise failure
        logger.warning("the release of %s was not confirmed: %s", self.name, failure)


class BaseAttempt(BaseLease, Owner):
    # Contains the decoded result after `done` has stored it.
    _stored: tuple[Any, ...] = ()

    @property
    def interrupted(self) -> tuple[int, ...]:
        """The fencing tokens of earlier attempts with unknown outcomes, oldest first."""
        return tuple(self._hold.attempts)

    @property
    def scheduled_at(self) -> datetime | None:
        """The scheduled time that the run belongs to, or None without a schedule."""
        return _time(self._hold.timestamp)

    def _start_failure(self, message: str) -> _native.Call:
        return self._hold.failed(message[:1_000].encode(errors="replace"))

    def _start_exit(self, error: BaseException | None) -> _native.Call | None:
        """Ends an attempt that has no outcome yet. Returns the call to wait for, if any."""
        if error is None:
            self._hold.abandon()
            if self._hold.state == "lost":
                self.check()
            return None
        # The exception's message may contain secrets, so only its type is stored.
        call = self._start_failure(type(error).__name__)
        if isinstance(error, Exception):
            return call
        call.detach()
        return None


class BaseInterrupted(Owner):
    def __init__(self, hold: _native.Hold) -> None:
        self._hold = hold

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
    return None if timestamp is None else datetime.fromtimestamp(timestamp, timezone.utc)
