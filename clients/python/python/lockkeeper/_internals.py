"""Every use of private interfaces of CPython, asyncio and AnyIO.

No public interface shows which tasks or threads a task waits for, or whether a coroutine is
handling an exception. `install` tries the interfaces, and fails if one is missing.
"""

import asyncio
import contextlib
import functools
import gc
import importlib
import importlib.util
import inspect
import itertools
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextvars import Context, ContextVar, copy_context
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any

from ._errors import ConfigError

# Receives a future or job that the current task has started inside a block, and how it did so.
Recorder = Callable[[Any, str], None]

# The marks of the asyncio blocks inside which the current task or thread runs, or was started.
async_blocks: ContextVar[tuple[Any, ...]] = ContextVar("blocks", default=())
# Orders the entries of blocks and the submissions of jobs.
clock = itertools.count(1)
_anyio_job: ContextVar[Future[None] | None] = ContextVar("job", default=None)

_ANYIO = "anyio._backends._asyncio"
_POOLS = ("concurrent.futures.thread", _ANYIO)
_AWAITED: dict[type, str] = {
    CoroutineType: "cr_await",
    AsyncGeneratorType: "ag_await",
    GeneratorType: "gi_yieldfrom",
}
_WRAPPERS = (
    "async_generator_asend", "async_generator_athrow", "coroutine_wrapper", "anext_awaitable",
)  # fmt: skip


# A child that is forked in the middle of an import would wait forever for that module.
_installing = threading.RLock()
os.register_at_fork(
    before=_installing.acquire,
    after_in_parent=_installing.release,
    after_in_child=_installing.release,
)


# Hooks. They replace names that asyncio looks up in each call, so they also see a function that the
# application has imported earlier. Outside a block, they only pass the call on.


@functools.cache
def _install_hooks(report: Recorder) -> None:
    _hook_tasks(report)
    _hook_executors(report)
    # A library can import AnyIO in the middle of a block.
    if importlib.util.find_spec("anyio") is not None:
        _hook_anyio(report, importlib.import_module(_ANYIO))


def _hook_tasks(report: Recorder) -> None:
    tasks: Any = asyncio.tasks
    gathering, ensure = tasks._GatheringFuture.__init__, tasks.ensure_future
    starters = {
        "shield": tasks.shield,
        "as_completed": tasks._AsCompletedIterator.__init__,
        "await": tasks.wait_for,
    }
    kinds = {id(inspect.unwrap(it).__code__): kind for kind, it in starters.items()}

    def gather(self: object, *args: Any, **kwargs: Any) -> None:
        gathering(self, *args, **kwargs)
        if async_blocks.get():
            report(self, "gather")

    def ensure_future(awaitable: object, *, loop: object = None) -> Any:
        future = ensure(awaitable, loop=loop)
        if async_blocks.get() and (kind := kinds.get(id(sys._getframe(1).f_code))):
            report(future, kind)
        return future

    tasks._GatheringFuture.__init__ = gather
    tasks.ensure_future = functools.wraps(ensure)(ensure_future)


def _hook_executors(report: Recorder) -> None:
    """A job is stamped when it is submitted, and recorded when a task gives it to asyncio.

    That covers `run_in_executor` of any loop and executor, and `wrap_future(pool.submit(...))`.
    """
    futures: Any = asyncio.futures
    loop: Any = asyncio.BaseEventLoop
    create, chain, run = Future.__init__, futures._chain_future, loop.run_in_executor

    def create_job(self: Future[Any], *args: Any, **kwargs: Any) -> None:
        create(self, *args, **kwargs)
        vars(self)["_lockkeeper_submitted_at"] = next(clock)
        if blocks := async_blocks.get():
            vars(self)["_lockkeeper_blocks"] = blocks

    def chain_future(source: object, destination: object) -> None:
        if async_blocks.get() and submitted_at(source):
            report(source, "job")
        chain(source, destination)

    def run_in_executor(self: Any, executor: object, func: object, *args: object) -> Any:
        if func in (socket.getaddrinfo, socket.getnameinfo, self._getaddrinfo_debug):
            return Context().run(run, self, executor, func, *args)
        return run(self, executor, func, *args)

    concurrent: Any = Future
    concurrent.__init__, futures._chain_future = create_job, chain_future
    loop.run_in_executor = functools.wraps(run)(run_in_executor)


