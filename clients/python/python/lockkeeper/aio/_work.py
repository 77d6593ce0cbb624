"""Decides which tasks and threads belong to an asyncio block."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from concurrent.futures import Future
from typing import Any, NamedTuple

from .._internals import (
    async_blocks,
    blocks_of,
    context_of,
    current_jobs,
    is_joined,
    is_task,
    parents_of,
)
from .._users import Use
from ._family import Family, family_of, install, links_of, register

Link = tuple["asyncio.Future[Any]", object]


class Pending(NamedTuple):
    """The unfinished work of a block."""

    tasks: set[asyncio.Future[Any]]
    jobs: set[Future[Any]]
    # The tasks behind a `shield`. Only their jobs belong to the block.
    shielded: set[asyncio.Future[Any]]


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
        self._mark = weakref.ref(self)
        outer = (it for it in async_blocks.get() if (work := it()) and work.use.hold.open)
        async_blocks.set((*outer, self._mark))

    def detach(self) -> None:
        """Ignores what the block's task starts from now on."""
        self._left, root, self.root = self._own(), self.root, None
        with contextlib.suppress(RuntimeError):
            if asyncio.current_task() is root:
                async_blocks.set(tuple(it for it in async_blocks.get() if it is not self._mark))

    def pending(self) -> Pending:
        links, jobs = self._own()
        found, seen = Pending(set(), set(jobs), set()), set()
        unvisited = [(child, kind == "shield") for child, kind in links]
        for entry in unvisited:
            future, is_shielded = entry
            family = family_of(future)
            if entry in seen or (is_task(future) and not self._has_work(future)):
                continue
            seen.add(entry)
            if is_task(future) and not future.done():
                (found.shielded if is_shielded else found.tasks).add(future)
            found.jobs.update(family.jobs if family else ())
            unvisited += [(it, is_shielded or kind == "shield") for it, kind in links_of(future)]
        own = {it for it in found.jobs if self._mark in blocks_of(it) and not it.done()}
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

    def _has_work(self, task: asyncio.Future[Any]) -> bool:
        return (not task.done() or family_of(task) is not None) and self.is_inside(task)

    def _own(self) -> tuple[list[Link], set[Future[Any]]]:
        if (root := self.root) is None:
            return self._left
        family = family_of(root)
        # A group may enclose the block, so its members count only once the block waits for it.
        links = [it for it in links_of(root) if isinstance(it[1], str) or is_joined(it[1])]
        return links, set(family.jobs if family else ())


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
