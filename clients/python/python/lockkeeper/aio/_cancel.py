"""Stops the work of a task that has lost its lock.

`Task.cancel` is only a request. Application code can absorb it, and so can `asyncio.wait_for`
before Python 3.12. The cancellation is therefore repeated until the work has stopped.
"""

from __future__ import annotations

import asyncio
import math
import sys
import weakref
from typing import Any

from .._base import can_wait
from .._futures import is_any_running, job_of
from .._native import Hold
from .._wait import result_of
from ._children import Children, awaited_by
from ._wait import dispatcher_of, keys

# The seconds for cleanup after the first cancellation. At the default TTL, the client reports a
# loss about twice as long before the lock can pass on.
_GRACE = 0.1
_REPEAT_INTERVAL = 0.02
# A leader that steps down can clean up until its lease has this many seconds left.
_LEASE_RESERVE = 0.5
# The seconds for which a lost block waits for its children. After `close` has reported a loss, the
# session still holds the lock.
_WAIT_AFTER_LOSS = 1.0
# The seconds for cleanup after a hold limit, which does not end the lease.
_LIMIT_GRACE = 5.0
_MESSAGE = "the work must stop, because its lock is ending"

# The number of blocks in each task that are being cancelled, so that an inner block does not absorb
# the cancellation of an outer one.
_cancelled_blocks: weakref.WeakKeyDictionary[asyncio.Task[Any], int] = weakref.WeakKeyDictionary()


class CancelOnLoss:
    """Cancels the current task after a loss, and a leader also after a revocation or `close`."""

    def __init__(self, hold: Hold, *, is_leader: bool = False) -> None:
        self._loop, task = asyncio.get_running_loop(), asyncio.current_task()
        if task is None:
            raise RuntimeError("a lock must be used inside a task")
        self._hold, self._task, self._is_leader = hold, task, is_leader
        self._outer_blocks = _cancelled_blocks.get(task, 0)
        self._count_at_entry = self._count_at_loss = _cancelling(task)
        self._cancellations = 0
        self._is_stopped = False
        self._children = Children(task)
        # The thread pool jobs that a hold limit has left running. They cannot be cancelled.
        self._jobs: list[asyncio.Future[Any]] = []
        # The futures that a hold limit has cancelled. AnyIO threads may still work for them.
        self._abandoned: set[asyncio.Future[Any]] = set()
        self._cleanup_until = math.inf
        self._call = hold.term_ended() if is_leader else hold.next_event(None, False)
        self._dispatcher, self._key = dispatcher_of(self._loop), next(keys)
        # The task is cancelled only while it is suspended, so the error arrives inside the block.
        self._first_poll = self._loop.call_soon(self._poll)

    def stop(self, error: BaseException | None) -> bool:
        """Stops watching. Returns whether `error` is a cancellation that only this object made."""
        self._is_stopped = True
        self._children.detach()
        self._first_poll.cancel()
        self._dispatcher.callbacks.pop(self._key, None)
        self._call.abort()
        if not self._cancellations:
            return False
        _cancelled_blocks[self._task] -= 1
        if sys.version_info >= (3, 11):
            for _ in range(self._cancellations):
                self._task.uncancel()
        if not isinstance(error, asyncio.CancelledError):
            return False
        # A leader has its own task, and the task that awaits it sees any other cancellation.
        return self._is_leader or not self._has_other_cause(error)

    async def join(self, error: BaseException | None) -> asyncio.CancelledError | None:
        """Stops the children of a block that failed, and waits for them while the lock is held.

        Returns a cancellation that arrived meanwhile, which the caller must raise.
        """
        has_failed = error is not None or self._cancellations or self._hold.state == "lost"
        if not (has_failed and can_wait(error) and asyncio.current_task() is self._task):
            if not self._cancellations:
                self._children.clear()
            return None
        self._cleanup_until = self._loop.time() + self._hold.remaining - _LEASE_RESERVE
        self._cancel_strays()
        if not self._cancellations and self._children.pending():
            self._loop.call_later(_GRACE, self._repeat)
        cancellation, held_at = None, self._loop.time()
        while pending := self._pending():
            if self._hold.remaining:
                held_at = self._loop.time()
            elif self._loop.time() > held_at + _WAIT_AFTER_LOSS:
                break
            try:
                await asyncio.wait(pending, timeout=_GRACE)
            except asyncio.CancelledError as cancelled:
                cancellation, self._cleanup_until = cancelled, -math.inf
        return cancellation

    def _pending(self) -> list[asyncio.Future[Any]]:
        pending = self._children.pending() + [it for it in self._jobs if not it.done()]
        # AnyIO does not report the end of an abandoned job, so the wait for it must time out.
        return pending or ([self._loop.create_future()] if is_any_running(self._abandoned) else [])

    def _has_other_cause(self, error: BaseException) -> bool:
        if _cancelled_blocks[self._task] > self._outer_blocks:
            return True
        # Before Python 3.13, a `TaskGroup` with a failed child can leave the count incremented.
        if sys.version_info < (3, 13) and _is_only_from_loss(error):
            return _cancelling(self._task) > self._count_at_loss
        return _cancelling(self._task) > self._count_at_entry

    def _poll(self) -> None:
        if not self._call.poll(self._dispatcher.wakeup, self._key):
            self._dispatcher.callbacks[self._key] = self._poll
        elif result_of(self._call) != "released":
            if self._hold.state == "lost":
                self._cleanup_until = self._loop.time() + _LIMIT_GRACE
            if not _is_cancellation_in_transit(self._task):
                self._count_at_loss = _cancelling(self._task)
            _cancelled_blocks[self._task] = _cancelled_blocks.get(self._task, 0) + 1
            self._cancel()
            self._cancel_strays()
            self._loop.call_later(_GRACE, self._repeat)
        else:
            self._children.detach()

    def _cancel_strays(self) -> None:
        for child in self._children.take_strays():
            child.cancel(_MESSAGE)

    def _cancel(self) -> None:
        if self._hold.remaining and self._hold.state == "lost":
            awaited = awaited_by(self._task)
            self._abandoned |= awaited
            for job in filter(None, map(job_of, awaited)):
                self._jobs.append(asyncio.gather(asyncio.wrap_future(job), return_exceptions=True))
        self._cancellations += 1
        self._task.cancel(_MESSAGE)

    def _repeat(self) -> None:
        is_in_block = self._hold.open and not self._is_stopped and not self._task.done()
        if not is_in_block:
            self._children.detach()
        # A `TaskGroup` cancels its children only once, and `gather` does not wait for all of them.
        children = self._children.pending()
        if self._hold.remaining < _LEASE_RESERVE or self._loop.time() >= self._cleanup_until:
            if is_in_block:
                self._cancel()
            for child in children:
                child.cancel(_MESSAGE)
        if is_in_block or children:
            self._loop.call_later(_REPEAT_INTERVAL, self._repeat)


def _cancelling(task: asyncio.Task[Any]) -> int:
    if sys.version_info >= (3, 11):
        return task.cancelling()
    return 0


def _is_only_from_loss(error: BaseException | None) -> bool:
    """Whether this module made every cancellation in the chain of exceptions."""
    while error is not None:
        if isinstance(error, asyncio.CancelledError) and error.args != (_MESSAGE,):
            return False
        error = error.__context__
    return True


def _is_cancellation_in_transit(task: asyncio.Task[Any]) -> bool:
    """Whether an earlier cancellation is undelivered, or is waiting for child tasks to stop."""
    children = (child for child in awaited_by(task) if isinstance(child, asyncio.Task))
    return getattr(task, "_must_cancel", False) or any(map(_cancelling, children))
