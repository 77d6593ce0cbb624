"""Finds the SQLAlchemy writes that a job or a locked function has not committed.

Events report the sessions and connections that the work uses, in whichever way it has found them.
This module imports no framework.
"""

import asyncio
import contextlib
import functools
import sys
from collections.abc import Container, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from ._open_transactions import (
    POSTGRES_HAS_WRITTEN,
    is_autocommit,
    sessions_in,
    stands_for_session,
    uncommitted_session_error,
)

type Task = asyncio.Task[Any] | None
# The unflushed changes of a session. The values keep the IDs in the keys valid.
type Changes = dict[tuple[object, ...], object]

# The observers of the enclosing work.
_observers: ContextVar[tuple[SessionWrites, ...]] = ContextVar("session writes", default=())
# The observers under which a session began each transaction. Work can pass its session to a thread
# that lacks the context.
_begun_under: WeakKeyDictionary[Any, tuple[SessionWrites, ...]] = WeakKeyDictionary()


@dataclass
class _Write:
    """The statements of the work in one transaction that may have written."""

    connection: Any
    task: Task
    # Whether one of them is an INSERT, UPDATE or DELETE construct, as opposed to SQL text.
    is_certain: bool = False

    def is_uncommitted(self) -> bool:
        connection = self.connection
        try:
            if connection.dialect.name == "sqlite":
                return bool(connection.connection.driver_connection.in_transaction)
            if is_autocommit(connection):
                return False
            if connection.dialect.name == "postgresql" and not self.is_certain:
                return bool(connection.exec_driver_sql(POSTGRES_HAS_WRITTEN).scalar())
        except Exception:
            # A broken transaction reports nothing, and cannot commit.
            return True
        return True


class SessionWrites:
    """Observes one run of the work, from `start` to `stop`."""

    def __init__(self) -> None:
        self.is_running = False
        self._task: Task = None
        self._arguments: list[object] = []
        self._sessions: dict[Any, Task] = {}
        self._writes: dict[Any, _Write] = {}
        # The changes that the caller had left in each session, which are not writes of the work.
        self._inherited: dict[Any, Changes] = {}
        self._is_flushing_inherited = False
        # Whether a session has ended inside a transaction that its connection had begun.
        self._has_joined = False

    def start(self) -> None:
        if not _listen():
            return

        self.is_running, self._task = True, _current_task()
        _observers.set((*_running(), self))
        self._inherit(_flask_sessions())

    def add_arguments(self, arguments: list[object]) -> None:
        """Adds the sessions of a function's arguments. Changing a loaded object causes no event."""
        if self.is_running:
            self._arguments = [it for it in arguments if stands_for_session(it)]
            self._inherit(_sessions_of_objects(arguments))

    def stop(self) -> None:
        if self.is_running:
            self.is_running, self._task = False, None
            _observers.set(_running())
            # Background tasks keep this object in their contexts.
            for references in (self._arguments, self._sessions, self._writes, self._inherited):
                references.clear()

    def check(self, call: str) -> None:
        """Raises if a transaction in which the work wrote is open. `call` is the API to suggest."""
        if self.is_running and (self._has_unobserved_transaction() or self.open_transactions()):
            is_text = any(not it.is_certain for it in self._open_writes().values())
            raise uncommitted_session_error(call, has_joined=self._has_joined, is_text=is_text)

    def open_transactions(self, session: Any = None, connections: Container[Any] = ()) -> list[Any]:
        """Returns the transactions with writes of the work, except in the given places."""
        unflushed = [
            it.get_transaction()
            for it, task in self._sessions.copy().items()
            if it is not session and not self._is_background(task)
            if not _changes_of(it).keys() <= self._inherited.get(it, {}).keys()
        ]
        flushed = [
            transaction
            for transaction, write in self._open_writes().items()
            if write.connection not in connections and write.is_uncommitted()
        ]
        return [*unflushed, *flushed]

    async def check_async(self, call: str) -> None:
        if any(it.connection.dialect.is_async for it in self._open_writes().values()):
            await sys.modules["sqlalchemy.util"].greenlet_spawn(self.check, call)
        else:
            self.check(call)

    def on_session(self, session: Any) -> None:
        self._sessions[session] = self._writer(self._sessions.get(session, _current_task()))

    def on_flush(self, session: Any) -> None:
        """A query of the work can flush the caller's changes."""
        inherited = self._inherited.pop(session, {})
        changes = _changes_of(session) if inherited else {}
        self._is_flushing_inherited = bool(changes) and changes.keys() <= inherited.keys()

    def on_transaction_end(self, session: Any, transaction: Any) -> None:
        # A flush has its own transaction object.
        self._is_flushing_inherited = False
        if transaction.parent is not None:
            return

        self._sessions.pop(session, None)
        self._inherited.pop(session, None)

        binds = _binds_of(session) if self._open_writes() else []
        # In this mode, a test fixture wraps the session in a transaction that never commits.
        if getattr(session, "join_transaction_mode", None) == "create_savepoint":
            self._writes = {k: it for k, it in self._writes.items() if it.connection not in binds}
        elif any(it.connection in binds for it in self._open_writes().values()):
            self._has_joined = True

    def on_write(self, connection: Any, transaction: Any, *, is_certain: bool) -> None:
        if self._is_flushing_inherited:
            return

        if (write := self._writes.get(transaction)) is None:
            for ended in [it for it in self._writes.copy() if not it.is_active]:
                self._writes.pop(ended, None)
            write = self._writes[transaction] = _Write(connection, _current_task())
        write.task = self._writer(write.task)
        write.is_certain |= is_certain

    def _inherit(self, sessions: Iterable[Any]) -> None:
        for session in sessions:
            if session.in_transaction() and session not in self._sessions:
                self._sessions[session] = self._task
                self._inherited[session] = _changes_of(session)

    def _writer(self, earlier: Task) -> Task:
        """A transaction that several tasks share belongs to the work."""
        return earlier if earlier is _current_task() else self._task

    def _is_background(self, task: Task) -> bool:
        """The work's child tasks have ended before it is checked."""
        return task is not None and task is not self._task and not task.done()

    def _has_unobserved_transaction(self) -> bool:
        """A thread without the context has begun it, so its statements are unknown."""
        arguments = sessions_in(self._arguments, creates=False)
        return any(it.in_transaction() and it not in self._sessions for it in arguments)

    def _open_writes(self) -> dict[Any, _Write]:
        writes = self._writes.copy().items()
        return {key: it for key, it in writes if key.is_active and not self._is_background(it.task)}


