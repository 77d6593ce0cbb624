"""Locks and run-once jobs around a Django transaction.

Each function acquires the lock, opens a transaction, checks the fencing token in the database, and
commits before it releases the lock. Add `"lockkeeper.django"` to `INSTALLED_APPS`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Callable, Generic, TypeVar, cast

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.transaction import TransactionManagementError

from .. import _decorators
from .._client import Client
from .._decorators import F, current_attempt, current_lock, is_async, wraps
from .._default import default_client
from .._errors import LockkeeperError
from .._lock import Lock
from .._names import Name
from .._once import Attempt, Interrupted
from .._options import check_completed, check_finished
from .._types import Duration
from ._transactions import (
    check_committable,
    check_preconditions,
    fenced,
    request_transactions,
    store_token,
)

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["lock", "lock_all", "locked", "once"]

T = TypeVar("T")


class _Block(Generic[T]):
    """A context manager that, unlike those of `contextlib`, cannot be used as a decorator."""

    def __init__(self, manager: AbstractContextManager[T]) -> None:
        self._manager = manager

    def __enter__(self) -> T:
        return self._manager.__enter__()

    def __exit__(self, *exception: Any) -> None:
        self._manager.__exit__(*exception)


def lock(
    name: str,
    *,
    using: str = DEFAULT_DB_ALIAS,
    fence: bool = True,
    client: Client | None = None,
    timeout: Duration | None = None,
    max_hold: Duration | None = None,
    purpose: str = "",
) -> AbstractContextManager[Lock, None]:
    """Returns a context manager for a transaction under an exclusive lock."""

    def block() -> Iterator[Lock]:
        check_preconditions(using, fence)
        locks = client or default_client()
        request = locks.lock(name, timeout=timeout, max_hold=max_hold, purpose=purpose)
        with request as held, fenced([held], using, fence):
            yield held

    return _Block(contextmanager(block)())


def lock_all(
    names: Iterable[str],
    *,
    using: str = DEFAULT_DB_ALIAS,
    fence: bool = True,
    client: Client | None = None,
    timeout: Duration | None = None,
    max_hold: Duration | None = None,
    purpose: str = "",
) -> AbstractContextManager[dict[str, Lock], None]:
    """Like `lock`, for one transaction under several locks."""

    def block() -> Iterator[dict[str, Lock]]:
        check_preconditions(using, fence)
        locks = client or default_client()
        request = locks.lock_all(names, timeout=timeout, max_hold=max_hold, purpose=purpose)
        with request as held, fenced([held[name] for name in sorted(held)], using, fence):
            yield held

    return _Block(contextmanager(block)())


def locked(
    name: Name,
    *,
    using: str = DEFAULT_DB_ALIAS,
    fence: bool = True,
    **options: Unpack[_decorators.LockOptions],
) -> Callable[[F], F]:
    """Like `lockkeeper.locked`, and runs the function in a transaction."""
    if options.get("shared") and fence:
        raise TypeError("shared holders would fence each other out; pass fence=False")

    def decorate(function: F) -> F:
        def work(*args: Any, **kwargs: Any) -> Any:
            with request_transactions(using), fenced([current_lock()], using, fence):
                return check_finished("the function", function(*args, **kwargs))

        return _guard(
            function, _decorators.locked(name, **options)(wraps(function, work)), using, fence
        )

    return decorate


def once(
    key: Name,
    *,
    using: str = DEFAULT_DB_ALIAS,
    fence: bool = True,
    retry_after_rollback: bool = False,
    resolve: Callable[..., object] | None = None,
    **options: Unpack[_decorators.OnceOptions],
) -> Callable[[F], F]:
    """Like `lockkeeper.once`, and commits the function's transaction before the job completes.

    Set `retry_after_rollback` if the function has no effect outside the transaction. An exception
    from it then lets the next call run the job, instead of leaving the key interrupted.
    """

    def fenced_resolve(run: Interrupted, *args: Any, **kwargs: Any) -> object:
        assert resolve is not None
        if fence:
            # This commits first, so that no earlier attempt can commit after the lookup.
            store_token(run.key, run.token, using)
        return resolve(run, *args, **kwargs)

    def decorate(function: F) -> F:
        def work(*args: Any, **kwargs: Any) -> Any:
            attempt, may_have_effect = cast(Attempt, current_attempt()), False
            try:
                with request_transactions(using), fenced([attempt], using, fence):
                    may_have_effect = not retry_after_rollback
                    attempt._is_in_transaction = True
                    check_completed(result := function(*args, **kwargs))
                    if not attempt._hold.open:
                        raise TransactionManagementError("the job ended its attempt; rolling back")
                    check_committable(using)
                    attempt.check()
                    may_have_effect = True
            except Exception:
                if not may_have_effect and attempt._hold.open:
                    with suppress(LockkeeperError):
                        attempt.undone()
                raise
            attempt._is_in_transaction = False
            return result

        job = _decorators.once(key, resolve=fenced_resolve if resolve else None, **options)
        return _guard(function, job(wraps(function, work)), using, fence)

    return decorate


def _guard(function: F, decorated: Callable[..., Any], using: str, fence: bool) -> F:
    if is_async(function):
        raise TypeError("Django's transactions are synchronous; use sync_to_async on the result")

    def call(*args: Any, **kwargs: Any) -> Any:
        check_preconditions(using, fence)
        return decorated(*args, **kwargs)

    view = wraps(function, call)
    for alias in connections:
        view = transaction.non_atomic_requests(alias)(view)
    return view
