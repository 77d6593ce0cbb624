"""Nested blocks that share their transactions, and hold their locks until those have ended."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from asgiref.local import Local
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.db.transaction import TransactionManagementError

from .._base import BaseClient, BaseLease, Owner
from .._internals import async_blocks
from .._open_transactions import atomic_blocks
from .._scope import (
    DEFAULT_TIMEOUT,
    Fate,
    Job,
    Scope,
    fence_digest,
    mysql_fence_error,
    snapshot_error,
    stale_token,
)
from .._users import current_user
from ._database import Database, mysql_isolation_level

# `scope` belongs to the same thread as Django's connections.
_local = Local(thread_critical=True)

_UPSERT = (
    "INSERT INTO lockkeeper_django_fence AS fence (digest, name, token) VALUES (%s, %s, %s) "
    "ON CONFLICT (digest) DO UPDATE SET token = excluded.token WHERE fence.token <= excluded.token"
)


@contextmanager
def current_scope(using: str, fence: bool) -> Iterator[DjangoScope]:
    """Joins the scope of the enclosing block, or ends a new one on exit."""
    if fence and not apps.is_installed("lockkeeper.django"):
        raise ImproperlyConfigured('add "lockkeeper.django" to INSTALLED_APPS, and run migrate')
    outer: DjangoScope | None = getattr(_local, "scope", None)
    if outer is not None and outer.blocks:
        _check_no_other_transaction(using, outer.databases)
        yield outer
        return
    _check_no_other_transaction(using, ())
    _local.scope = scope = DjangoScope(outer)
    try:
        yield scope
    except BaseException as error:
        scope.end(scope.locks, scope.jobs, error)
        raise
    else:
        scope.end(scope.locks, scope.jobs)
    finally:
        _local.scope = outer


class DjangoScope(Scope):
    def __init__(self, outer: DjangoScope | None) -> None:
        super().__init__()
        # The scope whose resolver or `on_commit` hook has started this one.
        self._outer = outer
        self.databases: dict[str, Database] = {}
        # The outermost block ends the transactions. The others have a savepoint in each of them.
        self.blocks: list[ExitStack] = []
        self._running: list[Job] = []

    def find(self, client: BaseClient, name: str) -> Any:
        return super().find(client, name) or (self._outer and self._outer.find(client, name))

    def prepare_request(self, name: str) -> float | None:
        for database in self.databases.values():
            if database.has_snapshot and (why := snapshot_error(name, database.isolation_level())):
                raise TransactionManagementError(why)
        return DEFAULT_TIMEOUT if self.blocks else None

    def has_committed(self) -> bool:
        return all(it.fate is Fate.COMMITTED for it in self.databases.values())

    def fate_of(self, job: Job) -> Fate:
        databases = self.databases.values()
        is_intact = job.has_returned and not job.is_reverted
        if is_intact and self.has_committed():
            return Fate.COMMITTED
        if all(it.fate is Fate.ROLLED_BACK for it in databases if job in it.jobs):
            return Fate.ROLLED_BACK
        return Fate.UNKNOWN

    @contextmanager
    def running(self, job: Job, using: str, fence: bool) -> Iterator[None]:
        self._running.append(job)
        try:
            with self.block([job.run], using, fence, is_function=True):
                yield
        finally:
            self._running.remove(job)

    @contextmanager
    def resolving(self, job: Job, using: str, fence: bool) -> Iterator[None]:
        with ExitStack() as exits:
            if self.blocks:
                exits.enter_context(self.running(job, using, fence))
            elif fence:
                _store_token(job.run, using)
            yield

    @contextmanager
    def block(
        self, owners: list[Owner], using: str, fence: bool, *, is_function: bool = False
    ) -> Iterator[None]:
        """A transaction or savepoint that starts at the fence, and commits only under its locks."""
        # A decorated view is exempt from `ATOMIC_REQUESTS`, so those transactions move here.
        others = [it for it in request_databases() if it != using] if is_function else []
        with ExitStack() as exits:
            for alias in self.databases:
                exits.enter_context(transaction.atomic(alias))
            self.blocks.append(exits)
            try:
                for alias in (*others, using):
                    self._open(alias)
                self.databases[using].mark_used()
                for owner in owners:
                    BaseLease(owner._hold).check()
                    if fence:
                        _store_token(owner, using)
                yield
                self._check_exit(owners)
            finally:
                self.blocks.pop()

    def _open(self, alias: str) -> None:
        if alias not in self.databases:
            database = Database(alias, self._running)
            self.blocks[0].enter_context(database.transaction())
            self.databases[alias] = database
            for block in self.blocks[1:]:
                block.enter_context(transaction.atomic(alias))

    def _check_exit(self, owners: list[Owner]) -> None:
        """Keeps a job from completing although its data rolls back, as after a handled error."""
        databases, is_outermost = self.databases.values(), len(self.blocks) == 1
        is_in_job = bool(self._running) or _is_in_plain_job()
        if any(it.connection.needs_rollback for it in databases):
            if is_in_job:
                raise TransactionManagementError(
                    "the work of a job returned, but its transaction must roll back; put a "
                    "statement whose error you handle in its own atomic() block"
                )
            for database in databases if self.jobs else ():
                database.connection.set_rollback(True)
        elif is_outermost and (is_in_job or self.jobs):
            # In an inner block, releasing the savepoint has the same effect.
            for database in databases:
                database.check_usable()
        for owner in owners:
            BaseLease(owner._hold).check()
        if is_outermost:
            self.check()


def request_databases() -> list[str]:
    return [alias for alias, it in connections.settings.items() if it["ATOMIC_REQUESTS"]]


def _is_in_plain_job() -> bool:
    uses = [*current_user().jobs, *(work.use for it in async_blocks.get() if (work := it()))]
    return any(it.is_job and it.hold.open for it in uses)


def _check_no_other_transaction(using: str, own: Iterable[str]) -> None:
    """Rejects a call whose writes would commit after the release."""
    for alias in (it for it in connections if it not in own):
        connection = connections[alias]
        if connection.in_atomic_block:
            if not atomic_blocks(connection):
                continue
        elif (alias != using and connection.connection is None) or connection.get_autocommit():
            continue
        raise TransactionManagementError(
            f"a transaction is open on the database {alias!r}, and would commit after the lock is "
            "released. Acquire the lock outside atomic(), and enable autocommit. With "
            "ATOMIC_REQUESTS, decorate the view with transaction.non_atomic_requests."
        )


def _store_token(owner: Owner, using: str) -> None:
    """Raises `LockLost` if a newer token is stored. Otherwise, locks the row until the commit."""
    is_mysql = connections[using].vendor == "mysql"
    if is_mysql and (why := mysql_fence_error(mysql_isolation_level(using))):
        raise TransactionManagementError(why)
    name, token = owner._hold.name, owner._hold.token
    store = _upsert if connections[using].vendor in ("postgresql", "sqlite") else _update_or_create
    if not store(using, name, token):
        raise stale_token(name, token, "lockkeeper_django_fence")


def _upsert(using: str, name: str, token: int) -> bool:
    with connections[using].cursor() as cursor:
        cursor.execute(_UPSERT, (fence_digest(name), name, token))
        return bool(cursor.rowcount == 1)


def _update_or_create(using: str, name: str, token: int) -> bool:
    rows, digest = apps.get_model("lockkeeper", "Fence").objects.using(using), fence_digest(name)
    row = rows.filter(digest=digest, token__lte=token)
    if row.update(token=token):
        return True

    _, is_created = rows.get_or_create(digest=digest, defaults={"name": name, "token": token})
    return bool(is_created or row.update(token=token))
