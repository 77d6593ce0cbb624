"""Finds the futures that a task awaits, directly or through other tasks.

This module reads private attributes, because asyncio has no public equivalent in all supported
versions. Without those attributes, it finds no children.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Any


class Children:
    """The unfinished futures that a task has awaited.

    `gather` raises as soon as one child fails, and then nothing links the task to the others. The
    children are therefore recorded each time the task suspends.
    """

    def __init__(self, root: asyncio.Task[Any]) -> None:
        self._root: asyncio.Task[Any] | None = root
        self._parents: dict[asyncio.Future[Any], asyncio.Future[Any] | None] = {}
        root.get_loop().call_soon(self._follow, root)

    def pending(self) -> list[asyncio.Future[Any]]:
        return [child for child in self._parents if not child.done()]

    def take_strays(self) -> list[asyncio.Future[Any]]:
        """Returns the children that a failed `gather` has left without cancelling them."""
        strays = [
            child
            for child, parent in self._parents.items()
            if parent and parent.done() and not getattr(parent, "_cancel_requested", True)
        ]
        self._parents.update(dict.fromkeys(strays))
        return strays

    def detach(self) -> None:
        """Ignores the futures that the task awaits from now on."""
        self._root = None

    def clear(self) -> None:
        self._parents.clear()

    def _follow(self, future: asyncio.Future[Any], _: object = None) -> None:
        if future is not self._root and future not in self._parents:
            return
        for child in _children_of(future):
            # A plain future has no work of its own.
            if hasattr(child, "_fut_waiter") or hasattr(child, "_children"):
                is_new = child not in self._parents
                if is_new or not future.done():
                    self._parents[child] = future
                if is_new:
                    self._follow(child)
        if future.done():
            self._parents.pop(future, None)
        # Both callbacks run after the task's next step, which was registered earlier.
        elif (waiter := getattr(future, "_fut_waiter", future)) is None:
            future.get_loop().call_soon(self._follow, future)
        else:
            waiter.add_done_callback(partial(self._follow, future))


def awaited_by(root: asyncio.Future[Any]) -> set[asyncio.Future[Any]]:
    """Returns the futures to which a cancellation of `root` propagates. A shield hides its task."""
    found, unvisited = {root}, [root]
    while unvisited:
        children = set(_children_of(unvisited.pop())) - found
        found |= children
        unvisited += children
    return found - {root}


def _children_of(future: asyncio.Future[Any]) -> Iterator[asyncio.Future[Any]]:
    yield from getattr(future, "_children", ())
    if (waiter := getattr(future, "_fut_waiter", None)) is not None:
        yield waiter
    coroutine: Any = future.get_coro() if isinstance(future, asyncio.Task) else None
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if frame.f_globals.get("__name__") == "asyncio.taskgroups":
            yield from getattr(frame.f_locals.get("self"), "_tasks", ())
        elif frame.f_code is asyncio.wait_for.__code__:
            yield from filter(asyncio.isfuture, [frame.f_locals.get("fut")])
        elif frame.f_code.co_name == "run_sync_in_worker_thread":
            # Recent versions of AnyIO do not await a thread's future directly.
            yield from filter(asyncio.isfuture, [frame.f_locals.get("future")])
        coroutine = coroutine.cr_await
