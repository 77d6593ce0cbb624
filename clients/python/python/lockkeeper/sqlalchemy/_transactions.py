"""Ends a session's locks and jobs with its transaction, through SQLAlchemy's events.

A lock whose function or request is still running outlasts a commit or a rollback, and fences the
session's next transaction too.
"""

import inspect
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine, event, literal_column, select
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import await_only

from .._base import BaseClient, Owner
from .._errors import LockkeeperError
from .._native import Call
from .._open_transactions import second_session_error
from .._scope import DEFAULT_TIMEOUT, Fate, Job, Scope, mysql_fence_error, snapshot_error
from .._session_writes import SessionWrites
from .._types import Done
from ..aio._wait import wait
from ._fence import store_token
from ._session import can_await, connect, connections_of, refresh

# The connections that have sent a commit. A session's events do not distinguish a commit with an
# unknown outcome from a rollback.
_committing: WeakSet[Connection] = WeakSet()


@event.listens_for(Engine, "commit")
@event.listens_for(Engine, "prepare_twophase")
def _on_commit_request(connection: Connection, *_: object) -> None:
    _committing.add(connection)


def scope_of(session: Session) -> SessionScope:
    scope: SessionScope | None = vars(session).get("_lockkeeper_scope")
    if scope is None:
        scope = vars(session)["_lockkeeper_scope"] = SessionScope(session)
    return scope


