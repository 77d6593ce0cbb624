"""Tracks which thread or task uses each hold, so that a shutdown releases only unused locks.

The user of a hold is the thread, task or thread pool job that acquired it, or that last entered a
block on it. This module takes no locks, because signal handlers and finalizers call it.
"""

import asyncio
import atexit
import contextlib
import inspect
import sys
import threading
import weakref
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from . import _native
from ._internals import current_job, has_failed
from ._sleep import on_main_thread
from ._wait import wait

if TYPE_CHECKING:
    from ._base import Acquisitions


class User:
    """A thread, a task or a thread pool job."""

    has_ended = False
    has_failed = False
    is_pooled = False

    def __init__(self) -> None:
        # Users with the same key can release each other's acquisitions through a request.
        self.key = object()
        self.blocks: set[Use] = set()
        # The attempts at run-once jobs that it has begun or entered.
        self.jobs: weakref.WeakSet[Use] = weakref.WeakSet()
        self.requests: weakref.WeakSet[Acquisitions[Any]] = weakref.WeakSet()

    def _end(self, *, has_failed: bool, keeps_requests: bool = False) -> None:
        self.has_ended, self.has_failed = True, has_failed
        if not keeps_requests:
            for request in list(self.requests):
                request.forget(self)
        release_orphans()


class _Task(User):
    def __init__(self, task: asyncio.Task[Any]) -> None:
        super().__init__()
        task.add_done_callback(lambda done: self._end(has_failed=has_failed(done)))


class _Thread(User):
    def __init__(self) -> None:
        super().__init__()
        # Python drops the local values of a thread when it ends.
        self._local = threading.local()
        self._local.marker = marker = set[None]()
        self._marker = weakref.ref(marker, self._on_exit)

    def _on_exit(self, _: object, is_finalizing: Any = sys.is_finalizing) -> None:
        if not is_finalizing():
            self._end(has_failed=False)


class _Job(User):
    is_pooled = True

    def __init__(self, future: Future[Any] | asyncio.Future[Any]) -> None:
        super().__init__()
        self.key = _current_thread().key
        if isinstance(future, Future):
            future.add_done_callback(self._on_done)
        else:
            # The event loop may be closed.
            with contextlib.suppress(RuntimeError):
                future.get_loop().call_soon_threadsafe(future.add_done_callback, self._on_done)

    def _on_done(self, future: Future[Any] | asyncio.Future[Any]) -> None:
        if future.cancelled():
            # The job is still running.
            return
        failed = has_failed(future)
        if not failed:
            use = inspect.getattr_static(future.result(), "_use", None)
            if isinstance(use, Use) and use.user is self:
                # An unknown caller continues under the lock, as in `to_thread(request.acquire)`.
                use.user = User()
        self._end(has_failed=failed, keeps_requests=not failed)


_users: weakref.WeakKeyDictionary[object, User] = weakref.WeakKeyDictionary()


def current_user() -> User:
    """Returns the current task, job or thread. Under gevent, each greenlet is a thread."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    if task is not None:
        return _users.get(task) or _users.setdefault(task, _Task(task))
    if not on_main_thread() and (job := current_job()) is not None:
        return _users.get(job) or _users.setdefault(job, _Job(job))
    return _current_thread()


def runs_job(task: asyncio.Future[Any]) -> bool:
    user = _users.get(task)
    return user is not None and any(it.hold.open or it.is_recording for it in user.jobs)


def _current_thread() -> User:
    thread = threading.current_thread()
    user = _users.get(thread)
    # Threads that Python did not start can reuse a `Thread` object.
    if user is None or user.has_ended:
        user = _users[thread] = _Thread()
    return user


class Use:
    """The application's use of one hold. It can outlive the `Lock` or `Attempt` object."""

    # Whether the work of an attempt has completed, even if its result is not stored yet.
    is_completed = False
    # Refers to the acquisitions of the request, if the hold came from `acquire`.
    request: weakref.ref[Any] | None = None
    # Whether a task is waiting for the cluster to record the attempt's outcome.
    is_recording = False
    # Whether another thread or task may end the block, as with an `ExitStack`.
    is_movable = False

    def __init__(self, hold: _native.Hold, *, is_job: bool) -> None:
        self.hold, self.is_job = hold, is_job
        # The options of the request, unless the lock is always exclusive.
        self.options: dict[str, Any] = {}
        self.assign(current_user())
        _uses.add(self)

    def assign(self, user: User) -> None:
        self.user = user
        if self.is_job:
            user.jobs.add(self)
        self.thread = threading.current_thread()
        self.is_on_main_thread = on_main_thread()
        self.hold.keep(self.is_on_main_thread)

    def enter(self) -> None:
        """Records that the caller has entered a block on the hold."""
        self.assign(current_user())
        self.user.blocks.add(self)

    def is_unused(self) -> bool:
        """Whether no work can depend on the hold, once its `Lock` or `Attempt` is unreachable."""
        has_request = self.request is not None and self.request() is not None
        return self.user.has_failed or (self.user.has_ended and not has_request)

    def end(self) -> None:
        """Releases the hold in the background."""
        _uses.discard(self)
        _orphans.discard(self)
        self.user.blocks.discard(self)
        if self.is_completed and self.hold.open:
            self.hold.done(None).detach()
        self.hold.close()

    def orphan(self) -> None:
        """Keeps a hold that the application can no longer release, until it is unused."""
        _orphans.add(self)
        release_orphans()


_uses: set[Use] = set()
_orphans: set[Use] = set()


def release_orphans(_: object = None, is_finalizing: Any = sys.is_finalizing) -> None:
    """Ends the orphaned holds that are unused or lost."""
    for use in () if is_finalizing() else _orphans.copy():
        # A closing client reports a loss while it still holds the lock.
        if use.is_unused() or not (use.hold.remaining or use.hold.closing):
            use.end()


def open_uses() -> list[Use]:
    return [use for use in _uses.copy() if use.hold.open]


def uses_of(client: _native.Client) -> list[Use]:
    return [use for use in open_uses() if client.owns(use.hold)]


@atexit.register
def _prepare_exit() -> None:
    """Lets the native exit handler also release the locks of threads that have finished."""
    running = set(threading.enumerate())
    for use in _uses.copy():
        if use.is_completed and use.hold.open:
            wait(use.hold.done(None).detach())
        elif use.thread not in running:
            use.hold.keep(True)
