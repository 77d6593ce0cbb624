"""Records the tasks and threads that a block has awaited, until they finish.

After a timeout or a failed `gather`, nothing links a task to the work that it was awaiting. The
links are therefore read each time the block's task or one of its children suspends, or calls a
`gather` that fails without suspending.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import weakref
from concurrent.futures import Future
from functools import partial
from typing import Any

from .. import _internals
from .._internals import is_executing, is_task, links_of, tasks_of
from .._users import Use, async_blocks

# The seconds for which a thread waits for the event loop to tell whether a block awaits it.
_QUERY_TIMEOUT = 1.0


class _Branch:
    """The unfinished work below the block's task, or below one task group of that task."""

    def __init__(self) -> None:
        # The tasks that were created inside the block.
        self.tasks: set[asyncio.Future[Any]] = set()
        self.outside_tasks: set[asyncio.Future[Any]] = set()
        self.threads: set[asyncio.Future[Any] | Future[Any]] = set()
        # Cancelled futures for which a thread may be working. That thread keeps them alive.
        self.abandoned: weakref.WeakSet[asyncio.Future[Any]] = weakref.WeakSet()
        # The results of `as_completed` whose futures have been added.
        self.iterators: weakref.WeakSet[object] = weakref.WeakSet()

    def add_thread(self, thread: asyncio.Future[Any] | Future[Any]) -> None:
        if thread not in self.threads:
            self.threads.add(thread)
            thread.add_done_callback(self._remove_thread)

    def _remove_thread(self, thread: asyncio.Future[Any] | Future[Any]) -> None:
        if isinstance(thread, asyncio.Future) and thread.cancelled():
            self.abandoned.add(thread)
        self.threads.discard(thread)

    def has_job(self, job: object) -> bool:
        threads = self.threads.copy()
        tasks = (it for it in threads if isinstance(it, asyncio.Future) and is_task(it))
        links = map(links_of, tasks)
        futures = (it for link in links for it in (*link.futures, *link.threads))
        jobs = {_internals.job_of(it) or it for it in futures}
        return job in threads or job in self.abandoned or job in jobs

    def is_empty(self) -> bool:
        return not (self.tasks or self.outside_tasks or self.threads or self.abandoned)


