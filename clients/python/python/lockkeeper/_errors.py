"""The exception hierarchy."""

import pickle
from datetime import datetime
from typing import Any, Literal

from ._native import Failure
from ._types import Holder

LossReason = Literal[
    "expired", "session-ended", "revoked", "forced", "rebooted", "closed", "released", "forked",
    "max-hold",
]  # fmt: skip


class LockkeeperError(Exception):
    """The base class of all errors. Errors can be pickled."""

    code: str = "LK-INTERNAL"
    """A stable error code, as printed by the `lockkeeper` command."""
    retryable: bool = False
    """Whether the same call may succeed later, and is safe to repeat."""
    outcome_unknown: bool = False
    """Whether the call, or the work under the lock, may have taken effect."""
    result: Any = None
    """The result of a run-once job that completed, but may not have been stored."""

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        self.__dict__.update(details)

    def __str__(self) -> str:
        return f"{super().__str__()} [{self.code}]"

    def __reduce__(self) -> tuple[Any, ...]:
        details = self.__dict__.copy()
        try:
            pickle.dumps(self.result)
        except Exception:
            # A result without a JSON form can be any object.
            del details["result"]
        return type(self), self.args, details


class NotAcquired(LockkeeperError):
    """Another client holds the lock."""

    retryable = True
    holder: Holder | None = None


class LockBusy(NotAcquired):
    """The lock is held, and the request had a timeout of 0."""

    code = "LK-BUSY"


class LockTimeout(NotAcquired):
    """The lock was still held when the timeout expired."""

    code = "LK-TIMEOUT"
    position: int | None = None
    """The last known queue position."""


class LockLost(LockkeeperError):
    """The lock or its session was lost, so another client may hold the lock."""

    code = "LK-LOST"
    reason: LossReason = "expired"


class HoldLimitExceeded(LockLost):
    """The work outlasted `max_hold`. The lock stays held until its block ends."""

    code = "LK-MAX-HOLD"
    reason: LossReason = "max-hold"


class Cancelled(LockkeeperError):
    """A `Cancellation` ended the wait. No lock was acquired."""

    code = "LK-INTERRUPTED"


class Unavailable(LockkeeperError):
    """The cluster cannot serve the request at present. The request had no effect."""

    code = "LK-UNAVAILABLE"
    retryable = True


class Unreachable(Unavailable):
    """No server is reachable."""

    code = "LK-UNREACHABLE"


class NoQuorum(Unavailable):
    """A server responded, but cannot reach a majority."""

    code = "LK-NO-QUORUM"


class UnknownOutcome(LockkeeperError):
    """No response arrived, so the request may or may not have taken effect."""

    code = "LK-UNKNOWN-OUTCOME"
    outcome_unknown = True


class Refused(LockkeeperError):
    """The request was rejected, and had no effect. `code` gives the reason."""


class InvalidArgument(Refused, ValueError):
    """A name, a number or an input is invalid."""

    code = "LK-BAD-REQUEST"


class PermissionDenied(Refused):
    """No access rule permits the request, or the access token is invalid."""

    code = "LK-DENIED"


class Unsupported(Refused):
    """The backend or the server version does not support the request."""

    code = "LK-UNSUPPORTED"


class InputMismatch(Refused):
    """The run-once key was already used with a different input."""

    code = "LK-OTHER-INPUT"


class Paused(Refused):
    """An operator has paused the job. The call ran nothing, and needs no retry."""

    code = "LK-PAUSED"


class RunInterrupted(LockkeeperError):
    """A run of the job has an unknown outcome.

    Either that is an earlier run, and this call ran nothing, or this call's work returned after it
    was told to stop.
    """

    code = "LK-ONCE-INTERRUPTED"
    outcome_unknown = True
    attempts: tuple[int, ...] = ()
    """The fencing tokens of the attempts with unknown outcomes, oldest first."""
    since: datetime | None = None


class NoResult(LockkeeperError):
    """The job completed, but its result cannot be stored or retrieved."""

    code = "LK-NO-RESULT"


class ConfigError(LockkeeperError):
    """The URL, the TTL, a certificate or a schedule is invalid."""

    code = "LK-CONFIG"


class ProtocolError(LockkeeperError):
    """The address does not serve the expected protocol."""

    code = "LK-PROTOCOL"


class ClientClosed(LockkeeperError):
    """The client was closed."""

    code = "LK-CLOSED"


_CLASSES: dict[str, type[LockkeeperError]] = {
    cls.code: cls
    for cls in (
        Cancelled,
        ClientClosed,
        ConfigError,
        InputMismatch,
        InvalidArgument,
        LockBusy,
        LockkeeperError,
        LockLost,
        LockTimeout,
        NoQuorum,
        NoResult,
        Paused,
        PermissionDenied,
        ProtocolError,
        Unavailable,
        UnknownOutcome,
        Unreachable,
        Unsupported,
    )
}


def from_failure(failure: Failure) -> LockkeeperError:
    """Converts an error of the native module."""
    details = {name: value for name, value in failure.args[0].items() if value is not None}
    if "holder" in details:
        details["holder"] = Holder(**details["holder"])
    if "reason" in details:
        return (HoldLimitExceeded if details["reason"] == "max-hold" else LockLost)(**details)
    cls = _CLASSES.get(details["code"], Refused)
    return cls(**details)
