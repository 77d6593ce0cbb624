"""A FastAPI dependency that runs a request's SQLAlchemy transaction under a lock."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Unpack

import anyio
import anyio.to_thread
from anyio.lowlevel import RunVar
from fastapi import Depends
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

from ._decorators import RequestOptions, as_current, split_lock_options
from ._default import default_client
from ._options import set_options, signature_of
from .aio import Lease
from .aio._supervisor import supervised
from .sqlalchemy._session import connections_of
from .sqlalchemy._transactions import SessionScope, scope_of

__all__ = ["locked_session"]


# Limits the threads in which holders wait for a connection from the pool.
_CONNECTING_MAX = 40
_connecting: RunVar[anyio.CapacityLimiter] = RunVar("lockkeeper")


def locked_session(
    sessions: Callable[..., object],
    name: Callable[..., object],
    *,
    using: type | None = None,
    fence: bool = True,
    join_transaction: bool = False,
    **options: Unpack[RequestOptions],
) -> Any:
    """Returns a `Depends` for a session that holds a lock, and commits before the response.

    `sessions` is the application's session dependency, a `sessionmaker` or an `async_sessionmaker`.
    `name` is a dependency that returns a lock name, or a list of them. The request waits on the
    event loop, for 30 s by default. An exception from the endpoint rolls the transaction back.

    A transaction that an earlier dependency has left open is an error. With `join_transaction`, the
    request continues that transaction instead, and keeps its connection while it waits.
    """
    _check_name(name)
    client, request = split_lock_options(options)
    get_name = Depends(name)
    get_session = Depends(_dependency_of(sessions) if hasattr(sessions, "class_") else sessions)

    async def dependency(names: Any = get_name, session: Any = get_session) -> AsyncIterator[Any]:
        names = set_options([names] if isinstance(names, str) else names, None, "", None)["names"]
        scope, locks = scope_of(_blocking(session)), client or default_client()
        if not (join_transaction or scope.locks or scope.jobs):
            _check_no_pooled_connection(scope.session)
        plan = partial(scope.plan, locks, names, request)
        missing, settings = await _run(session, plan) if connections_of(scope.session) else plan()
        async with _transaction(session, scope), AsyncExitStack() as blocks:
            if missing:
                await scope.acquire_async(locks, missing, settings)
            owners = [scope.find(locks, it) for it in names]
            blocks.enter_context(scope.in_use(owners))
            for owner in owners:
                await blocks.enter_async_context(supervised(owner._use))
            await _run(session, lambda: scope.enter(owners, using, fence, is_new=bool(missing)))
            with as_current(Lease(owners[0]._hold)):
                yield session

    # With the default scope, FastAPI would send the response before the commit.
    return Depends(dependency, scope="function")


def _check_name(name: object) -> None:
    parameters = signature_of(name).parameters.values() if callable(name) else None
    if parameters is None or any(it.annotation is it.empty is it.default for it in parameters):
        raise TypeError(
            "name must be a function with annotated parameters, such as `account_id: int`; "
            "otherwise, the paths /1 and /01 would use different locks"
        )


def _check_no_pooled_connection(session: Session) -> None:
    # Only the application knows whether its transaction has state, such as a tenant's settings.
    if connections_of(session) - {session.bind}:
        raise InvalidRequestError(
            "an earlier dependency has left the session in a transaction, so requests that wait "
            "for the lock could exhaust the connection pool. If the endpoint needs that "
            "transaction's settings or writes, pass join_transaction=True to locked_session. "
            "Otherwise, call session.commit() at the end of that dependency, and set "
            "expire_on_commit=False if other dependencies read its objects"
        )


@asynccontextmanager
async def _transaction(session: Any, scope: SessionScope) -> AsyncIterator[None]:
    def end(action: Callable[[], None], error: BaseException | None = None) -> None:
        try:
            if scope.session.in_transaction():
                action()
        finally:
            scope.settle(error)

    try:
        yield
        await _run(session, lambda: end(scope.session.commit))
    except BaseException as error:
        await _run(session, partial(end, scope.session.rollback, error))
        raise


def _dependency_of(factory: Callable[[], Any]) -> Callable[[], AsyncIterator[Any]]:
    async def open_session() -> AsyncIterator[Any]:
        session = factory()
        try:
            yield session
        finally:
            await _run(session, _blocking(session).close)

    return open_session


def _blocking(session: object) -> Session:
    blocking = getattr(session, "sync_session", session)
    if not isinstance(blocking, Session):
        kind = type(session).__name__
        raise TypeError(f"the dependency must provide a Session or AsyncSession, not a {kind}")
    return blocking


async def _run[T](session: Any, action: Callable[[], T]) -> T:
    """Runs a database operation to its end, even if the request is cancelled meanwhile."""
    if not isinstance(session, Session):
        operation = session.run_sync(lambda _: action())
    else:
        # A holder must not wait for FastAPI's threads, which may all be waiting for the holder.
        limiter = anyio.CapacityLimiter(1) if connections_of(session) else _connecting.get(None)
        if limiter is None:
            _connecting.set(limiter := anyio.CapacityLimiter(_CONNECTING_MAX))
        operation = anyio.to_thread.run_sync(action, limiter=limiter)
    task: asyncio.Task[T] = asyncio.ensure_future(operation)
    cancellation = None
    with anyio.CancelScope(shield=True):
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError as cancelled:
                cancellation = cancelled
    if cancellation is not None:
        raise cancellation from task.exception()
    return task.result()
