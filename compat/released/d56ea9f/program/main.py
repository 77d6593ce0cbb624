"""Uses this release's Python API. It must type-check and pass unchanged with every later version.

Usage: LOCKKEEPER_URL=URL main.py LOCKKEEPER_BINARY
"""

from __future__ import annotations

import asyncio
import os
import pickle
import queue
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import TypeVar

import lockkeeper as lk
from lockkeeper import aio

E = TypeVar("E", bound=BaseException)
TIMEOUT: lk.Duration = timedelta(seconds=60)


@dataclass
class Receipt:
    cents: int


def raises(expected: type[E], call: Callable[[], object]) -> E:
    try:
        call()
    except expected as error:
        return error
    raise AssertionError(f"expected {expected.__name__}")


def decline(_: object) -> None:
    raise LookupError("declined")


def revoke(lease: lk.Lease | aio.Lease, *options: str) -> None:
    command = [sys.argv[1], "unlock", lease.name, "--yes", "--if-token", str(lease.token)]
    subprocess.run([*command, *options], check=True, stdout=subprocess.DEVNULL, timeout=60)


def locks(client: lk.Client, rival: lk.Client) -> None:
    request: lk.LockRequest = client.lock("lock", timeout=TIMEOUT, purpose="deploy")
    with request as lock:
        lock.check()
        lock.confirm()
        assert (lock.name, lock.state, lock.held) == ("lock", lk.State.HELD, True)
        assert (lock.session_id, lock.revoked) == (client.session_id, False)
        assert lock.remaining > 0
        assert not lock.wait_lost(0)
        assert not lock.wait_revoked(timeout=0)
        stats: lk.Stats = client.stats()
        assert (stats.held, stats.waiting, stats.granted, stats.sessions_lost) == (1, 0, 1, 0)
        with lock.reenter() as inner:
            assert inner.token == lock.token
        contend(rival, lock)
    assert lock.state is lk.State.RELEASED

    # Each acquisition of one request returns a separate lock.
    shared = client.lock("lock", shared=True)
    readers: list[lk.Lock] = [shared.acquire(), shared.acquire()]
    for reader in readers:
        assert reader.token > lock.token
        assert rival.lock("lock").try_acquire() is None
        reader.release()
    with client.semaphore("permits", 3, take=2), rival.semaphore("permits", permits=3):
        assert rival.semaphore("permits", 3).try_acquire() is None


def contend(rival: lk.Client, lock: lk.Lock) -> None:
    busy = raises(lk.LockBusy, rival.lock(lock.name, timeout=0).acquire)
    assert (busy.code, busy.retryable, busy.outcome_unknown) == ("LK-BUSY", True, False)
    holder: lk.Holder = pickle.loads(pickle.dumps(busy)).holder
    assert (holder.token, holder.pid, holder.purpose) == (lock.token, os.getpid(), "deploy")

    cancel = lk.Cancellation()

    def give_up(queued: lk.QueuePosition) -> None:
        assert (queued.name, queued.position, queued.holder) == (lock.name, 1, holder)
        cancel.cancel()

    raises(lk.Cancelled, rival.lock(lock.name, on_wait=give_up, cancel=cancel).acquire)
    assert (cancel.cancelled, cancel.wait(0)) == (True, True)


def loss(client: lk.Client) -> None:
    def hold() -> None:
        with client.lock("lost") as lock:
            heard: queue.Queue[lk.Event] = queue.Queue()
            lock.add_listener(heard.put)
            events = lock.events()
            revoke(lock, "--now")
            assert lock.wait_lost(TIMEOUT)
            assert lk.Event.LOST in events
            assert lk.Event.LOST in iter(lambda: heard.get(timeout=60), None)

    assert raises(lk.LockLost, hold).reason == "forced"


def election(client: lk.Client) -> None:
    stop = lk.Cancellation()
    terms: list[int] = []

    def lead(leader: lk.Leader) -> None:
        assert leader.active
        terms.append(leader.token)
        if len(terms) == 1:
            revoke(leader, "--now")
        else:
            stop.cancel()
        assert not leader.sleep(TIMEOUT)

    client.lock("leader").keep_running(lead, stop=stop)
    assert len(terms) == 2
    assert client.lock("leader").keep_running(lambda _: 7) == 7


def completed_jobs(client: lk.Client) -> None:
    job: lk.OnceRequest = client.once("job", input={"id": 1}, keep=3600, timeout=60, purpose="pay")
    assert job.run(lambda _: Receipt(5)) == job.run(decline) == {"cents": 5}
    assert client.once("job", force=True).run(lambda _: (1, 2)) == [1, 2]
    done = job.begin()
    assert isinstance(done, lk.Done)
    assert done.result == {"cents": 5}
    assert None not in (done.token, done.host, done.finished_at)
    raises(lk.InputMismatch, client.once("job", input={"id": 2}).begin)
    raises(lk.NoResult, lambda: client.once("large").run(lambda _: "x" * 40_000))

    hourly = client.once("hourly", every=timedelta(hours=1))
    assert hourly.run(lambda attempt: attempt.done(1)) == hourly.run(decline) == 1
    hour = (datetime.now(timezone.utc) - timedelta(hours=3)).hour
    daily = client.once("daily", schedule=f"0 {hour} * * *", tz="UTC", change_schedule=True)
    assert daily.run(lambda run: run.scheduled_at and run.scheduled_at.hour) == hour
    assert daily.run(decline) == hour


