"""Every use of private interfaces of CPython, asyncio, AnyIO and asgiref.

No public interface shows what a task awaits, which thread works for a future, or whether a
coroutine is handling an exception. The functions here only read. If an interface is missing, they
find nothing, and a `RuntimeWarning` reports the lost protection.
"""

from __future__ import annotations

import asyncio
import contextlib
import dis
import functools
import gc
import inspect
import sys
import warnings
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, thread
from contextvars import Context
from types import AsyncGeneratorType, CellType, CoroutineType, FrameType, GeneratorType
from typing import Any, Callable, NamedTuple, TypeVar

Function = TypeVar("Function", bound=Callable[..., Any])

_ANYIO = "anyio._backends._asyncio"
_POOLS = ("concurrent.futures.thread", _ANYIO, "asgiref.current_thread_executor")
# The coroutine functions that do nothing but run a function in a thread.
_THREAD_CALLS = {
    ("asyncio.threads", "to_thread"),
    ("asgiref.sync", "__call__"),
    ("anyio.to_thread", "run_sync"),
    ("starlette.concurrency", "run_in_threadpool"),
}
_FRAME_OWNERS: dict[type, tuple[str, str]] = {
    CoroutineType: ("cr_frame", "cr_await"),
    AsyncGeneratorType: ("ag_frame", "ag_await"),
    GeneratorType: ("gi_frame", "gi_yieldfrom"),
}
_ITERATOR_DEPTH_MAX = 4
# The `sys.monitoring` IDs that are not assigned to debuggers, coverage, profilers or optimizers.
_TOOL_IDS = (4, 3)
_WRAPPERS = (
    "async_generator_asend", "async_generator_athrow", "coroutine_wrapper", "anext_awaitable",
)  # fmt: skip


class Links(NamedTuple):
    """What a suspended task or a `gather` waits for."""

    # The futures to which it passes a cancellation.
    futures: list[asyncio.Future[Any]]
    # The futures and tasks that stand for a thread, and to which it passes no cancellation.
    threads: list[asyncio.Future[Any]]
    # The task groups that it has entered.
    groups: list[object]
    # The results of `as_completed` that it is consuming.
    iterators: list[object]


def links_of(future: asyncio.Future[Any]) -> Links:
    links = Links(list(getattr(future, "_children", ())), [], [], [])
    if not is_task(future):
        inner = _captured(_callbacks(future), "shield", "inner")
        links.threads.extend(() if inner is None else _threads_behind_shield(inner))
        return links
    if (waiter := waiter_of(future)) is not None:
        links.futures.append(waiter)
    stack = _stack(future)
    # Each of these functions is at most 2 calls away from the future.
    for frame in _frames(stack[-3:]):
        function = _function(frame)
        if function == ("asyncio.tasks", "wait_for"):
            links.futures.extend(filter(asyncio.isfuture, [_local(frame, "fut")]))
        elif function == ("asyncio.tasks", "_wait"):
            links.threads.extend(filter(job_of, _local(frame, "fs") or ()))
        elif function == ("asyncio.tasks", "_wait_for_one"):
            links.iterators.extend(_iterators_of(frame, stack))
        elif function == (_ANYIO, "run_sync_in_worker_thread"):
            links.threads.extend(filter(asyncio.isfuture, [_local(frame, "future")]))
        elif function == ("asgiref.sync", "__call__"):
            links.threads.extend(filter(job_of, filter(asyncio.isfuture, frame.f_locals.values())))
    links.groups.extend(group for group in _groups_in(stack) if _host(group) is future)
    return links


def futures_of(iterator: Any) -> list[asyncio.Future[Any]]:
    """Returns the unfinished futures of an `as_completed` call."""
    if isinstance(iterator, GeneratorType):
        futures = _local(iterator.gi_frame, "todo") if iterator.gi_frame else ()
    else:
        futures = _attribute(iterator, "_todo")
    return list(futures or ())


def is_thread(future: asyncio.Future[Any]) -> bool:
    """Whether the future or task does nothing but wait for a thread."""
    frame = getattr(_coroutine(future), "cr_frame", None)
    return job_of(future) is not None or (frame is not None and _function(frame) in _THREAD_CALLS)


