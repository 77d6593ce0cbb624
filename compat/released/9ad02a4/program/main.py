"""Uses the Python API that this release added to d56ea9f.

It must type-check and pass unchanged with every later version.

Usage: LOCKKEEPER_URL=URL main.py LOCKKEEPER_BINARY
"""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import dataclass
from datetime import datetime, timezone
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import lockkeeper as lk
from lockkeeper import aio
from lockkeeper.testing import Server

TIMEOUT = 60


@dataclass
class Receipt:
    id: UUID
    amount: Decimal
    paid: datetime


RECEIPT = Receipt(UUID(int=7), Decimal("19.99"), datetime(2027, 1, 1, tzinfo=timezone.utc))
charged: list[str] = []


@lk.locked("account/{account}", timeout=TIMEOUT, max_hold=TIMEOUT, purpose="audit")
def audit(account: int) -> str:
    return lk.current_lock().name


@lk.once("charge/{order}", input=lambda order: order, result_type=Receipt, keep=3600)
def charge(order: int) -> Receipt:
    charged.append(lk.current_attempt().name)
    return RECEIPT


@lk.locked(lambda account: f"async/{account}", shared=True)
async def audit_async(account: int) -> str:
    return lk.current_lock().name


def locks(client: lk.Client) -> None:
    both: lk.LockAllRequest = client.lock_all(["a", "b"], timeout=TIMEOUT, purpose="transfer")
    with both as held:
        assert sorted(held) == [held["a"].name, held["b"].name] == ["a", "b"]
        with lk.default_client().lock_any(["a", "c"], timeout=TIMEOUT) as free:
            assert free.name == "c"

    request = client.semaphore("pool", 1, max_hold=TIMEOUT)
    permit = request.acquire()
    request.release()
    assert not permit.held

    try:
        with client.lock("slow", max_hold=0.05) as lock:
            assert lock.wait_lost(TIMEOUT)
            lock.check()
    except lk.HoldLimitExceeded as error:
        lost: lk.LockLost = error
        assert (lost.code, lost.reason) == ("LK-MAX-HOLD", "max-hold")
    else:
        raise AssertionError("expected HoldLimitExceeded")


def jobs(client: lk.Client) -> None:
    assert audit(7) == "account/7"
    assert charge(42) == charge(42) == RECEIPT
    assert charged == ["charge/42"]
    job = client.once("yearly", schedule="@yearly", tz=ZoneInfo("UTC"), max_hold=TIMEOUT)
    amount: Decimal = job.run(lambda _: RECEIPT.amount, result_type=Decimal)
    assert amount == RECEIPT.amount


async def async_main() -> None:
    assert await audit_async(7) == "async/7"
    async with aio.connect(ttl=TIMEOUT, connect_timeout=TIMEOUT) as client:
        both: aio.LockAllRequest = client.lock_all(["a", "b"], max_hold=TIMEOUT)
        async with both as held:
            assert sorted(held) == ["a", "b"]
        async with client.lock_any(["d", "e"], timeout=TIMEOUT) as free:
            assert free.name in ("d", "e")


def test_server() -> None:
    os.environ["LOCKKEEPER_BIN"] = sys.argv[1]
    with Server() as server, lk.connect(server.url, ttl=TIMEOUT, connect_timeout=TIMEOUT) as client:
        lock = client.lock("deploy").acquire()
        assert "deploy" in server.run("who", "deploy")
        server.lose_lock("deploy")
        assert lock.wait_lost(TIMEOUT)


def main() -> None:
    with lk.connect(ttl=TIMEOUT, connect_timeout=TIMEOUT) as client:
        locks(client)
        jobs(client)
    asyncio.run(async_main())
    assert lk.default_client().close()
    test_server()
    print("released program: ok")


if __name__ == "__main__":
    main()