def _hook_anyio(report: Recorder, module: Any) -> None:
    """AnyIO has its own thread pool, so this gives each call the job that an executor would."""
    backend = getattr(module, "AsyncIOBackend", module)
    original = backend.run_sync_in_worker_thread
    _ = module._task_states

    async def run_sync(func: Callable[..., object], *args: Any, **kwargs: Any) -> Any:
        if not async_blocks.get():
            return await original(func, *args, **kwargs)
        job = Future[None]()
        report(job, "job")

        @functools.wraps(func)
        def call(*arguments: object) -> object:
            if not job.set_running_or_notify_cancel():
                return None
            _anyio_job.set(job)
            try:
                return func(*arguments)
            finally:
                job.set_result(None)

        try:
            return await original(call, *args, **kwargs)
        finally:
            job.cancel()

    backend.run_sync_in_worker_thread = run_sync if backend is module else staticmethod(run_sync)


@functools.cache
def install(record: Recorder, recorded: Callable[[], set[object]], task_type: object) -> None:
    """Starts to record work, and tries the interfaces once for each type of the current task.

    `recorded` returns the unfinished work that `record` has received from the current task.
    """
    try:
        with _installing:
            _install_hooks(record)
        results = copy_context().run(_probe, recorded)
        missing = [name for name, works in results.items() if not works]
    except AttributeError as error:
        missing = [str(error)]
    if missing:
        raise ConfigError(
            f"lockkeeper cannot observe {', '.join(missing)} in this environment, so an asyncio "
            "block could release its lock before its work ends; upgrade lockkeeper, or use the "
            "blocking API",
            code="LK-CONFIG",
        )


def _probe(recorded: Callable[[], set[object]]) -> dict[str, bool]:
    # The mark of a block that has ended.
    async_blocks.set((lambda: None,))
    task, job = asyncio.current_task(), Future[None]()
    future = asyncio.wrap_future(job)
    gathers = [asyncio.gather(future) for _ in range(3)]
    asyncio.shield(gathers[1])
    steps: Any = asyncio.as_completed(gathers[2:])
    next(steps).close()
    works = zip([job, *gathers], ["job", "gather", "shield", "as_completed"], strict=True)
    attributes = ["_fut_waiter", "_exception", "_callbacks"]
    attributes += ["_log_destroy_pending", "_log_traceback"]
    group_attributes = ["_on_task_done", "_parent_task", "_exiting"]
    results = {
        **{kind: (work, kind) in recorded() for work, kind in works},
        **{f"{type(task).__name__}.{name}": hasattr(task, name) for name in attributes},
        "the children of gather": children_of(gathers[0]) == [future],
        "the context of a task": context_of(task) is not None,
        "the task that awaits a future": _detects_waiter(future),
        "the exception that a coroutine handles": _detects_cleanup(),
        "TaskGroup": all(hasattr(asyncio.TaskGroup(), it) for it in group_attributes),
    }
    job.set_result(None)
    return results


def _detects_waiter(future: asyncio.Future[None]) -> bool:
    async def wait() -> None:
        await future

    waiter = asyncio.Task(wait(), loop=future.get_loop(), eager_start=True)
    return (waiter, "await") in parents_of(future)


def _detects_cleanup() -> bool:
    async def absorb() -> object:
        try:
            raise asyncio.CancelledError
        except asyncio.CancelledError as error:
            kept = error
            await asyncio.sleep(0)
        await asyncio.sleep(0)
        return kept

    with contextlib.closing(absorb()) as coroutine:
        coroutine.send(None)
        is_detected = _handles_cancellation(coroutine)
        coroutine.send(None)
        return is_detected and not _handles_cancellation(coroutine)


# Queries.


def submitted_at(job: object) -> int:
    return getattr(job, "_lockkeeper_submitted_at", 0)


def enclosing_blocks(*, is_pooled: bool) -> tuple[Any, ...]:
    """Returns the caller's marks. `run_in_executor` does not pass the context to its job."""
    job = current_job() if is_pooled else None
    return async_blocks.get() or getattr(job, "_lockkeeper_blocks", ())


def was_awaited(gather: asyncio.Future[Any]) -> bool:
    """Whether a `gather` has finished, and its exception, if any, has been retrieved."""
    return gather.done() and not gather._log_traceback


def is_task(future: object) -> bool:
    # Tasks that are implemented in Python do not derive from `asyncio.Task`.
    return hasattr(future, "get_coro")


def children_of(future: object) -> list[asyncio.Future[Any]]:
    """Returns the futures of a `gather`."""
    return getattr(future, "_children", [])