class SessionScope(Scope):
    def __init__(self, session: Session) -> None:
        super().__init__()
        self.session = session
        # The number of running functions and requests that use each lock.
        self._users: Counter[Owner] = Counter()
        self._fences: dict[tuple[Owner, Engine], None] = {}
        self._is_fenced = True
        # The innermost open transaction or savepoint that has each job's data.
        self._places: dict[Job, SessionTransaction] = {}
        # The fates of the parts of each job's data whose transactions have ended.
        self._fates: WeakKeyDictionary[Job, set[Fate]] = WeakKeyDictionary()
        # The transactions of other sessions and connections that each job's work has left open.
        self._foreign: WeakKeyDictionary[Job, list[Any]] = WeakKeyDictionary()
        self._committed: SessionTransaction | None = None
        self._watched: set[Connection] = set()
        for name in ("after_begin", "before_commit", "after_commit", "after_transaction_end"):
            event.listen(session, name, getattr(self, f"_{name}"))
        for connection in connections_of(session):
            self._watch(connection)

    def is_async(self) -> bool:
        return can_await()

    def complete(self, value: Any) -> Any:
        must_await = inspect.isawaitable(value) and can_await()
        return super().complete(await_only(value) if must_await else value)

    def wait(self, call: Call) -> None:
        if can_await():
            await_only(wait(call))
        else:
            super().wait(call)

    def prepare_request(self, name: str) -> float:
        # SQLite rejects a write from an old snapshot itself.
        for connection in (it for it in self._watched if it.dialect.name != "sqlite"):
            if (why := snapshot_error(name, connection.get_isolation_level())) is not None:
                raise InvalidRequestError(why)
        # Even the first request can deadlock, through a row lock or a pool that it occupies.
        return DEFAULT_TIMEOUT

    def fate_of(self, job: Job) -> Fate:
        fates = self._fates.get(job, {Fate.ROLLED_BACK})
        return Fate.UNKNOWN if job in self._places or len(fates) > 1 else next(iter(fates))

    def begin(self, client: BaseClient, key: str, options: dict[str, Any]) -> Done | Job:
        if isinstance(begun := super().begin(client, key, options), Done):
            refresh(self.session)
        return begun

    def enter(self, owners: list[Owner], using: Any, fence: bool, *, is_new: bool) -> None:
        """Prepares the transaction for work under locks that the scope holds."""
        connection = connect(self.session, using)
        is_mysql = connection.dialect.name in ("mysql", "mariadb")
        if fence and is_mysql and (why := mysql_fence_error(connection.get_isolation_level())):
            raise InvalidRequestError(why)
        was_fenced, self._is_fenced = self._is_fenced, False
        for owner in owners if fence else ():
            self._fences[owner, connection.engine] = None
            store_token(connection, owner._hold.name, owner._hold.token)
        self._is_fenced = was_fenced
        if is_new:
            refresh(self.session)

    @contextmanager
    def in_use(self, owners: list[Owner]) -> Iterator[None]:
        self._users += Counter(owners)
        try:
            yield
        finally:
            self._users -= Counter(owners)

    @contextmanager
    def settling(self) -> Iterator[None]:
        """Ends the unused locks and jobs on exit, if no transaction is left to do that."""
        try:
            yield
        except BaseException as error:
            self.settle(error)
            raise
        self.settle()

    def settle(self, error: BaseException | None = None) -> None:
        if self.session.in_transaction():
            return
        locks = [index for index, it in self.locks.items() if not self._users[it]]
        jobs = [i for i, it in self.jobs.items() if not (it.is_running or self._users[it.run])]
        try:
            self.end(locks, jobs, error)
        finally:
            self._fences = {it: None for it in self._fences if it[0]._hold.open}

    @contextmanager
    def running(self, job: Job, using: Any, fence: bool) -> Iterator[None]:
        session = self.session
        connect(session, using)
        self._places[job] = savepoint = session.begin_nested()
        try:
            self.enter([job.run], using, fence, is_new=True)
            with self._observing(job):
                yield
            if job.is_reverted:
                raise InvalidRequestError(
                    "the work of a job returned, but its transaction was rolled back; put a "
                    "statement whose error you handle in session.begin_nested()"
                )
            if self._places.get(job) is savepoint:
                savepoint.commit()
            else:
                self._check_foreign_writes(job)
                # The job has committed a part of its data, so the rest must not roll back later.
                if session.in_transaction():
                    session.commit()
        except BaseException:
            if self._places.get(job) is savepoint:
                savepoint.rollback()
            else:
                session.rollback()
            raise

    resolving = running

    @contextmanager
    def _observing(self, job: Job) -> Iterator[None]:
        writes = SessionWrites()
        writes.start()
        try:
            yield
            self._foreign[job] = writes.open_transactions(self.session, self._watched)
        finally:
            writes.stop()

    def _check_foreign_writes(self, job: Job) -> None:
        """Keeps a job from completing before another transaction in which it wrote has ended."""
        if any(it is not None and it.is_active for it in self._foreign.get(job, ())):
            raise second_session_error(job.run._hold.name)

    def _check_usable(self) -> None:
        """Raises an error if PostgreSQL would turn the commit into a rollback."""
        for connection in self._watched:
            connection.execute(select(literal_column("1")))

    def _store_tokens(self, connection: Connection) -> None:
        for owner, engine in self._fences:
            if engine is connection.engine and owner._hold.open:
                store_token(connection, owner._hold.name, owner._hold.token)

    def _watch(self, connection: Connection) -> None:
        self._watched.add(connection)
        _committing.discard(connection)

    def _after_begin(
        self, _: Session, transaction: SessionTransaction, connection: Connection
    ) -> None:
        if transaction.parent is None:
            self._watch(connection)
            for job in (it for it in self.jobs.values() if it.is_running and it in self._fates):
                self._places.setdefault(job, transaction)
            was_fenced, self._is_fenced = self._is_fenced, False
            self._store_tokens(connection)
            self._is_fenced = was_fenced

    def _before_commit(self, session: Session) -> None:
        if not self.locks and not self.jobs:
            return
        if not session.in_nested_transaction():
            for job in self._places:
                self._check_foreign_writes(job)

        session.flush()
        if not self._is_fenced:
            for connection in self._watched:
                self._store_tokens(connection)
            self._is_fenced = True
        self._check_usable()
        self.check()

    def _after_commit(self, session: Session) -> None:
        self._committed = session.get_nested_transaction() or session.get_transaction()

    def _after_transaction_end(self, _: Session, transaction: SessionTransaction) -> None:
        parent, is_committed = transaction.parent, transaction is self._committed
        if parent is not None and not transaction.nested:
            return
        has_sent_commit = any(it in _committing for it in self._watched)
        failure = Fate.UNKNOWN if has_sent_commit else Fate.ROLLED_BACK
        for job in [job for job, place in self._places.items() if place is transaction]:
            if is_committed and parent is not None:
                self._places[job] = parent
            else:
                del self._places[job]
                self._fates.setdefault(job, set()).add(Fate.COMMITTED if is_committed else failure)
                job.is_reverted |= not is_committed
        if parent is not None:
            # A rollback to a savepoint also removes the tokens that were stored after it.
            self._is_fenced &= is_committed
            return
        self._watched.clear()
        self._is_fenced = True
        with suppress(*([] if is_committed else [LockkeeperError])):
            self.settle()
