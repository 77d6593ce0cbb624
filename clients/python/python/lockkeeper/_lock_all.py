"""Requests for several locks, for blocking code."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from ._base import BaseClient, BaseLockAll
from ._errors import LockkeeperError
from ._lock import Lock
from ._open_transactions import check_django
from ._options import check_callback
from ._self_wait import guarded
from ._types import QueuePosition
from ._users import current_user
from ._wait import Cancellation, wait


class LockAllRequest(BaseLockAll):
    """A request for several locks. Its `with` block receives them as a dictionary by name."""

    _exits: ExitStack[bool | None]

    def __init__(
        self,
        client: BaseClient,
        options: dict[str, Any],
        on_wait: Callable[[QueuePosition], object] | None,
        cancel: Cancellation | None,
        warn_in_transaction: bool = True,
    ) -> None:
        if on_wait is not None:
            check_callback("on_wait", on_wait, allow_async=False)
        super().__init__(client, options)
        self._on_wait = on_wait
        self._cancel = cancel
        self._warns = warn_in_transaction

    def __enter__(self) -> dict[str, Lock]:
        self._claim()
        with ExitStack() as exits:
            exits.callback(self._in_use.release)
            locks = {lock.name: exits.enter_context(lock) for lock in self._acquire(exits)}
            self._exits = exits.pop_all()
            return locks

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        calls = self._exit_calls
        try:
            self._exits.__exit__(kind, error, traceback)
        finally:
            for lock, call in calls:
                try:
                    wait(call)
                except LockkeeperError as failure:
                    lock._handle_exit_failure(failure, error)

    def _acquire(self, exits: ExitStack[bool | None]) -> list[Lock]:
        client, user = self._client._start(), current_user()
        session = client.session_id
        if self._warns:
            check_django("lock_all")
        on_wait = guarded(client, self._options, self._on_wait, self._cancel)
        call = client.acquire_all(self._options, on_wait is not None)
        # If the entry of one lock fails, the later ones have no exit of their own.
        exits.callback(call.abort)
        try:
            holds = wait(call, self._cancel, on_wait)
            locks = [self._adopt(Lock(hold)) for hold in holds]
            self._client._check_outer_locks(session, locks[0]._hold, user)
            return locks
        except BaseException as error:
            if (cleanup := self._client._withdraw(call, error)) is not None:
                wait(cleanup)
            raise