def is_gathered(task: object) -> bool:
    """Whether a `gather` has created the task, so that nothing else can await it."""
    return not getattr(task, "_log_destroy_pending", True)


def waiter_of(task: object) -> asyncio.Future[Any] | None:
    """Returns the future whose completion resumes the task, unless the task is ready to run."""
    return getattr(task, "_fut_waiter", None)


def parents_of(task: Any) -> Iterator[tuple[asyncio.Future[Any], object]]:
    """Yields the tasks that await an unfinished task, each with "await" or with its task group."""
    for callback, _ in task._callbacks or ():
        owner = getattr(callback, "__self__", None)
        if is_task(owner) and owner is not task:
            yield owner, "await"  # type: ignore[misc]
        elif isinstance(owner, asyncio.TaskGroup):
            yield vars(owner)["_parent_task"], owner
    if (anyio := sys.modules.get(_ANYIO)) is not None and task in anyio._task_states:
        scope = anyio._task_states[task].cancel_scope
        while scope is not None and scope._host_task is task:
            scope = scope._parent_scope
        if scope is not None and scope._host_task is not None:
            yield scope._host_task, scope


def is_joined(group: Any) -> bool:
    """Whether the task that entered a group of `parents_of` is leaving it, or has left it."""
    return bool(group._exiting if hasattr(group, "_exiting") else not group._active)


def context_of(task: Any) -> Context | None:
    """Returns None for a task of another implementation that hides its context."""
    return task.get_context() if hasattr(task, "get_context") else None


def is_cleaning_up(task: Any) -> bool:
    """Whether the task is suspended in an `except`, `finally` or exit method of a cancellation."""
    owner = None if task.done() else task.get_coro()
    while type(owner) in _AWAITED or type(owner).__name__ in _WRAPPERS:
        if type(owner) not in _AWAITED:
            owner = next(iter(gc.get_referents(owner)), None)
        elif _handles_cancellation(owner):
            return True
        else:
            owner = getattr(owner, _AWAITED[type(owner)])
    return False


def _handles_cancellation(coroutine: object) -> bool:
    # The exception state follows the local variables.
    error = gc.get_referents(coroutine)[-1]
    seen = set()
    # A timeout has consumed the cancellation that caused it.
    while isinstance(error, BaseException) and not isinstance(error, asyncio.TimeoutError):
        if isinstance(error, asyncio.CancelledError):
            return True
        seen.add(id(error))
        error = None if id(error.__context__) in seen else error.__context__
    return False


def anyio_shield() -> contextlib.AbstractContextManager[object]:
    """Keeps a cancelled AnyIO scope from cancelling the task in each event loop iteration."""
    if _ANYIO not in sys.modules:
        return contextlib.nullcontext()
    scope: contextlib.AbstractContextManager[object] = sys.modules["anyio"].CancelScope(shield=True)
    return scope


def current_job() -> Future[Any] | asyncio.Future[Any] | None:
    """Returns the future of the thread pool job that the caller runs in."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if frame.f_code.co_name in ("run", "_run_job") and module in _POOLS:
            values = frame.f_locals
            future = getattr(values.get("self"), "future", values.get("future"))
            if isinstance(future, (Future, asyncio.Future)):
                return future
        frame = frame.f_back
    return None


def current_jobs() -> set[object]:
    """Returns the recorded jobs that the caller may run in."""
    return {current_job(), _anyio_job.get()}


def current_gather() -> asyncio.Future[Any] | None:
    """Returns the `gather` that created the current task."""
    task: Any = asyncio.current_task()
    if not is_gathered(task):
        return None
    return _captured((callback for callback, _ in task._callbacks or ()), "gather", "outer")


def has_failed(future: Future[Any] | asyncio.Future[Any]) -> bool:
    """Whether a finished future delivers no result. Its exception is not marked as retrieved."""
    if future.cancelled() or getattr(future, "_exception", None) is not None:
        return True
    waiter = _captured(getattr(future, "_done_callbacks", ()), "_chain_future", "destination")
    return waiter is not None and waiter.cancelled()


def _captured(callbacks: Iterable[Any], function: str, name: str) -> asyncio.Future[Any] | None:
    """Returns a variable of the asyncio function that defined one of the callbacks."""
    for callback in filter(inspect.isfunction, callbacks):
        if callback.__qualname__.startswith(f"{function}.<locals>."):
            cells = dict(
                zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
            )
            if name in cells:
                value: asyncio.Future[Any] | None = cells[name].cell_contents
                return value
    return None
