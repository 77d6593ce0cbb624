"""The Python client for Lockkeeper, a distributed lock service.

    with lockkeeper.connect(url) as client:
        with client.lock("deploy/prod", timeout=30) as lock:
            deploy(lock.token)
        receipt = client.once(f"charge/{order.id}", input=payload).run(charge)

`lockkeeper.aio` has the same API for asyncio.
"""

from . import _native, aio
from ._client import Client, connect
from ._decorators import current_attempt, current_lock, locked, once
from ._default import configure_default_client, default_client
from ._errors import (
    Cancelled,
    ClientClosed,
    ConfigError,
    HoldLimitExceeded,
    InputMismatch,
    InvalidArgument,
    LockBusy,
    LockkeeperError,
    LockLost,
    LockTimeout,
    NoQuorum,
    NoResult,
    NotAcquired,
    Paused,
    PermissionDenied,
    ProtocolError,
    Refused,
    RunInterrupted,
    Unavailable,
    UnknownOutcome,
    Unreachable,
    Unsupported,
)
from ._lock import Leader, Lease, Lock, LockRequest
from ._lock_all import LockAllRequest
from ._once import Attempt, Interrupted, OnceRequest
from ._open_transactions import TransactionWarning
from ._types import AGAIN, Done, Duration, Event, Holder, QueuePosition, Resolution, State, Stats
from ._wait import Cancellation

__version__ = _native.VERSION

__all__ = [
    "AGAIN",
    "Attempt",
    "Cancellation",
    "Cancelled",
    "Client",
    "ClientClosed",
    "ConfigError",
    "Done",
    "Duration",
    "Event",
    "HoldLimitExceeded",
    "Holder",
    "InputMismatch",
    "Interrupted",
    "InvalidArgument",
    "Leader",
    "Lease",
    "Lock",
    "LockAllRequest",
    "LockBusy",
    "LockLost",
    "LockRequest",
    "LockTimeout",
    "LockkeeperError",
    "NoQuorum",
    "NoResult",
    "NotAcquired",
    "OnceRequest",
    "Paused",
    "PermissionDenied",
    "ProtocolError",
    "QueuePosition",
    "Refused",
    "Resolution",
    "RunInterrupted",
    "State",
    "Stats",
    "TransactionWarning",
    "Unavailable",
    "UnknownOutcome",
    "Unreachable",
    "Unsupported",
    "aio",
    "configure_default_client",
    "connect",
    "current_attempt",
    "current_lock",
    "default_client",
    "locked",
    "once",
]

# Tracebacks and pickles use the public names.
for _class in [globals()[name] for name in __all__]:
    if isinstance(_class, type) and issubclass(_class, Exception):
        _class.__module__ = __name__
