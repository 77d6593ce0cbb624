"""Makes a lock and the work of its asyncio block end together.

While the lock is held, leaving the block waits for the work that the block has started. After a
loss, that work is cancelled.
"""

import asyncio
import math
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from .._base import BaseLease
from .._internals import anyio_shield
from .._log import logger
from .._users import Use
from .._wait import result_of
from ._cancel import CLEANUP_MAX, Canceller, cancelled_at
from ._wait import dispatcher_of, keys
from ._work import Pending, Work

# All of these are seconds. The wait polls, because it also watches the lease.
_POLL_MIN, _POLL_MAX = 0.001, 0.02
_FIRST_LOG, _LOG_INTERVAL = 5.0, 60.0
_TASK_WAIT_AFTER_LOSS = CLEANUP_MAX + 1.0
_LONG_WAIT = (
    "the block of %s has waited %d s for its work (tasks: %d, threads: %d). To start work that may "
    "outlive the lock, use asyncio.create_task(asyncio.to_thread(...)), and do not await that task"
)

# The number of blocks in each task that are being cancelled, so that an inner block does not absorb
# the cancellation of an outer one.
_cancelled_blocks: weakref.WeakKeyDictionary[asyncio.Task[Any], int] = weakref.WeakKeyDictionary()


class Supervisor:
    """Cancels the current task after a loss, and a leader also after a revocation or `close`."""

    def __init__(self, use: Use, *, is_leader: bool = False) -> None:
        self._loop, task = asyncio.get_running_loop(), asyncio.current_task()
        if task is None:
            raise RuntimeError("a lock must be used inside a task")
        self._hold, self._task, self._is_leader = use.hold, task, is_leader
        self._outer_blocks = _cancelled_blocks.get(task, 0)
        self._count_at_entry = task.cancelling()
        self._is_cancelling = False
        self._work = Work(task, use)
        self._canceller = Canceller(self._work)
        self._call = use.hold.term_ended() if is_leader else use.hold.next_event(None, False)
        self._dispatcher, self._key = dispatcher_of(self._loop), next(keys)
        # The task is cancelled only while it is suspended, so the error arrives inside the block.
        self._first_poll = self._loop.call_soon(self._poll)

    def stop(self, error: BaseException | None) -> bool:
        """Stops watching. Returns whether `error` is a cancellation that only this object made."""
        self._canceller.root = None
        self._work.detach()
        self._first_poll.cancel()
        self._dispatcher.callbacks.pop(self._key, None)
        self._call.abort()
        if not self._is_cancelling:
            return False
        _cancelled_blocks[self._task] -= 1
        if not _cancelled_blocks[self._task]:
            cancelled_at.pop(self._task, None)
        for _ in range(self._canceller.root_cancellations):
            self._task.uncancel()
        if not isinstance(error, asyncio.CancelledError):
            return False
        # A leader has its own task, and the task that awaits it sees any other cancellation.
        return self._is_leader or not self._has_other_cause()

    async def join(self, *, abandons_threads: bool = True) -> asyncio.CancelledError | None:
        """Waits for the block's work. Returns a cancellation that the caller must raise."""
        cancellation, log_after = None, _FIRST_LOG
        started_at = held_at = self._loop.time()
        pending: Pending | None = None
        is_starting = False
        while self._is_current() and (self._hold.open or self._hold.state == "lost"):
            now, is_held = self._loop.time(), self._hold.remaining > 0
            held_at, waited = now if is_held else held_at, now - started_at
            # A shielded task gets one step to submit its job. Its later jobs are background work.
            is_first = pending is None
            if pending is None or pending.tasks or is_starting:
                pending = self._work.pending()
            is_starting = is_first and bool(pending.shielded)
            tasks, threads = len(pending.tasks), sum(not it.done() for it in pending.jobs)
            if is_held:
                has_outside = waited < self._hold.ttl and not all(
                    it.done() for it in pending.outside
                )
                must_wait = tasks or threads or has_outside or is_starting
            else:
                # After `close` has reported a loss, the session holds the lock until it expires.
                is_kept = self._hold.closing and now < held_at + self._hold.ttl
                is_stopping = now < held_at + _TASK_WAIT_AFTER_LOSS
                must_wait = (tasks and is_stopping) or (
                    threads and (is_kept or not abandons_threads)
                )
            if not must_wait:
                break
            if (not is_held or waited >= self._hold.ttl) and not self._canceller.is_running:
                self._canceller.run()
            if waited >= log_after:
                log_after += _LOG_INTERVAL
                logger.warning(_LONG_WAIT, self._hold.name, waited, tasks, threads)
            try:
                with anyio_shield():
                    await asyncio.sleep(min(_POLL_MIN + waited / 4, _POLL_MAX))
            except asyncio.CancelledError as cancelled:
                cancellation = cancelled
        return cancellation

    def _is_current(self) -> bool:
        try:
            return asyncio.current_task() is self._task
        except RuntimeError:
            # The garbage collector is closing a coroutine of a closed event loop.
            return False

    def _has_other_cause(self) -> bool:
        if _cancelled_blocks[self._task] > self._outer_blocks:
            return True
        return self._task.cancelling() > self._count_at_entry

    def _poll(self) -> None:
        if not self._call.poll(self._dispatcher.wakeup, self._key):
            self._dispatcher.callbacks[self._key] = self._poll
        elif result_of(self._call) == "released":
            self._work.detach()
        else:
            if self._hold.state != "lost":
                # A leader that steps down can clean up until its lease ends.
                self._canceller.delay_while_held = math.inf
            self._work.find_group_members()
            _cancelled_blocks[self._task] = _cancelled_blocks.get(self._task, 0) + 1
            self._is_cancelling, self._canceller.root = True, self._task
            self._canceller.run()


@asynccontextmanager
async def supervised(use: Use) -> AsyncIterator[None]:
    """A block on a hold that the caller releases later.

    It waits for threads even after a loss, because they may use the caller's transaction.
    """
    supervisor, error = Supervisor(use), None
    try:
        yield
    except BaseException as raised:
        error = raised
        raise
    finally:
        is_interrupted, error = supervisor.stop(error), None
        if (cancellation := await supervisor.join(abandons_threads=False)) is not None:
            raise cancellation
        if is_interrupted:
            BaseLease(use.hold).check()