def is_executing(task: object) -> bool:
    """Whether the task is on the call stack, as it is while it starts an eager task."""
    return getattr(_coroutine(task), "cr_running", False)


def is_task(future: object) -> bool:
    # Tasks that are implemented in Python do not derive from `asyncio.Task`.
    return hasattr(future, "get_coro")


def waiter_of(task: asyncio.Future[Any]) -> asyncio.Future[Any] | None:
    """Returns the future whose completion resumes the task, unless the task is ready to run."""
    return getattr(task, "_fut_waiter", None)


def has_undelivered_cancellation(task: asyncio.Future[Any]) -> bool:
    return getattr(task, "_must_cancel", False)


def context_of(task: Any) -> Context | None:
    if hasattr(task, "get_context"):
        candidates = [task.get_context()]
    else:
        candidates = [getattr(task, "_context", None), *gc.get_referents(task)]
    return next((it for it in candidates if isinstance(it, Context)), None)


def is_cleaning_up(task: asyncio.Future[Any]) -> bool:
    """Whether the task is suspended in an `except`, `finally` or exit method of a cancellation."""
    return any(map(_handles_cancellation, _stack(task)))


def tasks_of(group: object) -> set[asyncio.Future[Any]]:
    return _attribute(group, "_tasks") or set()


def is_joined(group: Any) -> bool:
    """Whether the task that entered the group waits for it, or has left it."""
    if not hasattr(group, "cancel_scope"):
        return bool(_attribute(group, "_exiting"))
    if not _attribute(group.cancel_scope, "_active"):
        return True
    frames = _frames(_stack(_host(group)))
    return any(
        _function(it) == (_ANYIO, "__aexit__") and _local(it, "self") is group for it in frames
    )


def anyio_shield() -> contextlib.AbstractContextManager[object]:
    """Keeps a cancelled AnyIO scope from cancelling the task in each event loop iteration."""
    if _ANYIO not in sys.modules:
        return contextlib.nullcontext()
    scope: contextlib.AbstractContextManager[object] = sys.modules["anyio"].CancelScope(shield=True)
    return scope


def current_job() -> Future[Any] | asyncio.Future[Any] | None:
    """Returns the future of the thread pool job that the caller runs in."""
    return next(_jobs_at(sys._getframe(), _POOLS[:2]), None)


def futures_of_running_jobs() -> set[object]:
    """Returns the asyncio futures for which a thread is working, even if they are cancelled."""
    frames = sys._current_frames().values()
    return {_destination(job) or job for frame in frames for job in _jobs_at(frame, _POOLS)}


def job_of(future: asyncio.Future[Any]) -> Future[Any] | None:
    """Returns the executor job whose result the future receives."""
    source: object = _captured(_callbacks(future), "chain_future", "source")
    return source if isinstance(source, Future) else None


def current_gather() -> asyncio.Future[Any] | None:
    """Returns the `gather` that created the current task. Nothing else can receive its result."""
    task = asyncio.current_task()
    if task is None or getattr(task, "_log_destroy_pending", True):
        return None
    return _captured(_callbacks(task), "gather", "outer")


@functools.lru_cache(maxsize=1)
def watch_finished_gathers(callback: Callable[[asyncio.Future[Any]], None]) -> None:
    """Reports each `gather` that returns a finished future, in the context of its caller.

    From Python 3.12, that happens if a child has already failed. Awaiting the result does not
    suspend, so no task ever links to the other children. Only `gather` itself is instrumented.
    """

    def on_return(_code: object, _offset: int, result: object) -> None:
        if isinstance(result, asyncio.Future) and result.done():
            callback(result)

    if sys.version_info >= (3, 12):
        monitoring, event = sys.monitoring, sys.monitoring.events.PY_RETURN
        code = getattr(inspect.unwrap(asyncio.tasks.gather), "__code__", None)
        for tool in _TOOL_IDS if code is not None else ():
            with contextlib.suppress(ValueError):
                monitoring.use_tool_id(tool, "lockkeeper")
            if monitoring.get_tool(tool) == "lockkeeper":
                monitoring.register_callback(tool, event, on_return)
                monitoring.set_local_events(tool, code, event)
                return
        _warn_missing("calls of gather (which needs the sys.monitoring tool ID 3 or 4)")


