"""The locks and jobs that belong to a database transaction, independently of the framework.

A lock is released after the transaction has ended. A job completes only if all of its data has
committed. The Django and SQLAlchemy modules observe the transaction, and report how it ended.
"""

import abc
import enum
import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, contextmanager
from typing import Any

from . import aio
from ._base import (
    BaseAttempt,
    BaseClient,
    BaseLease,
    BaseLock,
    Owner,
)
from ._client import Client
from ._decorators import QUIET, view
from ._errors import InputMismatch, LockkeeperError, LockLost, LockTimeout
from ._json import decode_result
from ._native import Call
from ._options import check_finished
from ._types import Done
from ._users import current_user
from ._wait import wait

# The seconds for which a request waits by default if it can be part of a deadlock.
DEFAULT_TIMEOUT = 30.0


class Fate(enum.Enum):
    """What has happened to the data of a job or a transaction."""

    COMMITTED = enum.auto()
    ROLLED_BACK = enum.auto()
    # This includes data of which only a part has committed.
    UNKNOWN = enum.auto()


class Job:
    """An attempt or a resolution whose record waits for the end of the transaction."""

    is_running = True
    has_returned = False
    # Whether a rollback to a savepoint has removed some of the job's data.
    is_reverted = False
    # Whether the job may have had an effect that a rollback does not remove.
    has_other_effects = False
    encoded: str | None = None
    result: object = None

    def __init__(self, run: Owner, input: list[object]) -> None:
        self.run, self.input = run, input

    def replay(self, input: list[object]) -> Done:
        key = self.run._hold.name
        if len({json.dumps(it, sort_keys=True) for it in input + self.input}) > 1:
            raise InputMismatch(f"{key} has already run in this transaction with another input")
        return Done(decode_result(key, (self.encoded or "").encode()), self.run._hold.token)

    def start_record(self, fate: Fate, error: BaseException | None) -> Call:
        hold = self.run._hold
        if fate is Fate.COMMITTED and self.has_returned:
            return hold.done(self.encoded)
        if not hold.open or not isinstance(self.run, BaseAttempt):
            hold.abandon()
            return hold.flush()
        if fate is Fate.ROLLED_BACK and not self.has_other_effects:
            return hold.undone()
        return self.run._start_failure("not committed" if error is None else type(error).__name__)


