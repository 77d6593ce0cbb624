"""Matches the exit of a `with` block to its entry, when several blocks share one request.

`__exit__` has no argument that identifies its block, and the current thread does not identify it
either: generators interleave blocks in one thread, and frameworks move them between threads.
However, a `with` statement looks up `__exit__` just before it calls `__enter__`, and keeps the
result until the block ends. `BlockExit` returns a new object for each lookup, which owns the lock.

`ExitStack` and direct calls do not follow that order. Their blocks are matched by thread or task.
"""

import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from ._base import BaseLock

# `block` is the result of the thread's latest lookup, until `__enter__` claims it.
_latest = threading.local()


def _site(request: object, frame: FrameType | None) -> tuple[int, int, int | None]:
    return id(request), id(frame), None if frame is None else frame.f_lineno


class Block[L: BaseLock]:
    """One execution of a `with` statement."""

    def __init__(self, site: object) -> None:
        self.site = site
        self.lock: L | None = None
        self.finalizer: object = None

    def abandon(self, _: object) -> None:
        if self.lock is not None:
            self.lock._hold.abandon()


class BlockExit:
    """Wraps an exit method, and passes it the keyword argument `block`."""

    def __init__(self, method: Callable[..., Any], *, release_on_drop: bool) -> None:
        self._method = method
        self._release_on_drop = release_on_drop

    def __get__(self, request: object, owner: object = None) -> Callable[..., Any]:
        if request is None:
            return self._method
        block: Block[Any] = Block(_site(request, sys._getframe().f_back))
        bound = partial(self._method, request, block=block)
        if self._release_on_drop:
            # A signal handler can raise an exception before the method's first statement.
            block.finalizer = weakref.ref(bound, block.abandon)
        _latest.block = weakref.ref(block)
        return bound


class Blocks[L: BaseLock]:
    """The locks of the `with` blocks that use one request."""

    def __init__(self) -> None:
        self._entries: list[tuple[object, L]] = []

    def claim(self, request: object, caller: FrameType | None) -> Block[L] | None:
        """Returns the block that `caller` is entering, if it uses a `with` statement."""
        reference, _latest.block = getattr(_latest, "block", None), None
        block: Block[L] | None = None if reference is None else reference()
        return block if block is not None and block.site == _site(request, caller) else None

    def push(self, block: Block[L] | None, user: object, lock: L) -> None:
        if block is None:
            lock._is_unscoped = lock._use.is_movable = True
            self._entries.append((user, lock))
        else:
            block.lock = lock

    def pop(self, block: Block[L] | None, user: object) -> L:
        if block is not None and block.lock is not None:
            return block.lock
        entries = self._entries.copy()
        # A framework may leave a block in another thread or task than it entered it in.
        entry = next((it for it in reversed(entries) if it[0] == user), entries[0])
        self._entries.remove(entry)
        return entry[1]
