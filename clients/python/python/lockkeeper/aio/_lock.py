"""Locks and leader election for asyncio."""

import asyncio
import inspect
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Literal, overload

from .. import _native
from .._base import (
    RETRY_DELAY,
    Acquisitions,
    BaseClient,
    BaseLease,
    BaseLock,
    is_temporary,
    log_rejoin,
)
from .._blocks import Block, BlockExit, Blocks
from .._errors import LockBusy, LockkeeperError, LockLost
from .._internals import current_gather, has_failed
from .._log import logger
from .._options import acquire_options, check_callback, check_finished
from .._self_wait import guarded
from .._types import Event, QueuePosition
from .._users import User, current_user
from ._family import install
from ._supervisor import Supervisor
from ._wait import Opening, resolved, wait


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
        self._reported.add(await wait(self._hold.next_event(None, True)))

    def events(self) -> AsyncIterator[Event]:
        """Yields the lock's events until it is lost or released."""
        return _events(self._hold, self._reported)

    def add_listener(self, callback: Callable[[Event], object]) -> asyncio.Task[None]:
        """Calls `callback` with each event, in a new task. Exceptions are logged."""
        check_callback("callback", callback, allow_async=True)
        return asyncio.create_task(_notify(self.name, self.events(), callback))


async def _events(hold: _native.Hold, reported: set[str | None]) -> AsyncIterator[Event]:
    suspended = revoked = False
    while (event := await wait(hold.next_event(suspended, not revoked))) != "released":
        reported.add(event)
        yield Event(event)
        if event == "lost":
            return
        if event == "revoked":
            revoked = True
        else:
            suspended = not suspended


async def _notify(
    name: str, events: AsyncIterator[Event], callback: Callable[[Event], object]
) -> None:
    async for event in events:
        try:
            await resolved(callback(event))
        except Exception:
            logger.exception("a listener of %s failed", name)


class Lock(Lease, BaseLock):
    """A held lock. If it is lost, its `async with` block is cancelled and raises `LockLost`."""

    _watcher: Supervisor | None = None
    _is_leader = False

    async def release(self) -> None:
        """Releases the lock and waits for the confirmation. A second call does nothing.

        Raises `LockLost` if the lock was lost, and `UnknownOutcome` if no server responded.
        """
        if self._hold.state != "released":
            await wait(self._hold.release())

    def reenter(self) -> Opening[Lock]:
        """Returns another `Lock` with the same fencing token. Both must be released."""
        return Opening(self._reenter)

    async def _reenter(self) -> Lock:
        lock = Lock(await wait(self._hold.reenter()))
        lock._is_unscoped, lock._use.options = True, self._use.options
        return lock

    async def __aenter__(self) -> Lock:
        if self._watcher is not None:
            raise RuntimeError(f"{self.name} is already used in a block; use reenter()")
        self._check_entry()
        self._use.enter()
        self._watcher = Supervisor(self._use, is_leader=self._is_leader)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        watcher, self._watcher = self._watcher, None
        is_interrupted = watcher is not None and watcher.stop(error)
        if watcher is not None and (cancellation := await watcher.join()) is not None:
            await self._leave(cancellation, is_interrupted=False)
            raise cancellation
        await self._leave(error, is_interrupted=is_interrupted)

    async def _leave(self, error: BaseException | None, *, is_interrupted: bool) -> None:
        if is_interrupted:
            self._hold.abandon()
            await wait(self._hold.flush())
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
        if self._hold.closing:
            return _SteppedDown("the client was closed", reason="closed")
        return _SteppedDown(f"an operator revoked {self.name}", code="LK-REVOKED", reason="revoked")


