"""A transaction that this package has opened on one database, and the jobs whose data it has."""

import itertools
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import IntegrityError, connections, transaction

from .._scope import Fate, Job

_SAVEPOINT = re.compile(
    r"\s*(SAVEPOINT|RELEASE|ROLLBACK\s+TO)\s+(?:SAVEPOINT\s+)?[\"`]?(\w+)", re.IGNORECASE
)


def mysql_isolation_level(alias: str) -> str:
    """Django sets the attribute when it connects. Without a level, the server's default applies."""
    return getattr(connections[alias], "isolation_level", None) or "REPEATABLE READ"


class Database:
    """Watches the SQL statements, because Django reports no rollback to a savepoint."""

    def __init__(self, alias: str, running: list[Job]) -> None:
        self.connection = connections[alias]
        self.fate = Fate.UNKNOWN
        self.has_snapshot = False
        # The jobs with statements that have not been rolled back, and the time of the first one.
        self.jobs: dict[Job, int] = {}
        self._running = running
        self._clock = itertools.count(1)
        self._savepoints: dict[str, int] = {}
        self._isolation_level: str | None = None

    @contextmanager
    def transaction(self) -> Iterator[None]:
        connection, is_in_test_case = self.connection, self.connection.in_atomic_block
        try:
            with transaction.atomic(connection.alias, durable=True):
                if not is_in_test_case:
                    # This runs before the application's hooks, which can raise an exception.
                    connection.on_commit(self._mark_committed)
                # The application's wrappers remove themselves from the end of the list.
                connection.execute_wrappers.insert(0, self._observe)
                try:
                    yield
                except BaseException:
                    self.fate = Fate.ROLLED_BACK
                    raise
                finally:
                    connection.execute_wrappers.remove(self._observe)
                if connection.needs_rollback:
                    self.fate = Fate.ROLLED_BACK
        except IntegrityError:
            if self.fate is Fate.UNKNOWN:
                # A deferred constraint has rejected the commit.
                self.fate = Fate.ROLLED_BACK
            raise
        if self.fate is Fate.UNKNOWN and is_in_test_case:
            self._mark_committed()

    def mark_used(self) -> None:
        self.has_snapshot = True
        for job in self._running:
            self.jobs.setdefault(job, next(self._clock))

    def check_usable(self) -> None:
        """Raises an error if PostgreSQL would turn the commit into a rollback."""
        self._query("SELECT 1" + self.connection.features.bare_select_suffix)

    def isolation_level(self) -> str:
        if self._isolation_level is None:
            if self.connection.vendor == "postgresql":
                self._isolation_level = self._query("SHOW transaction_isolation")
            elif self.connection.vendor == "mysql":
                self._isolation_level = mysql_isolation_level(self.connection.alias)
            else:
                # SQLite rejects a write from an old snapshot itself.
                self._isolation_level = "READ COMMITTED"
        return self._isolation_level

    def _query(self, sql: str) -> str:
        running, self._running = self._running, []
        try:
            with self.connection.cursor() as cursor:
                cursor.execute(sql)
                return str(cursor.fetchone()[0])
        finally:
            self._running = running

    def _mark_committed(self) -> None:
        self.fate = Fate.COMMITTED

    def _observe(self, execute: Callable[..., Any], sql: object, *arguments: Any) -> Any:
        if not isinstance(sql, str) or (match := _SAVEPOINT.match(sql)) is None:
            self.mark_used()
            return execute(sql, *arguments)
        result, command, name = execute(sql, *arguments), match[1].upper(), match[2].lower()
        if command == "SAVEPOINT":
            self._savepoints[name] = next(self._clock)
        elif command == "RELEASE":
            self._savepoints.pop(name, None)
        else:
            self._revert(self._savepoints.get(name))
        return result

    def _revert(self, since: int | None) -> None:
        for job, first_use in self.jobs.copy().items():
            if since is None or first_use > since:
                job.is_reverted |= not job.is_running
                # After a rollback to an unknown savepoint, the data may still exist.
                if since is not None:
                    del self.jobs[job]
