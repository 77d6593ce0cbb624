"""Locks and leader election for asyncio."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable
from typing import TYPE_CHECKING, Any, Callable, TypeVar

from .. import _native
from .._base import RETRY_DELAY, BaseClient, BaseLease, BaseLock, is_temporary, log_rejoin
from .._blocks import Block, BlockExit, Blocks
from .._errors import LockBusy, LockkeeperError, LockLost
from .._log import logger
from .._options import check_callback, check_finished
from .._types import Event, QueuePosition
from ._wait import CancelOnLoss, Opening, preserving_cancellation, resolved, wait

T = TypeVar("T")


class Lease(BaseLease):
    """The read-only view of a held lock. It can be used from any task or event loop."""

    async def confirm(self) -> None:
        """Verifies with the cluster that the lock is still held, or raises `LockLost`."""
        await wait(self._hold.confirm())

    async def wait_lost(self) -> None:
        """Waits until the lock is lost or released."""
        await wait(self._hold.next_event(None, False))

    async def wait_revoked(self) -> None:
        """Waits until the lock is revoked, lost or released."""
        await wait(self._hold.next_event(None, True))

    def events(self) -> AsyncIterator[Event]:
        """Yields the lock's events until it is lost or released."""
        return _events(self._hold)

    def add_listener(self, callback: Callable[[Event], object]) -> asyncio.Task[None]:
        """Calls `callback` with each event, in a new task. Exceptions are logged."""
        check_callback("callback", callback, allow_async=True)
        return asyncio.create_task(_notify(self._hold, callback))


async def _events(hold: _native.Hold) -> AsyncIterator[Event]:
    suspended = revoked = False
    while (event := await wait(hold.next_event(suspended, not revoked))) != "released":
        yield Event(event)
        if event == "lost":
            return
        if event == "revoked":
            revoked = True
        else:
            suspended = not suspended


async def _notify(hold: _native.Hold, callback: Callable[[Event], object]) -> None:
    async for event in _events(hold):
        try:
            await resolved(callback(event))
        except Exception:
            logger.exception("a listener of %s failed", hold.name)


class Lock(Lease, BaseLock):
    """A held lock. If it is lost, its `async with` block is cancelled and raises `LockLost`."""

    _watcher: CancelOnLoss | None = None
    _cancel_on_revocation = False

    async def release(self) -> None:
        """Releases the lock and waits for the confirmation. A second call does nothing.

        Raises `LockLost` if the lock was lost, and `UnknownOutcome` if no server responded.
        """
        if self._hold.state != "released":
            await wait(self._hold.release())

    def reenter(self) -> Opening[Lock]:
        """Returns another `Lock` with the same fencing token. Both must be released."""
        return Opening(lambda: _lock_from(self._hold.reenter()))

    async def __aenter__(self) -> Lock:
        if self._watcher is not None:
            raise RuntimeError(f"{self.name} is already used in a block; use reenter()")
        self._check_entry()
        self._watcher = CancelOnLoss(self._hold, revocation=self._cancel_on_revocation)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        watcher, self._watcher = self._watcher, None
        if watcher is not None and watcher.stop(error):
            self._hold.abandon()
            raise self._interruption() from error
        if (call := self._start_exit(error)) is not None:
            try:
                await wait(call)
            except LockkeeperError as failure:
                self._handle_exit_failure(failure, error)

    def _interruption(self) -> LockLost:
        """Returns the error for a block that a loss or a revocation has cancelled."""
        try:
            self.check()
        except LockLost as loss:
            if loss.reason != "released":
                return loss
        return _Revoked(f"an operator revoked {self.name}", code="LK-REVOKED", reason="revoked")


class _Revoked(LockLost):
    """Ends the block of `keep_running` after a revocation."""


async def _lock_from(
    call: _native.Call, on_wait: Callable[[QueuePosition], object] | None = None
) -> Lock:
    return Lock(await wait(call, on_wait))


class LockRequest:
    """A request for a lock. It can be used repeatedly, and by several tasks at once."""

    def __init__(
        self,
        client: BaseClient,
        options: dict[str, Any],
        on_wait: Callable[[QueuePosition], object] | None,
    ) -> None:
        if on_wait is not None:
            check_callback("on_wait", on_wait, allow_async=True)
        self._client = client
        self._options = options
        self._on_wait = on_wait
        self._blocks: Blocks[Lock] = Blocks()

    async def acquire(self) -> Lock:
        """Waits for the lock. Keep the result, because garbage collection releases the lock."""
        return await self._acquire(self._options)

    async def try_acquire(self) -> Lock | None:
        """Acquires the lock without queueing. Returns None if the lock is busy."""
        try:
            return await self._acquire({**self._options, "timeout": 0})
        except LockBusy:
            return None

    async def keep_running(self, work: Callable[[Lease], Awaitable[T]]) -> T:
        """Runs `work` whenever this process holds the lock. This implements leader election.

        If the lock is lost or revoked, the work is cancelled and the request rejoins the queue.
        Returns the result of the work. To stop earlier, cancel the task.
        """
        check_callback("work", work, allow_async=True)
        while True:
            if finished := await preserving_cancellation(self._lead(work)):
                return finished[0]

    async def __aenter__(self) -> Lock:
        block = self._blocks.claim(self, sys._getframe().f_back)
        lock = await (await self.acquire()).__aenter__()
        self._blocks.push(block, id(asyncio.current_task()), lock)
        return lock

    async def _exit(
        self,
        kind: object,
        error: BaseException | None,
        traceback: object,
        block: Block[Lock] | None = None,
    ) -> None:
        await self._blocks.pop(block, _current_task_id()).__aexit__(kind, error, traceback)

    if TYPE_CHECKING:
        __aexit__ = _exit
    else:
        # `async with` drops the method before it awaits the result.
        __aexit__ = BlockExit(_exit, release_on_drop=False)

    def __repr__(self) -> str:
        return f"<LockRequest {self._options['name']!r}>"

    def _acquire(self, options: dict[str, Any]) -> Awaitable[Lock]:
        call = self._client._start().acquire(options, self._on_wait is not None)
        return _lock_from(call, self._on_wait)

    async def _lead(self, work: Callable[[Lease], Awaitable[T]]) -> tuple[T] | None:
        """Runs the work once. Returns None if the lock was lost or revoked."""
        lock = await self._campaign()
        lock._cancel_on_revocation = True
        try:
            async with lock:
                result = check_finished("work", await work(Lease(lock._hold)))
                if not lock.revoked:
                    return (result,)
        except Exception as error:
            # After a loss, any error is expected, such as a write that a fence has rejected.
            if lock._hold.state != "lost" and not isinstance(error, _Revoked):
                raise
            log_rejoin(lock.name, error)
        return None

    async def _campaign(self) -> Lock:
        """Waits for the lock, and retries after temporary errors."""
        while True:
            try:
                return await self.acquire()
            except LockkeeperError as error:
                if not is_temporary(error):
                    raise
                logger.warning("cannot acquire %s; retrying: %s", self._options["name"], error)
            await asyncio.sleep(RETRY_DELAY)


def _current_task_id() -> int | None:
    try:
        return id(asyncio.current_task())
    except RuntimeError:
        # The garbage collector is closing a coroutine of a closed event loop.
        return None