class Scope(abc.ABC):
    def __init__(self) -> None:
        # Both are indexed by the cluster's URL and the lock's name.
        self.locks: dict[tuple[str, str], BaseLock] = {}
        self.jobs: dict[tuple[str, str], Job] = {}

    @abc.abstractmethod
    def prepare_request(self, name: str) -> float | None:
        """Rejects a request after which reads would be stale. Returns its default timeout."""

    @abc.abstractmethod
    def fate_of(self, job: Job) -> Fate: ...

    @abc.abstractmethod
    def running(self, job: Job, using: Any, fence: bool) -> AbstractContextManager[None]:
        """Returns a fenced block whose data belongs to the job, and rolls back on an error."""

    @abc.abstractmethod
    def resolving(self, job: Job, using: Any, fence: bool) -> AbstractContextManager[None]:
        """Returns a block for a resolver, in which no earlier attempt can commit any more."""

    def has_committed(self) -> bool:
        """Whether leaving the `running` block has committed everything, even if it then raised."""
        return False

    def is_async(self) -> bool:
        """Whether requests use the asyncio API, whose results go through `complete`."""
        return False

    def complete(self, value: Any) -> Any:
        return check_finished("the function", value)

    def wait(self, call: Call) -> None:
        wait(call)

    def find(self, client: BaseClient, name: str) -> Any:
        """Returns the lock or the job's run through which the transaction holds a name."""
        index = _index(client, name)
        return self.jobs[index].run if index in self.jobs else self.locks.get(index)

    def check(self) -> None:
        """Raises `LockLost` unless everything that the transaction depends on is still held."""
        jobs = (it for it in self.jobs.values() if it.is_running or it.has_returned)
        for owner in (*self.locks.values(), *(it.run for it in jobs)):
            BaseLease(owner._hold).check()

    def plan(
        self, client: BaseClient, names: list[str], options: dict[str, Any]
    ) -> tuple[list[str], dict[str, Any]]:
        """Returns the names that cannot be re-entered, and the options for requesting them."""
        missing = []
        for name in names:
            if (held := self.find(client, name)) is None:
                missing.append(name)
            elif held._use.options.get("shared") and not options.get("shared"):
                raise RuntimeError(
                    f"this transaction holds {name} as a shared lock, which cannot become "
                    "exclusive; acquire the exclusive lock first"
                )
            else:
                BaseLease(held._hold).check()
        return missing, self._with_timeout(missing[0], options) if missing else options

    def acquire(self, client: BaseClient, names: list[str], options: dict[str, Any]) -> bool:
        """Acquires the locks that the transaction does not hold. Returns whether there were any."""
        names, options = self.plan(client, names, options)
        if names and self.is_async():
            self.complete(self.acquire_async(client, names, options))
        elif names:
            api = view(Client, client)
            with self._explaining_timeout():
                if len(names) == 1:
                    request = api.lock(names[0], **options, **QUIET)
                    self._add(client, [request._acquire(request._options, request._cancel)])
                else:
                    self._add(client, api.lock_all(names, **options, **QUIET)._acquire(ExitStack()))
        return bool(names)

    async def acquire_async(
        self, client: BaseClient, names: list[str], options: dict[str, Any]
    ) -> None:
        """Acquires the locks of a `plan`."""
        api = view(aio.Client, client)
        with self._explaining_timeout():
            if len(names) == 1:
                request = api.lock(names[0], **options)
                self._add(client, [await request._acquire(request._options, current_user())])
            else:
                self._add(client, await api.lock_all(names, **options)._acquire(AsyncExitStack()))

    def end(
        self,
        locks: Iterable[tuple[str, str]],
        jobs: Iterable[tuple[str, str]],
        error: BaseException | None = None,
    ) -> None:
        """Records the jobs and releases the locks. Raises the first failure, unless `error` is set.

        All requests are sent at once, so that no interruption or outage leaves some of them unsent.
        """
        calls: list[tuple[Call, Job | BaseLock | None]] = []
        failures: list[LockkeeperError] = []
        for job in [self.jobs.pop(it) for it in list(jobs)]:
            fate = self.fate_of(job)
            is_completed = fate is Fate.COMMITTED and job.has_returned
            calls.append((job.start_record(fate, error), job if is_completed else None))
        for lock in [self.locks.pop(it) for it in list(locks)]:
            with _collecting(failures):
                if (call := lock._start_release(error)) is not None:
                    calls.append((call, lock))
        if error is not None and not isinstance(error, Exception):
            calls = [(call.detach(), None) for call, _ in calls]
        try:
            for call, subject in calls:
                with _collecting(failures):
                    self._confirm(call, subject, error)
        except BaseException:
            for call, _ in calls:
                call.detach()
            raise
        if failures and error is None:
            raise failures[0]

    def begin(self, client: BaseClient, key: str, options: dict[str, Any]) -> Done | Job:
        """Returns the job's earlier run, which may be in this transaction, or a new `Job`."""
        api: Any = view(aio.Client if self.is_async() else Client, client)
        options = options if self.is_async() else {**options, **QUIET}
        index, input = _index(client, key), api.once(key, **options)._options["input"]
        if (earlier := self.jobs.get(index)) is not None and not earlier.is_running:
            if earlier.has_returned and not earlier.is_reverted:
                return earlier.replay(input)
            self.end((), [index])
        if self.find(client, key) is not None:
            raise RuntimeError(
                f"the job {key} would wait for its own transaction, which holds a lock or runs a "
                "job with that name; use another key"
            )
        with self._explaining_timeout():
            begun = self.complete(api.once(key, **self._with_timeout(key, options)).begin())
        if isinstance(begun, Done):
            return begun
        self.jobs[index] = Job(begun, input)
        return self.jobs[index]

    def again(self, resolved: Job) -> Job:
        """Starts a new attempt. The resolver's statements are not part of its data."""
        index = next(index for index, it in self.jobs.items() if it is resolved)
        run: Any = resolved.run
        self.jobs[index] = Job(self.complete(run.again()), resolved.input)
        return self.jobs[index]

    def _confirm(
        self, call: Call, subject: Job | BaseLock | None, error: BaseException | None
    ) -> None:
        try:
            self.wait(call)
        except LockkeeperError as failure:
            if isinstance(subject, Job):
                failure.result = subject.result
                raise
            if subject is not None:
                subject._handle_exit_failure(failure, error)

    def _add(self, client: BaseClient, locks: Iterable[BaseLock]) -> None:
        for lock in locks:
            self.locks[_index(client, lock.name)] = lock
            lock._mark_entered("it ends with its transaction")

    def _with_timeout(self, name: str, options: dict[str, Any]) -> dict[str, Any]:
        timeout = self.prepare_request(name)
        return {**options, "timeout": timeout} if options.get("timeout") is None else options

    @contextmanager
    def _explaining_timeout(self) -> Iterator[None]:
        try:
            yield
        except LockTimeout as timeout:
            if names := [name for _, name in (*self.locks, *self.jobs)]:
                timeout.args = (
                    f"{timeout.args[0]}; this transaction holds {', '.join(names[:10])}, so it may "
                    "be in a deadlock. Acquire the locks together with lock_all",
                )
            raise


def check_fence_mode(options: Mapping[str, object], fence: bool) -> None:
    if options.get("shared") and fence:
        raise TypeError("shared holders would fence each other out; pass fence=False")


def fence_digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()


def stale_token(name: str, token: int, table: str) -> LockLost:
    return LockLost(
        f"{name} is no longer held: the table {table} has a newer fencing token than {token}"
    )


def snapshot_error(name: str, isolation_level: str) -> str | None:
    """Explains why a transaction that has begun cannot request `name`, if it cannot."""
    if (level := _snapshot_level(isolation_level)) is None:
        return None
    return (
        f"cannot acquire {name} in a {level} transaction, whose snapshot may lack the previous "
        "holder's writes. Acquire all locks first with lock_all, or use READ COMMITTED"
    )


def mysql_fence_error(isolation_level: str) -> str | None:
    """Explains why the fence cannot be used on MySQL or MariaDB at this level, if it cannot."""
    if (level := _snapshot_level(isolation_level)) is None:
        return None
    return (
        f"the fence cannot be used in a {level} transaction on MySQL, whose gap locks make "
        "unrelated locks deadlock. Set the connection's isolation_level to READ COMMITTED"
    )


def _snapshot_level(isolation_level: str) -> str | None:
    level = isolation_level.upper().replace("-", " ").replace("_", " ")
    return None if level in ("READ COMMITTED", "READ UNCOMMITTED") else level


def _index(client: BaseClient, name: str) -> tuple[str, str]:
    return client._native.printable_url, name


@contextmanager
def _collecting(failures: list[LockkeeperError]) -> Iterator[None]:
    try:
        yield
    except LockkeeperError as failure:
        failures.append(failure)
