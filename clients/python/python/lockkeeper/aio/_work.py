"""Decides which tasks and threads belong to an asyncio block."""

import asyncio
import contextlib
import weakref
from concurrent.futures import Future
from typing import Any, NamedTuple

from .._internals import (
    async_blocks,
    context_of,
    current_jobs,
    is_joined,
    is_task,
    parents_of,
    submitted_at,
)
from .._users import Use
from ._family import Family, begin, family_of, install, jobs_of, links_of, register

Link = tuple["asyncio.Future[Any]", object]


class Pending(NamedTuple):
    """The unfinished work of a block."""

    tasks: set[asyncio.Future[Any]]
    jobs: set[Future[Any]]
    # The tasks behind a `shield`. Only their jobs belong to the block.
    shielded: set[asyncio.Future[Any]]
    # The children that lack the block's context. Others may share them, so they are not cancelled.
    outside: set[asyncio.Future[Any]]


class Work:
    """The work of a block that the current task is entering."""

    def __init__(self, root: asyncio.Task[Any], use: Use) -> None:
        install()
        self.use = use
        self.root: asyncio.Task[Any] | None = root
        self.kept = Family()
        self._loop = root.get_loop()
        # What the block's task had started when it left the block.
        self._left: tuple[list[Link], set[Future[Any]]] = ([], set())
        self._mark: weakref.ref[Work] = weakref.ref(self)
        outer: list[Work] = [
            work for it in async_blocks.get() if (work := it()) and work.use.hold.open
        ]
        self._since: int = begin(root, outer[-1]._since if outer else 0)
        async_blocks.set((*(it._mark for it in outer), self._mark))

    def detach(self) -> None:
        """Ignores what the block's task starts from now on."""
        self._left, root, self.root = self._own(), self.root, None
        with contextlib.suppress(RuntimeError):
            if asyncio.current_task() is root:
                async_blocks.set(tuple(it for it in async_blocks.get() if it is not self._mark))

    def pending(self) -> Pending:
        links, jobs = self._own()
        found, seen = Pending(set(), set(jobs), set(), set()), set()
        unvisited = [(child, kind, kind == "shield") for child, kind in links]
        for future, kind, is_shielded in unvisited:
            is_running = is_task(future) and not future.done()
            is_over = is_task(future) and not is_running and family_of(future) is None
            if is_over or (future, is_shielded) in seen:
                continue
            if is_task(future) and not self.is_inside(future):
                if is_running and not is_shielded and isinstance(kind, str):
                    found.outside.add(future)
                continue
            seen.add((future, is_shielded))
            if is_running:
                (found.shielded if is_shielded else found.tasks).add(future)
            found.jobs.update(jobs_of(future))
            unvisited += [(it, how, is_shielded or how == "shield") for it, how in links_of(future)]
        own = {it for it in found.jobs if submitted_at(it) > self._since and not it.done()}
        return found._replace(jobs=own)

    def find_group_members(self) -> None:
        """Adds the members of task groups that have started nothing, and so have no record."""
        for task in asyncio.all_tasks(self._loop):
            is_new = family_of(task) is None and any(k != "await" for _, k in parents_of(task))
            if is_new and self.is_inside(task):
                register(task)

    def is_inside(self, task: asyncio.Future[Any]) -> bool:
        context = context_of(task)
        return context is None or self._mark in context.get(async_blocks, ())

    def includes_caller(self) -> bool:
        """Whether the block cannot end before the current task or thread pool job does."""
        with contextlib.suppress(RuntimeError):
            if asyncio.get_running_loop() is self._loop and (task := asyncio.current_task()):
                register(task)
                return task in self.pending().tasks
        return not current_jobs().isdisjoint(self.pending().jobs)

    def _own(self) -> tuple[list[Link], set[Future[Any]]]:
        if (root := self.root) is None:
            return self._left
        # A group may enclose the block, so its members count only once the block waits for it.
        links = links_of(root, self._since)
        joined = [(it, kind) for it, kind in links if isinstance(kind, str) or is_joined(kind)]
        return joined, jobs_of(root, self._since)


def tasks_below(root: asyncio.Future[Any]) -> set[asyncio.Future[Any]]:
    """Returns the unfinished tasks to which a cancellation of `root` propagates."""
    found, unvisited = {root}, [root]
    while unvisited:
        links = links_of(unvisited.pop())
        linked = {it for it, kind in links if kind == "await" or not isinstance(kind, str)}
        children = {it for it in linked - found if not it.done()}
        found |= children
        unvisited += children
    return set(filter(is_task, found - {root}))