class _SteppedDown(LockLost):
    """Ends the block of `keep_running` after a revocation or `close`."""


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
        self._acquisitions: Acquisitions[Lock] = Acquisitions()

    # These methods identify their task when they are called, because `wait_for` and `shield` can
    # run the coroutine in another task.

    @overload
    def acquire(self, blocking: Literal[True] = True) -> Coroutine[Any, Any, Lock]: ...

    @overload
    def acquire(self, blocking: bool) -> Coroutine[Any, Any, Lock | None]: ...

    @inspect.markcoroutinefunction
    def acquire(self, blocking: bool = True) -> Coroutine[Any, Any, Lock | None]:
        """Waits for the lock. It stays held until `release` is called here or on the result.

        With `blocking=False`, the call is the same as `try_acquire`.
        """
        return self._acquire_unscoped(blocking, current_user())

    @inspect.markcoroutinefunction
    def try_acquire(self) -> Coroutine[Any, Any, Lock | None]:
        """Acquires the lock without queueing. Returns None if the lock is busy."""
        return self._acquire_unscoped(False, current_user())

    @inspect.markcoroutinefunction
    def release(self) -> Coroutine[Any, Any, None]:
        """Releases the current task's latest `acquire` or `try_acquire`, like `Lock.release`.

        Raises `RuntimeError` if there is none.
        """
        return self._release(current_user())

    async def keep_running[T](self, work: Callable[[Lease], Awaitable[T]]) -> T:
        """Runs `work` whenever this process holds the lock. This implements leader election.

        If the lock is lost or revoked, the work is cancelled and the request rejoins the queue.
        Returns the result of the work. To stop earlier, cancel the task.
        """
        check_callback("work", work, allow_async=True)
        while True:
            # A separate task keeps the caller's cancellation distinct from that after a loss. A
            # cancelled `gather` waits for the task, and then raises even if the task has returned.
            (finished,) = await asyncio.gather(self._lead(work))
            if finished:
                return finished[0]

    async def __aenter__(self) -> Lock:
        block = self._blocks.claim(self, sys._getframe().f_back)
        lock = await (await self._acquire(self._options, current_user())).__aenter__()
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

    async def _acquire(self, options: dict[str, Any], user: User) -> Lock:
        install()
        client = self._client._start()
        session = client.session_id
        on_wait = guarded(client, options, self._on_wait)
        call = client.acquire(options, on_wait is not None)
        try:
            lock = Lock(await wait(call, on_wait))
            lock._use.options = options
            self._client._check_outer_locks(session, lock._hold, user)
            return lock
        except BaseException as error:
            if (cleanup := self._client._withdraw(call, error)) is not None:
                await wait(cleanup)
            raise

    async def _acquire_unscoped(self, blocking: bool, user: User) -> Lock | None:
        try:
            lock = await self._acquire(acquire_options(self._options, blocking), user)
        except LockBusy:
            if blocking:
                raise
            return None
        self._acquisitions.push(user, lock)
        if user is not current_user() and (gather := current_gather()) is not None:
            # If another child fails, the caller never learns that it has the lock.
            hold = lock._hold
            gather.add_done_callback(lambda done: hold.abandon() if has_failed(done) else None)
        return lock

    async def _release(self, user: User) -> None:
        await self._acquisitions.pop(user, self._options["name"]).release()

    async def _lead[T](self, work: Callable[[Lease], Awaitable[T]]) -> tuple[T] | None:
        """Runs the work once. Returns None if the lock was lost or revoked."""
        lock = await self._campaign()
        lock._is_leader = True
        try:
            async with lock:
                result = check_finished("work", await work(Lease(lock._hold)))
                if not lock.revoked and not lock._hold.closing:
                    return (result,)
        except Exception as error:
            # After a loss, any error is expected, such as a write that a fence has rejected.
            if lock._hold.state != "lost" and not isinstance(error, _SteppedDown):
                raise
            if not (lock._hold.closing and isinstance(error, LockLost)):
                log_rejoin(lock.name, error)
        return None

    async def _campaign(self) -> Lock:
        """Waits for the lock, and retries after temporary errors."""
        while True:
            try:
                return await self._acquire(self._options, current_user())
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
