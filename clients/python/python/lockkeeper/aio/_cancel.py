"""Cancels the tasks of a block until they have stopped.

`Task.cancel` is only a request, which application code can absorb. The cancellation is therefore
repeated, except during the cleanup that it started. While the lock is held, siblings whose
cancellation would harm other work keep running.
"""

import asyncio
import math
import weakref
from typing import Any

from .._internals import is_cleaning_up
from .._users import runs_job
from ._work import Work, tasks_below

_MESSAGE = "the work must stop, because its lock is ending"
# The seconds for which a task can handle its cancellation.
CLEANUP_MAX = 5.0
# The seconds before the first repetition. At the default TTL, the client reports a loss about twice
# as long before the lock can pass on.
_GRACE = 0.1
_REPEAT_INTERVAL = 0.02
# A lease with fewer seconds left counts as lost.
_LEASE_RESERVE = 0.5

# When each task was first cancelled. Nested blocks share it, so that one does not interrupt the
# cleanup that another has started.
cancelled_at: weakref.WeakKeyDictionary[asyncio.Future[Any], float] = weakref.WeakKeyDictionary()


class Canceller:
    def __init__(self, work: Work) -> None:
        self._work, self._hold, self._loop = work, work.use.hold, asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._spared_until: weakref.WeakKeyDictionary[asyncio.Future[Any], float]
        self._spared_until = weakref.WeakKeyDictionary()
        # The block's own task, for as long as it must be cancelled too.
        self.root: asyncio.Future[Any] | None = None
        self.root_cancellations = 0
        # The seconds for which a cancellation is not repeated while the lock is held.
        self.delay_while_held = CLEANUP_MAX

    @property
    def is_running(self) -> bool:
        return self._timer is not None

    def run(self) -> None:
        """Cancels the tasks that are due, and repeats that until no task is left."""
        if self._timer is not None:
            self._timer.cancel()
        self._work.find_group_members()
        tasks = self._work.pending().tasks
        if self.root is not None and self._hold.open and not self.root.done():
            tasks.add(self.root)
        else:
            self.root = None
        self._timer = self._loop.call_later(_REPEAT_INTERVAL, self.run) if tasks else None
        below = {task: tasks_below(task) for task in tasks}
        awaited = {child for children in below.values() for child in children}
        # A task receives its first cancellation from the task that awaits it, if there is one.
        due = [
            task
            for task in tasks - self._spared(below)
            if (
                self._is_overdue(task, below[task]) if task in cancelled_at else task not in awaited
            )
        ]
        for task in due:
            for reached in {task} | (below[task] & tasks):
                cancelled_at.setdefault(reached, self._loop.time())
            self.root_cancellations += task is self.root
            task.cancel(_MESSAGE)

    def _spared(
        self, below: dict[asyncio.Future[Any], set[asyncio.Future[Any]]]
    ) -> set[asyncio.Future[Any]]:
        spared: set[asyncio.Future[Any]] = set()
        for task in below.keys() - {self.root} if self._hold.remaining else ():
            reached = {task, *below[task]}
            if any(runs_job(it) or not self._work.is_inside(it) for it in reached):
                self._spared_until.setdefault(task, math.inf)
                spared |= reached
            elif (until := self._spared_until.get(task, 0)) > (now := self._loop.time()):
                # The task gets one more TTL to use the result. A loop of jobs does not extend it.
                self._spared_until[task] = min(until, now + self._hold.ttl)
                spared |= reached
        return spared

    def _is_overdue(self, task: asyncio.Future[Any], below: set[asyncio.Future[Any]]) -> bool:
        elapsed = self._loop.time() - cancelled_at[task]
        if self._hold.remaining >= _LEASE_RESERVE:
            return elapsed >= self.delay_while_held
        if elapsed >= CLEANUP_MAX:
            return True
        cancelled = (it for it in (task, *below) if it in cancelled_at)
        return elapsed >= _GRACE and not any(map(is_cleaning_up, cancelled))