@contextlib.contextmanager
def observing(arguments: list[object]) -> Iterator[SessionWrites]:
    """Observes a locked function, if it has received a session."""
    writes = SessionWrites()
    if any(map(stands_for_session, arguments)):
        writes.start()

    try:
        writes.add_arguments(arguments)
        yield writes
    finally:
        writes.stop()


def _running() -> tuple[SessionWrites, ...]:
    return tuple(it for it in _observers.get() if it.is_running)


def _current_task() -> Task:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def _flask_sessions() -> list[Any]:
    """Returns Flask-SQLAlchemy's `db.session`, if the application context has created it."""
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return []
    extension = flask.current_app.extensions.get("sqlalchemy")
    return sessions_in([getattr(extension, "session", None)], creates=False)


def _sessions_of_objects(values: list[object]) -> list[Any]:
    inspect = sys.modules["sqlalchemy"].inspect
    mapper = getattr(sys.modules.get("sqlalchemy.orm"), "Mapper", ())
    # Inspecting the class evaluates no lazy object.
    mapped = (it for it in values if isinstance(inspect(type(it), raiseerr=False), mapper))
    return [session for it in mapped if (session := inspect(it).session) is not None]


def _binds_of(session: Any) -> list[Any]:
    """Returns the engines and connections to which a session is bound."""
    binds = [session.bind, *getattr(session, "binds", {}).values()]
    # Flask-SQLAlchemy's session ignores those attributes, and uses the engines of its extension.
    # An override can require a mapper or an application context.
    with contextlib.suppress(Exception):
        binds.append(session.get_bind())
    return binds


def _changes_of(session: Any) -> Changes:
    changes: Changes = {(id(it),): it for it in (*session.new, *session.deleted)}
    for instance in (*session.new, *session.dirty):
        state = sys.modules["sqlalchemy"].inspect(instance)
        for attribute in (*state.mapper.column_attrs, *state.mapper.relationships):
            history = state.attrs[attribute.key].history
            for side, values in enumerate((history.added, history.deleted)):
                for value in values or ():
                    changes[id(instance), attribute.key, side, id(value)] = (instance, value)
    return changes


def _listen() -> bool:
    """Registers the listeners, and returns whether the process uses SQLAlchemy 1.4 or later."""
    if not hasattr(getattr(sys.modules.get("sqlalchemy"), "engine", None), "CursorResult"):
        return False

    _listen_to_engines()
    if hasattr(sys.modules.get("sqlalchemy.orm"), "Session"):
        _listen_to_sessions()
    return True


@functools.cache
def _listen_to_engines() -> None:
    sqlalchemy = sys.modules["sqlalchemy"]
    clauses = sqlalchemy.sql.expression
    savepoints = (
        clauses.SavepointClause,
        clauses.ReleaseSavepointClause,
        clauses.RollbackToSavepointClause,
    )

    def on_execute(connection: Any, *arguments: Any) -> None:
        if (transaction := connection.get_transaction()) is None:
            return
        if not (observers := {*_observers.get(), *_begun_under.get(transaction, ())}):
            return

        # `text().columns()` and `from_statement` wrap the statement that runs.
        compiled = getattr(arguments[3], "compiled", None)
        statement = getattr(compiled, "statement", None)
        while (inner := getattr(statement, "element", None)) is not None:
            statement = inner

        # A `select()` can write in its WITH clause.
        parts = [statement, *(it.element for it in getattr(compiled, "ctes", None) or ())]
        is_certain = any(getattr(it, "is_dml", False) for it in parts)
        is_read = getattr(statement, "is_select", False) or isinstance(statement, savepoints)
        if is_read and not is_certain:
            return

        for observer in (it for it in observers if it.is_running):
            observer.on_write(connection, transaction, is_certain=is_certain)

    sqlalchemy.event.listen(sqlalchemy.engine.Engine, "before_cursor_execute", on_execute)


@functools.cache
def _listen_to_sessions() -> None:
    def on_use(session: Any, *_: object) -> None:
        for observer in _running():
            observer.on_session(session)

    def on_begin(session: Any, _: object, connection: Any) -> None:
        if (observers := _running()) and (transaction := connection.get_transaction()):
            _begun_under[transaction] = observers

    def on_flush(session: Any, *_: object) -> None:
        for observer in _running():
            observer.on_flush(session)

    def on_transaction_end(session: Any, transaction: Any) -> None:
        for observer in _running():
            observer.on_transaction_end(session, transaction)

    listeners = {
        "after_transaction_create": on_use,
        "before_attach": on_use,
        "do_orm_execute": lambda state: on_use(state.session),
        "after_begin": on_begin,
        "before_flush": on_flush,
        "after_transaction_end": on_transaction_end,
    }
    for name, listener in listeners.items():
        sys.modules["sqlalchemy.event"].listen(
            sys.modules["sqlalchemy.orm"].Session, name, listener
        )