def has_failed(future: Future[Any] | asyncio.Future[Any]) -> bool:
    """Whether a finished future delivers no result. Its exception is not marked as retrieved."""
    if future.cancelled() or getattr(future, "_exception", None) is not None:
        return True
    waiter = _destination(future)
    return waiter is not None and waiter.cancelled()


def has_exited(frame: FrameType) -> bool:
    """Whether the frame's function has ended. The result is valid only if it was once false."""
    # CPython hands a frame to the garbage collector when the frame outlives its call.
    return gc.is_tracked(frame)


def has_raised(frame: FrameType) -> bool:
    """Whether a function that has ended did so with an exception."""
    operation = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return "RETURN" not in operation and "YIELD" not in operation


def returns_coroutine(function: Function) -> Function:
    """Makes a plain function count as a coroutine function, for mocks and adapters."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        vars(function)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return function


@functools.lru_cache(maxsize=16)
def check_interfaces(task_type: type) -> None:
    """Tries the interfaces on known objects, once for each type of the current task."""
    task, job = asyncio.current_task(), Future[None]()
    future = asyncio.wrap_future(job)
    attributes = ("_fut_waiter", "_must_cancel", "_log_destroy_pending", "_exception")
    results = {
        **{f"{task_type.__name__}.{name}": hasattr(task, name) for name in attributes},
        "the context of a task": context_of(task) is not None,
        "the job of an executor": job_of(future) is job and _destination(job) is future,
        "the threads of an executor": hasattr(getattr(thread, "_WorkItem", None), "run"),
        "the children of gather": links_of(asyncio.gather(future)).futures == [future],
        "the future behind shield": links_of(asyncio.shield(future)).threads == [future],
        "the futures behind wait": hasattr(asyncio.tasks, "_wait"),
        "the futures behind as_completed": _detects_iterator(future),
        "the exception that a coroutine handles": _detects_cleanup(),
    }
    job.set_result(None)
    if (anyio := sys.modules.get(_ANYIO)) is not None:
        backend = getattr(anyio, "AsyncIOBackend", anyio)
        results["the threads of AnyIO"] = hasattr(backend, "run_sync_in_worker_thread")
    if missing := [name for name, works in results.items() if not works]:
        _warn_missing(", ".join(missing))


def _detects_iterator(future: asyncio.Future[None]) -> bool:
    iterator: Any = asyncio.as_completed([future])
    with contextlib.closing(next(iterator)) as step:
        return step.__name__ == "_wait_for_one" and futures_of(iterator) == [future]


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


@functools.lru_cache(maxsize=64)
def _warn_missing(interface: str) -> None:
    warnings.warn(
        f"lockkeeper cannot inspect {interface} in this environment, so an asyncio block may "
        "release its lock before its work ends, or interrupt its cleanup; upgrade lockkeeper",
        RuntimeWarning,
        stacklevel=2,
    )


def _attribute(owner: object, name: str) -> Any:
    if not hasattr(owner, name):
        _warn_missing(f"{type(owner).__name__}.{name}")
    return getattr(owner, name, None)


def _local(frame: FrameType, name: str) -> Any:
    code = frame.f_code
    if name not in code.co_varnames and name not in code.co_cellvars:
        _warn_missing(f"the variable {name} of {code.co_name}")
    return frame.f_locals.get(name)


def _function(frame: FrameType) -> tuple[object, str]:
    return frame.f_globals.get("__name__"), frame.f_code.co_name


def _coroutine(task: Any) -> object:
    return task.get_coro() if is_task(task) and not task.done() else None


def _stack(task: object) -> list[object]:
    """Returns the coroutine of a suspended task, and those that it awaits."""
    stack: list[object] = []
    owner = _coroutine(task)
    while True:
        while type(owner) is CoroutineType:
            stack.append(owner)
            owner = owner.cr_await
        if (names := _FRAME_OWNERS.get(type(owner))) is not None:
            stack.append(owner)
            owner = getattr(owner, names[1])
        elif type(owner).__name__ in _WRAPPERS:
            owner = next(iter(gc.get_referents(owner)), None)
        else:
            return stack


def _frames(stack: list[object]) -> list[FrameType]:
    return [frame for it in stack if (frame := getattr(it, _FRAME_OWNERS[type(it)][0]))]


def _handles_cancellation(coroutine: object) -> bool:
    # The exception state follows the local variables. It had 3 parts before Python 3.11.
    error = gc.get_referents(coroutine)[-1 if sys.version_info >= (3, 11) else -2]
    seen = set()
    # A timeout has consumed the cancellation that caused it.
    while isinstance(error, BaseException) and not isinstance(error, asyncio.TimeoutError):
        if isinstance(error, asyncio.CancelledError):
            return True
        seen.add(id(error))
        error = None if id(error.__context__) in seen else error.__context__
    return False


def _groups_in(stack: list[object]) -> set[object]:
    kinds = {getattr(module, "TaskGroup", None) for module in (asyncio, sys.modules.get(_ANYIO))}
    return {it for it in _values_in(stack) if type(it) in kinds}


def _iterators_of(frame: FrameType, stack: list[object]) -> Iterator[object]:
    if sys.version_info >= (3, 13):
        yield from filter(None, [_local(frame, "self")])
    else:
        # Only the caller refers to the generator, possibly through `enumerate` or a progress bar.
        values, code = _values_in(stack), asyncio.as_completed.__code__
        for _ in range(_ITERATOR_DEPTH_MAX):
            generators = [it for it in values if type(it) is GeneratorType]
            yield from (it for it in generators if it.gi_code is code)
            wrappers = [it for it in values if type(it) is enumerate]
            values = _values_in([*generators]) + gc.get_referents(*wrappers)


def _values_in(stack: list[object]) -> list[Any]:
    # Unlike `f_locals`, this leaves no copy of the application's variables in their frames.
    values = gc.get_referents(*(stack if sys.version_info >= (3, 11) else _frames(stack)))
    return values + gc.get_referents(*[it for it in values if type(it) is CellType])


def _host(group: object) -> object:
    scope = getattr(group, "cancel_scope", None)
    return _attribute(group, "_parent_task") if scope is None else _attribute(scope, "_host_task")


def _threads_behind_shield(future: asyncio.Future[Any]) -> Iterator[asyncio.Future[Any]]:
    if is_thread(future):
        yield future
    for child in getattr(future, "_children", ()):
        yield from _threads_behind_shield(child)


def _jobs_at(
    frame: FrameType | None, pools: tuple[str, ...]
) -> Iterator[Future[Any] | asyncio.Future[Any]]:
    callee = None
    while frame is not None:
        module = frame.f_globals.get("__name__")
        # A worker that waits for its queue may still refer to its previous job.
        if frame.f_code.co_name in ("run", "_run_job") and module in pools and callee != "queue":
            values = frame.f_locals.copy()
            future = getattr(values.get("self"), "future", values.get("future"))
            if sys.version_info < (3, 13):
                # The frame caches its own copy, which would keep the job's objects alive.
                frame.f_locals.clear()
            if isinstance(future, (Future, asyncio.Future)):
                yield future
        frame, callee = frame.f_back, module


def _destination(job: object) -> asyncio.Future[Any] | None:
    return _captured(getattr(job, "_done_callbacks", ()), "chain_future", "destination")


def _callbacks(future: asyncio.Future[Any]) -> list[object]:
    if future.cancelled():
        return list(_queued_callbacks(future))
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def _queued_callbacks(future: asyncio.Future[Any]) -> Iterator[object]:
    """Returns the callbacks of a finished future, which have moved to the event loop's queue."""
    loop = future.get_loop()
    # uvloop shows its queue and its handles only to the garbage collector.
    queues = [loop._ready] if hasattr(loop, "_ready") else gc.get_referents(loop)
    for handle in [it for queue in queues if type(queue) is deque for it in list(queue)]:
        parts = gc.get_referents(handle)
        if any(type(it) is tuple and it and it[0] is future for it in parts):
            yield from parts


def _captured(callbacks: Iterable[Any], function: str, name: str) -> asyncio.Future[Any] | None:
    """Returns a variable of the asyncio function that defined one of the callbacks."""
    for callback in filter(inspect.isfunction, callbacks):
        # In Python 3.9, `gather` delegates to `_gather`.
        if callback.__qualname__.lstrip("_").startswith(f"{function}.<locals>."):
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or ()))
            if name in cells:
                value: asyncio.Future[Any] | None = cells[name].cell_contents
                return value
    return None