def interrupted_jobs(client: lk.Client) -> None:
    job = client.once("interrupted")
    attempt = job.begin()
    assert isinstance(attempt, lk.Attempt)
    with attempt:
        attempt.undone()
    raises(LookupError, lambda: job.run(decline))
    error = raises(lk.RunInterrupted, lambda: job.run(decline))
    run = job.begin()
    assert isinstance(run, lk.Interrupted)
    assert (run.key, run.attempts, run.since) == ("interrupted", error.attempts, error.since)
    with run, run.again() as retry:
        assert retry.token > max(error.attempts)
        retry.failed("declined")
    raises(LookupError, lambda: job.run(decline, resolve=lambda _: lk.AGAIN))
    repeated = client.once("interrupted", repeat_interrupted=True).begin()
    assert isinstance(repeated, lk.Attempt)
    assert len(repeated.interrupted) == 1
    repeated.failed()
    assert job.run(decline, resolve=lambda _: lk.Done(9)) == job.run(decline) == 9


def errors() -> None:
    raises(lk.ConfigError, lambda: lk.connect("invalid://"))
    subclasses: dict[type[Exception], list[type[lk.LockkeeperError]]] = {
        lk.NotAcquired: [lk.LockBusy, lk.LockTimeout],
        lk.Unavailable: [lk.Unreachable, lk.NoQuorum],
        lk.Refused: [lk.InvalidArgument, lk.PermissionDenied, lk.Unsupported, lk.InputMismatch],
        lk.LockkeeperError: [lk.UnknownOutcome, lk.ProtocolError],
        ValueError: [lk.InvalidArgument],
    }
    for base, classes in subclasses.items():
        assert all(issubclass(each, base) for each in classes)


async def async_locks(client: aio.Client) -> None:
    request: aio.LockRequest = client.lock("aio/lock", timeout=TIMEOUT, purpose="deploy")
    queued = asyncio.Event()
    async with request as lock, lock.reenter(), client.semaphore("aio/permits", 2, take=2):
        await lock.confirm()
        assert await client.lock("aio/lock", shared=True).try_acquire() is None
        waiting = client.lock("aio/lock", on_wait=lambda _: queued.set())
        waiter = asyncio.create_task(waiting.acquire())
        await queued.wait()
    # A lock outlives the task that acquired it.
    successor: aio.Lock = await waiter
    await successor.confirm()
    await successor.release()
    await successor.wait_lost()

    try:
        async with request as lock:
            revoke(lock, "--now")
            await asyncio.Event().wait()
    except lk.LockLost:
        assert not lock.held

    async def lead(lease: aio.Lease) -> int:
        return lease.token

    assert await request.keep_running(lead) > lock.token


async def async_jobs(client: aio.Client) -> None:
    async def work(attempt: aio.Attempt) -> int:
        await attempt.confirm()
        return 1

    async def resolve(_: aio.Interrupted) -> lk.Resolution:
        return lk.AGAIN

    job: aio.OnceRequest = client.once("aio/job", input=[1, "a"])
    attempt = await job.begin()
    assert isinstance(attempt, aio.Attempt)
    async with attempt:
        await attempt.failed("declined")
    assert await job.run(work, resolve=resolve) == await job.run(decline) == 1


async def async_main() -> None:
    async with aio.connect(ttl=TIMEOUT, connect_timeout=TIMEOUT) as client:
        await async_locks(client)
    client = await aio.connect(ttl=TIMEOUT, connect_timeout=TIMEOUT)
    await async_jobs(client)
    assert await client.close(drain=TIMEOUT)


def main() -> None:
    rival = lk.Client(os.environ["LOCKKEEPER_URL"], ttl=60, connect_timeout=60)
    with lk.connect(ttl=TIMEOUT, connect_timeout=60, labels={"version": lk.__version__}) as client:
        locks(client, rival)
        loss(client)
        election(client)
        completed_jobs(client)
        interrupted_jobs(client)
        own = client.lock("closed").acquire()
    # Closing the client releases the caller's own locks.
    assert not own.held
    rival.lock("closed", timeout=0).acquire().release()
    raises(lk.ClientClosed, client.lock("closed").acquire)
    assert rival.close(drain=TIMEOUT)
    errors()
    asyncio.run(async_main())
    print("released program: ok")


if __name__ == "__main__":
    main()
