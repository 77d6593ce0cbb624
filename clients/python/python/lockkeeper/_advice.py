"""Warns about uses of the plain API that lose updates or runs. Imports no framework."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from ._log import logger

_SITES_MAX = 10_000
_warned: set[tuple[str, int, str]] = set()


class TransactionWarning(RuntimeWarning):
    """A plain lock or job ends before the database transaction that it runs in."""


def check_django(call: str, function: object = None) -> None:
    """Warns inside a Django transaction. `call` is the function to use instead."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    # The attribute exists once Django has been configured and has used a database.
    if connections is None or "settings" not in vars(connections):
        return
    is_supported = sys.modules["django"].VERSION >= (4, 1)
    if is_supported and any(map(atomic_blocks, connections.all(initialized_only=True))):
        _warn(f"lockkeeper.django.{call}", function)


def atomic_blocks(connection: Any) -> list[Any]:
    """Returns the open blocks of a Django connection, except those of a `TestCase`."""
    return [it for it in connection.atomic_blocks if not it._from_testcase]


def sessions_in(arguments: Iterable[object]) -> list[Any]:
    """Returns the blocking SQLAlchemy session of each argument that is or stands for a session."""
    orm, aio = sys.modules.get("sqlalchemy.orm"), sys.modules.get("sqlalchemy.ext.asyncio")
    registries = (getattr(orm, "scoped_session", ()), getattr(aio, "async_scoped_session", ()))
    sessions = []
    value: Any
    # `isinstance` would accept mocks, and evaluate lazy objects.
    for value in arguments if orm is not None else ():
        if issubclass(type(value), registries):
            value = value()
        if issubclass(type(value), getattr(aio, "AsyncSession", ())):
            value = value.sync_session
        if issubclass(type(value), getattr(orm, "Session", ())) and value not in sessions:
            sessions.append(value)
    return sessions


@contextmanager
def checking_call(call: str, function: object, arguments: Iterable[object]) -> Iterator[None]:
    """Warns if a decorated call runs in a transaction, or starts one without committing."""
    check_django(call, function)
    advice = f"lockkeeper.sqlalchemy.{call} (in FastAPI, lockkeeper.fastapi.locked_session)"
    # SQLAlchemy 1.3 lacks the method.
    sessions = [it for it in sessions_in(arguments) if hasattr(it, "in_transaction")]
    if any(it.in_transaction() for it in sessions):
        _warn(advice, function)
    for session in sessions:
        if _count_commit not in session.info:
            session.info[_count_commit] = 0
            sys.modules["sqlalchemy.event"].listen(session, "after_commit", _count_commit)
    commits = [(it, it.info[_count_commit]) for it in sessions]
    yield
    if any(it.in_transaction() and it.info.get(_count_commit) == count for it, count in commits):
        _warn(advice, function)


def _count_commit(session: Any) -> None:
    if not session.in_nested_transaction():
        session.info[_count_commit] = session.info.get(_count_commit, 0) + 1


def check_interval_replay(key: str) -> None:
    """Logs the replay of an interval job in a Celery worker, where queue delay can cause it."""
    if "celery" in sys.modules and (task := sys.modules["celery"].current_task):
        logger.warning(
            "the task %s did not run the job %s, because its interval has not passed since the "
            "last run started. Queue delay can cause this: put the scheduled time in the key "
            "instead of using every=, or pass on_replay= if skipping is intended",
            task.name,
            key,
        )


def _warn(advice: str, function: Any) -> None:
    """Warns once for each decorated function, or for each line that makes a request."""
    while hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    if (code := getattr(function, "__code__", None)) is not None:
        file, line, module = code.co_filename, code.co_firstlineno, function.__module__
    else:
        frame = sys._getframe()
        while frame.f_back and _is_library(frame.f_globals.get("__name__")):
            frame = frame.f_back
        file, line = frame.f_code.co_filename, frame.f_lineno
        module = frame.f_globals.get("__name__")
    if (file, line, advice) not in _warned and len(_warned) < _SITES_MAX:
        message = (
            "this lock or job ends before its database transaction commits, so updates can be "
            f"lost, or a completed job can be rolled back. Use {advice}, or pass "
            "warn_in_transaction=False if it guards something outside the database"
        )
        warnings.warn_explicit(message, TransactionWarning, file, line, str(module))
        _warned.add((file, line, advice))


def _is_library(module: object) -> bool:
    return str(module).partition(".")[0] in ("lockkeeper", "contextlib")
