"""The asyncio API. Errors and value types are in the `lockkeeper` package.

async with lockkeeper.aio.connect(url) as client:
    async with client.lock("deploy/prod", timeout=30) as lock:
        await deploy(lock.token)
"""

from ._client import Client, connect
from ._lock import Lease, Lock, LockRequest
from ._lock_all import LockAllRequest
from ._once import Attempt, Interrupted, OnceRequest

__all__ = [
    "Attempt",
    "Client",
    "Interrupted",
    "Lease",
    "Lock",
    "LockAllRequest",
    "LockRequest",
    "OnceRequest",
    "connect",
]
