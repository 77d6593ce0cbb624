"""Value types that the blocking and asyncio APIs share."""

import enum
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""


class State(str, enum.Enum):  # noqa: UP042 - `StrEnum` would change the result of `str`.
    """The state of a lock from the holder's point of view."""

    HELD = "held"
    SUSPENDED = "suspended"
    """The lock is still held, but a renewal is overdue. Avoid starting new work."""
    LOST = "lost"
    RELEASED = "released"


class Event(str, enum.Enum):  # noqa: UP042 - `StrEnum` would change the result of `str`.
    """A notification about a held lock."""

    SUSPENDED = "suspended"
    """A renewal is overdue. The lock will be lost unless a server responds soon."""
    RESUMED = "resumed"
    """A server has confirmed the session again."""
    REVOKED = "revoked"
    """An operator revoked the lock. Finish the work and release the lock."""
    LOST = "lost"
    """Another client may hold the lock. This is the last event."""


@dataclass(frozen=True)
class Holder:
    """The oldest holder of a lock."""

    token: int
    session_id: str
    host: str
    pid: int
    user: str
    purpose: str


@dataclass(frozen=True)
class QueuePosition:
    """The argument of an `on_wait` callback. The first position is 1."""

    name: str
    position: int
    holder: Holder | None


@dataclass(frozen=True)
class Stats:
    """Statistics of a client in the current process."""

    held: int
    waiting: int
    granted: int
    sessions_lost: int
    connections: int
    unavailable: bool
    """Whether no server has been available for at least 1 s."""


@dataclass(frozen=True)
class Done:
    """A completed run of a run-once job.

    A resolver returns `Done(result)` to report that the interrupted run did complete.
    """

    result: Any
    token: int | None = None
    """The fencing token of the attempt that stored the result."""
    host: str | None = None
    finished_at: datetime | None = None


class Again(enum.Enum):
    """The type of `AGAIN`."""

    AGAIN = enum.auto()


AGAIN: Final = Again.AGAIN
"""A resolver returns this to report that the interrupted attempts had no effect."""

Resolution = Done | Again
"""The return type of a resolver."""
