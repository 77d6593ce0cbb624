"""Records the work that a task starts inside a block, until that work has finished.

After a timeout or a failed `gather`, asyncio no longer links a task to what it was awaiting. Each
record costs constant time, and a task that starts nothing costs nothing.
"""

import asyncio
import math
import weakref
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

from .. import _internals
from .._internals import (
    async_blocks,
    children_of,
    clock,
    is_gathered,
    is_task,
    parents_of,
    waiter_of,
    was_awaited,
)

_ATTRIBUTE = "_lockkeeper_family"
# For each loop, the tasks that wait for each future. An entry lasts for one iteration of the loop.
_waiters: dict[asyncio.AbstractEventLoop, dict[object, list[asyncio.Task[Any]]]] = {}


class Family:
    """The unfinished work of one task. It is an attribute of that task."""

    __slots__ = ("_limit", "children", "closed_at", "earlier", "jobs", "passed")

    def __init__(self) -> None:
        # A task gets a new record when it enters a block, which then need not read the old ones.
        self.earlier: tuple[Family, ...] = ()
        self.closed_at = math.inf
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

    def absorb(self, other: Family) -> None:
        for job in set(other.jobs):
            self.add_job(job)
        for child, kind in other.links():
            if (child, kind) in other.children.items():
                self.add(child, kind)
            else:
                self.add_passed(child, str(kind))

    def is_empty(self) -> bool:
        return not (self.jobs or self.children or self.passed)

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


def begin(task: asyncio.Future[Any], outer: int) -> int:
    """Returns the time that separates the task's later work from what it has started so far.

    `outer` is that time of the enclosing block, or 0. No block tells the records since then apart.
    """
    if (old := family_of(task)) is not None and not old.is_empty():
        records, old.earlier = [*old.earlier, old], ()
        while len(records) > 1 and records[-2].closed_at > outer:
            newest = records.pop()
            records[-1].absorb(newest)
        records[-1].closed_at = next(clock)
        setattr(task, _ATTRIBUTE, new := Family())
        new.earlier = tuple(records)
    return next(clock)


def _records(task: object, since: int = 0) -> list[Family]:
    family = family_of(task)
    return (
        [] if family is None else [it for it in (*family.earlier, family) if it.closed_at > since]
    )


def jobs_of(task: object, since: int = 0) -> set[Future[Any]]:
    return set[Future[Any]]().union(*(it.jobs for it in _records(task, since)))


def links_of(
    future: asyncio.Future[Any], since: int = 0
) -> Iterator[tuple[asyncio.Future[Any], object]]:
    """Yields what a task or `gather` waits for, or has waited for in vain."""
    yield from ((it, "await") for it in children_of(future))
    if (waiter := waiter_of(future)) is not None:
        yield waiter, "await"
    for child, kind in (link for it in _records(future, since) for link in it.links()):
        # A `gather` that nothing awaits is background work.
        if kind == "gather":
            if was_awaited(child):
                yield child, kind
        elif kind != "eager" or _has_finished_eagerly(child):
            yield child, kind


def register(task: asyncio.Future[Any]) -> Family:
    """Returns the task's family, and adds the task to those of the tasks that await it."""
    if (own := family_of(task)) is not None:
        return own
    setattr(task, _ATTRIBUTE, own := Family())
    _link(task, is_new=True)
    return own


def _link(task: asyncio.Future[Any], is_new: bool = False) -> None:
    unlinked = [] if task.done() else [task]
    for child in unlinked:
        if is_gathered(child):
            continue
        if is_new or child is not task:
            # This precedes the callback that resumes a later parent.
            child.add_done_callback(_on_end)
        for parent, kind in parents_of(child):
            if (family := family_of(parent)) is None:
                setattr(parent, _ATTRIBUTE, family := Family())
                unlinked.append(parent)
            family.add(child, kind)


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
    if not is_gathered(task):
        # An eager task joins its group only after its first step. If it finishes in that step,
        # nothing can await it, so it counts as part of the block.
        task.get_loop().call_soon(_link, task)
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
        if (own := getattr(it, _ATTRIBUTE, None)) is None:
            unvisited += children_of(it)
        elif it not in seen:
            seen.add(it)
            for family in (own, *own.earlier):
                if family.jobs:
                    return False
                unvisited += family.children
                if family.passed:
                    unvisited += filter(None, [reference() for reference in family.passed])
    return True
