"""Rejects uses of the plain API that would end before their transaction. Imports no framework."""

import contextlib
import functools
import sys
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import Any

# For each running call, whether each session transaction that it has begun may have written.
_calls: ContextVar[tuple[dict[object, bool], ...]] = ContextVar("transactions", default=())


class TransactionWarning(RuntimeWarning):
    """The error of a plain lock or job that would end before its database transaction."""


def check_django(call: str) -> None:
    """Raises inside a Django transaction. `call` is the function to use instead."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    # The attribute exists once Django has been configured and has used a database.
    if connections is None or "settings" not in vars(connections):
        return
    is_supported = sys.modules["django"].VERSION >= (4, 1)
    if is_supported and any(map(_is_in_transaction, connections.all(initialized_only=True))):
        raise _error("was called inside a transaction", f"lockkeeper.django.{call}")


def _is_in_transaction(connection: Any) -> bool:
    if connection.in_atomic_block:
        return bool(atomic_blocks(connection))
    return connection.connection is not None and not connection.get_autocommit()


def atomic_blocks(connection: Any) -> list[Any]:
    """Returns the open blocks of a Django connection, except those of a `TestCase`."""
    return [it for it in connection.atomic_blocks if not it._from_testcase]


def sessions_in(arguments: Iterable[object], *, creates: bool = True) -> list[Any]:
    """Returns the blocking SQLAlchemy session of each argument that is or stands for a session."""
    orm, aio = sys.modules.get("sqlalchemy.orm"), sys.modules.get("sqlalchemy.ext.asyncio")
    sessions = []
    value: Any
    # `isinstance` would accept mocks, and evaluate lazy objects.
    for value in arguments if orm is not None else ():
        if _is_registry(value):
            value = value() if creates or _has_session(value) else None
        if issubclass(type(value), getattr(aio, "AsyncSession", ())):
            value = value.sync_session
        if issubclass(type(value), getattr(orm, "Session", ())) and value not in sessions:
            sessions.append(value)
    return sessions


def _is_registry(value: object) -> bool:
    orm, aio = sys.modules.get("sqlalchemy.orm"), sys.modules.get("sqlalchemy.ext.asyncio")
    kinds = (getattr(orm, "scoped_session", ()), getattr(aio, "async_scoped_session", ()))
    return issubclass(type(value), kinds)


def _has_session(scoped: Any) -> bool:
    # Flask-SQLAlchemy raises the error outside an application context.
    with contextlib.suppress(RuntimeError):
        return bool(scoped.registry.has())
    return False


class CheckedCall:
    """A call of a decorated function. Creating it fails inside a transaction."""

    def __init__(self, decorator: str, arguments: Iterable[object], *, is_enabled: bool) -> None:
        self._advice = f"lockkeeper.sqlalchemy.{decorator} (in FastAPI, locked_session)"
        self._sessions = [it for it in arguments if is_enabled and _stands_for_session(it)]
        if is_enabled:
            check_django(decorator)
        if self._in_transaction():
            raise _error("received a session that is in a transaction", self._advice)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Raises if the function returns with changes that it has not committed."""
        if not self._sessions:
            yield
            return
        _listen()
        outer, has_written = _calls.get(), dict[object, bool]()
        _calls.set((*outer, has_written))
        try:
            yield
        finally:
            _calls.set(outer)
        for session in self._in_transaction():
            has_changes = (
                session.new or session.deleted or any(map(session.is_modified, session.dirty))
            )
            if has_changes or has_written.get(session.get_transaction(), True):
                raise _error("returned before its session had committed", self._advice)

    def _in_transaction(self) -> list[Any]:
        return [it for it in sessions_in(self._sessions, creates=False) if it.in_transaction()]


def _stands_for_session(value: object) -> bool:
    # SQLAlchemy 1.3 lacks the method.
    session = getattr(sys.modules.get("sqlalchemy.orm"), "Session", None)
    return hasattr(session, "in_transaction") and (
        _is_registry(value) or bool(sessions_in([value]))
    )


@functools.cache
def _listen() -> None:
    """Listens to the class, because the function may be the one that creates its session."""

    listen = sys.modules["sqlalchemy.event"].listen

    def on_create(_: object, transaction: object) -> None:
        for call in _calls.get():
            call[transaction] = False

    def on_begin(session: Any, _: object, connection: object) -> None:
        calls, transaction = _calls.get(), session.get_transaction()

        def on_execute(*arguments: Any) -> None:
            # SQL text has unknown effects.
            statement = getattr(getattr(arguments[4], "compiled", None), "statement", None)
            for call in () if getattr(statement, "is_select", False) else calls:
                call[transaction] = True

        if calls:
            listen(connection, "before_cursor_execute", on_execute)

    listen(sys.modules["sqlalchemy.orm"].Session, "after_transaction_create", on_create)
    listen(sys.modules["sqlalchemy.orm"].Session, "after_begin", on_begin)


def _error(problem: str, advice: str) -> TransactionWarning:
    return TransactionWarning(
        f"this lock or job {problem}, so updates could be lost, or a completed job could be rolled "
        f"back. Use {advice}, or pass warn_in_transaction=False if it guards something outside the "
        "database"
    )
