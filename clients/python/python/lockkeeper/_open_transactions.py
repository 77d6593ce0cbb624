"""Rejects uses of the plain API that would end before their transaction. Imports no framework."""

import contextlib
import sys
from collections.abc import Iterable
from typing import Any

# PostgreSQL assigns an ID to a transaction at its first write.
POSTGRES_HAS_WRITTEN = "SELECT txid_current_if_assigned() IS NOT NULL"


class TransactionWarning(RuntimeWarning):
    """The error of a plain lock or job that would end before its database transaction."""


def check_django(call: str) -> None:
    """Raises inside a Django transaction. `call` is the function to use instead."""
    if django_transactions():
        raise _error("was called inside a transaction", f"lockkeeper.django.{call}")


def uses_django() -> bool:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    # The attribute exists once Django has been configured and has used a database.
    is_configured = connections is not None and "settings" in vars(connections)
    return is_configured and sys.modules["django"].VERSION >= (4, 1)


def django_transactions() -> list[Any]:
    """Returns the current thread's Django connections that are in a transaction."""
    if not uses_django():
        return []
    connections = sys.modules["django.db"].connections.all(initialized_only=True)
    return [it for it in connections if _is_in_transaction(it)]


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


def is_autocommit(connection: Any) -> bool:
    """Whether the driver of a SQLAlchemy connection commits each statement."""
    driver = connection.connection.dbapi_connection
    try:
        return bool(connection.dialect.detect_autocommit_setting(driver))
    except AttributeError, NotImplementedError:
        return getattr(driver, "autocommit", False) is True


def _is_registry(value: object) -> bool:
    orm, aio = sys.modules.get("sqlalchemy.orm"), sys.modules.get("sqlalchemy.ext.asyncio")
    kinds = (getattr(orm, "scoped_session", ()), getattr(aio, "async_scoped_session", ()))
    return issubclass(type(value), kinds)


def _has_session(scoped: Any) -> bool:
    # Flask-SQLAlchemy raises the error outside an application context.
    with contextlib.suppress(RuntimeError):
        return bool(scoped.registry.has())
    return False


def check_call(decorator: str, arguments: Iterable[object]) -> None:
    """Raises if a decorated function is called inside a transaction."""
    check_django(decorator)
    sessions = sessions_in(filter(stands_for_session, arguments), creates=False)
    if any(it.in_transaction() for it in sessions):
        raise _error("received a session that is in a transaction", _session_advice(decorator))


def stands_for_session(value: object) -> bool:
    # SQLAlchemy 1.3 lacks the method.
    session = getattr(sys.modules.get("sqlalchemy.orm"), "Session", None)
    return hasattr(session, "in_transaction") and (
        _is_registry(value) or bool(sessions_in([value]))
    )


def uncommitted_session_error(call: str, *, has_joined: bool, is_text: bool) -> TransactionWarning:
    advice = f"commit() before the work returns, or {_session_advice(call)}"
    if is_text:
        advice = f"select() for reads (SQL text can count as a write), {advice}"
    if has_joined:
        advice = (
            "a session that is bound to the Engine, because a session does not commit a "
            "transaction that its Connection has begun. In a test fixture, set "
            'join_transaction_mode="create_savepoint"'
        )
    return _error("returned before its session had committed", advice)


def second_session_error(key: str) -> TransactionWarning:
    return TransactionWarning(
        f"the job {key} wrote through a second session or connection that has not committed, so a "
        "completed job could be rolled back. Write through the job's own session, or commit the "
        "other one first"
    )


def uncommitted_django_error() -> TransactionWarning:
    return _error("wrote in its caller's open transaction", "lockkeeper.django.once")


def _session_advice(call: str) -> str:
    return f"lockkeeper.sqlalchemy.{call} (in FastAPI, locked_session)"


def _error(problem: str, advice: str) -> TransactionWarning:
    return TransactionWarning(
        f"this lock or job {problem}, so updates could be lost, or a completed job could be rolled "
        f"back. Use {advice}, or pass warn_in_transaction=False if it guards something outside the "
        "database"
    )
