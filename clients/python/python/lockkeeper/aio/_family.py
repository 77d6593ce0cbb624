"""Records the work that a task starts inside a block, until that work has finished.

After a timeout or a failed `gather`, asyncio no longer links a task to what it was awaiting. Each
record costs constant time, and a task that starts nothing costs nothing.
"""

from __future__ import annotations

import asyncio
import sys
import weakref
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

from .. import _internals
from .._internals import async_blocks, children_of, is_gathered, is_task, parents_of, waiter_of

_ATTRIBUTE = "_lockkeeper_family"
# For each loop, the tasks that wait for each future. An entry lasts for one iteration of the loop.
_waiters: dict[asyncio.AbstractEventLoop, dict[object, list[asyncio.Task[Any]]]] = {}


class Family:
    """The unfinished work of one task. It is an attribute of that task."""

    __slots__ = ("_limit", "children", "jobs", "passed")

    def __init__(self) -> None:
        self.jobs: tuple[()] | set[Future[Any]] = ()
        # The value is "await", "gather", "as_completed", "shield", "eager" or a task group.
        self.children: dict[asyncio.Future[Any], object] = {}
        # The tasks that it has passed to a function other than `gather`. A weak reference is much
        # cheaper than a callback. `_on_end` keeps a task alive whose own work outlasts it.
        self.passed: dict[weakref.ref[asyncio.Future[Any]], str] = {}
        # Entries that no callback removes stay until there are this many.
        self._limit = 64

    def add(self, child: asyncio.Future[Any], kind: object) -> None:
        if child not in self.children:
            if len(self.children) >= self._limit:
                self._sweep()
            child.add_done_callback(self._remove)
        self.children[child] = kind

    def add_passed(self, task: asyncio.Future[Any], kind: str) -> None:
        if len(self.passed) >= self._limit:
            self._sweep()
        # A shield exempts a task only if it is not also awaited in another way.
        if self.passed.setdefault(reference := weakref.ref(task), kind) == "shield":
            self.passed[reference] = kind

    def add_job(self, job: Future[Any]) -> None:
        self.jobs = jobs = self.jobs or set()
        jobs.add(job)
        job.add_done_callback(jobs.discard)

    def links(self) -> list[tuple[asyncio.Future[Any], object]]:
        passed = ((it(), kind) for it, kind in self.passed.copy().items())
        return [*self.children.copy().items(), *((it, kind) for it, kind in passed if it)]

    def _sweep(self) -> None:
        self.children = {it: kind for it, kind in self.children.items() if not _is_over(it)}
        self.passed = {it: kind for it, kind in self.passed.items() if it() is not None}
        self._limit = max(64, 8 * (len(self.children) + len(self.passed)))

    def _remove(self, child: asyncio.Future[Any]) -> None:
        if _is_over(child):
            self.children.pop(child, None)


def install() -> None:
    """Raises `ConfigError` if the work of a block cannot be recorded."""
    task_type: object = type(asyncio.current_task())
    _internals.install(_record, _recorded, task_type)


def family_of(task: object) -> Family | None:
    return getattr(task, _ATTRIBUTE, None)


def links_of(future: asyncio.Future[Any]) -> Iterator[tuple[asyncio.Future[Any], object]]:
    """Yields what a task or `gather` waits for, or has waited for in vain."""
    yield from ((it, "await") for it in children_of(future))
    if (waiter := waiter_of(future)) is not None:
        yield waiter, "await"
    family = family_of(future)
    for child, kind in family.links() if family else ():
        # A `gather` that is neither awaited nor finished is background work.
        if kind == "gather":
            if child.done():
                yield child, kind
        elif kind != "eager" or _has_finished_eagerly(child):
            yield child, kind


def register(task: asyncio.Future[Any]) -> Family:
    """Returns the task's family, and adds the task to those of the tasks that await it."""
    if (own := family_of(task)) is not None:
        return own
    setattr(task, _ATTRIBUTE, own := Family())
    unlinked = [task]
    while unlinked:
        child = unlinked.pop()
        if is_gathered(child):
            continue
        parents = list(parents_of(child))
        if not parents:
            # This precedes the callback that resumes a later parent.
            child.add_done_callback(_on_end)
        for parent, kind in parents:
            if (family := family_of(parent)) is None:
                setattr(parent, _ATTRIBUTE, family := Family())
                unlinked.append(parent)
            family.add(child, kind)
    return own


def _record(work: Any, kind: str) -> None:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return
    if task is None:
        return
    family = getattr(task, _ATTRIBUTE, None) or _register_current(task)
    if kind == "job":
        family.add_job(work)
    elif is_task(work):
        family.add_passed(work, kind)
    elif kind == "gather" or children_of(work):
        family.add(work, kind)


def _recorded() -> set[object]:
    family = family_of(asyncio.current_task()) or Family()
    return {*family.links(), *((it, "job") for it in family.jobs)}


def _register_current(task: asyncio.Task[Any]) -> Family:
    family = register(task)
    # An eager task can finish before anything awaits it, and then counts as part of the block.
    if sys.version_info >= (3, 12) and not is_gathered(task):
        for mark in async_blocks.get():
            if (work := mark()) is not None and work.root not in (None, task):
                parent = register(work.root)
                if task not in parent.children:
                    parent.add(task, "eager")
    return family


def _has_finished_eagerly(task: Any) -> bool:
    return bool(task.done() and task.get_coro() is None)


def _on_end(task: asyncio.Future[Any]) -> None:
    """Keeps a task whose work outlasts it, and links it to those that began to await it later."""
    if _is_over(task):
        return
    for mark in async_blocks.get():
        if (work := mark()) is not None:
            work.kept.add(task, "await")
    loop = task.get_loop()
    if (waiters := _waiters.get(loop)) is None:
        waiters = _waiters[loop] = {}
        loop.call_soon(_waiters.pop, loop)
        for it in asyncio.all_tasks(loop):
            waiters.setdefault(waiter_of(it), []).append(it)
    for parent in waiters.get(task, ()):
        register(parent).add(task, "await")


def _is_over(future: asyncio.Future[Any]) -> bool:
    unvisited, seen = [future], set()
    for it in unvisited:
        if not it.done():
            return False
        if (family := getattr(it, _ATTRIBUTE, None)) is None:
            unvisited += children_of(it)
        elif family.jobs:
            return False
        elif (family.children or family.passed) and it not in seen:
            seen.add(it)
            unvisited += family.children
            unvisited += filter(None, [reference() for reference in family.passed])
    return True