class Work:
    """The work of a block that the current task is entering."""

    def __init__(self, root: asyncio.Task[Any], use: Use) -> None:
        _internals.check_interfaces(type(root))
        _internals.watch_finished_gathers(_on_finished_gather)
        self.use = use
        self._root: asyncio.Task[Any] | None = root
        self._loop = root.get_loop()
        self._main = _Branch()
        # A group may enclose the block, so its work counts only once the block has waited for it.
        self._groups: dict[object, _Branch] = {}
        self._members: weakref.WeakKeyDictionary[object, set[asyncio.Future[Any]]]
        self._members = weakref.WeakKeyDictionary()
        self._mark = use.work = weakref.ref(self)
        outer = (it for it in async_blocks.get() if (work := it()) and work.use.hold.open)
        async_blocks.set((*outer, self._mark))
        self._loop.call_soon(self._follow, root, self._main, None)

    def detach(self) -> None:
        """Ignores what the block's task awaits from now on."""
        self._root = None
        for group in [it for it in self._groups if not _internals.is_joined(it)]:
            self._groups.pop(group).tasks.clear()

    def add_gather(self, gather: asyncio.Future[Any]) -> None:
        """Adds the children of a `gather`, unless a background task is calling it."""
        if gather.get_loop() is self._loop and (branch := self._calling_branch()) is not None:
            self._add_links(gather, branch)

    def tasks(self) -> set[asyncio.Future[Any]]:
        return {it for branch in self._branches() for it in branch.tasks if not it.done()}

    def has_outside_tasks(self) -> bool:
        return any(branch.outside_tasks for branch in self._branches())

    def count_threads(self) -> int:
        branches = self._branches()
        threads = {it for branch in branches for it in branch.threads.copy()}
        abandoned: set[object] = {it for branch in branches for it in branch.abandoned}
        abandoned.update(it for it in threads if it.cancelled())
        running = abandoned and abandoned & _internals.futures_of_running_jobs()
        return len(running) + sum(not it.done() for it in threads)

    def is_inside(self, task: asyncio.Future[Any]) -> bool:
        context = _internals.context_of(task)
        return context is None or self._mark in context.get(async_blocks, ())

    def includes_caller(self) -> bool:
        """Whether the block cannot end before the current task or thread pool job does."""
        with contextlib.suppress(RuntimeError):
            if asyncio.get_running_loop() is self._loop:
                return asyncio.current_task() in self.tasks()
        job, found, answered = _internals.current_job(), [], threading.Event()

        def look_up() -> None:
            found.append(any(branch.has_job(job) for branch in self._branches()))
            answered.set()

        # The event loop may be closed.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(look_up)
            answered.wait(_QUERY_TIMEOUT)
        return any(found)

    def _branches(self) -> list[_Branch]:
        joined = (it for group, it in self._groups.items() if _internals.is_joined(group))
        return [self._main, *joined]

    def _calling_branch(self) -> _Branch | None:
        task, branches = asyncio.current_task(self._loop), (self._main, *self._groups.values())
        if self._root is not None and (task is self._root or is_executing(self._root)):
            return self._main
        own = next((it for it in branches if task in it.tasks), None)
        # An eager task can finish before anything awaits it, so it counts as part of its creator.
        return own or next((it for it in branches if any(map(is_executing, it.tasks))), None)

    def _follow(
        self, task: asyncio.Future[Any], branch: _Branch, group: object, _: object = None
    ) -> None:
        if task is not self._root and task not in branch.tasks:
            return
        if group is not None:
            # The task may have added a sibling.
            self._add_members(group, branch)
        if task.done():
            branch.tasks.discard(task)
            return
        # Both callbacks run after the task's next step, which was registered earlier.
        if (waiter := _internals.waiter_of(task)) is None:
            self._loop.call_soon(self._follow, task, branch, group)
        else:
            waiter.add_done_callback(partial(self._follow, task, branch, group))
        self._add_links(task, branch)

    def _add_links(self, future: asyncio.Future[Any], branch: _Branch) -> None:
        links = links_of(future)
        for iterator in (it for it in links.iterators if it not in branch.iterators):
            branch.iterators.add(iterator)
            for child in _internals.futures_of(iterator):
                (links.threads if _internals.is_thread(child) else links.futures).append(child)
        for child in links.futures:
            self._add(child, branch)
        for child in links.threads:
            branch.add_thread(_internals.job_of(child) or child)
        if future is self._root:
            self._groups = {group: it for group, it in self._groups.items() if not it.is_empty()}
        for group in links.groups:
            owner = self._groups.setdefault(group, _Branch()) if future is self._root else branch
            self._add_members(group, owner)

    def _add(self, future: asyncio.Future[Any], branch: _Branch, group: object = None) -> None:
        if not is_task(future):
            if (job := _internals.job_of(future)) is not None:
                branch.add_thread(job)
            elif future.cancelled():
                branch.abandoned.add(future)
            self._add_links(future, branch)
        elif future.done() or future in branch.tasks or future in branch.outside_tasks:
            return
        elif self.is_inside(future):
            branch.tasks.add(future)
            self._follow(future, branch, group)
        elif group is None:
            branch.outside_tasks.add(future)
            future.add_done_callback(branch.outside_tasks.discard)

    def _add_members(self, group: object, branch: _Branch) -> None:
        known, members = self._members.setdefault(group, set()), tasks_of(group)
        if len(known) == len(members):
            return
        added = members - known
        known.intersection_update(members)
        known.update(added)
        for task in filter(self.is_inside, added):
            task.add_done_callback(known.discard)
            self._add(task, branch, group)


def _on_finished_gather(gather: asyncio.Future[Any]) -> None:
    for mark in async_blocks.get() if _internals.has_failed(gather) else ():
        if (work := mark()) is not None:
            work.add_gather(gather)


def tasks_below(root: asyncio.Future[Any]) -> set[asyncio.Future[Any]]:
    """Returns the unfinished tasks to which a cancellation of `root` propagates."""
    found, unvisited = {root}, [root]
    while unvisited:
        links = links_of(unvisited.pop())
        linked = set(links.futures).union(*map(tasks_of, links.groups))
        children = {it for it in linked - found if not it.done()}
        found |= children
        unvisited += children
    return set(filter(is_task, found - {root}))
