"""Requests for several locks, for asyncio."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

from .._base import BaseClient, BaseLockAll
from .._errors import LockkeeperError
from .._options import check_callback
from .._self_wait import guarded
from .._types import QueuePosition
from .._users import current_user
from ._family import install
from ._lock import Lock
from ._wait import wait


class LockAllRequest(BaseLockAll):
    """A request for several locks. If one is lost, its `async with` block is cancelled."""

    _exits: AsyncExitStack[bool | None]

    def __init__(
        self,
        client: BaseClient,
        options: dict[str, Any],
        on_wait: Callable[[QueuePosition], object] | None,
    ) -> None:
        if on_wait is not None:
            check_callback("on_wait", on_wait, allow_async=True)
        super().__init__(client, options)
        self._on_wait = on_wait

    async def __aenter__(self) -> dict[str, Lock]:
        self._claim()
        async with AsyncExitStack() as exits:
            exits.callback(self._in_use.release)
            locks = {lock.name: lock for lock in await self._acquire(exits)}
            for lock in locks.values():
                await exits.enter_async_context(lock)
            self._exits = exits.pop_all()
            return locks

    async def __aexit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        calls = self._exit_calls
        try:
            await self._exits.__aexit__(kind, error, traceback)
        finally:
            for lock, call in calls:
                try:
                    await wait(call)
                except LockkeeperError as failure:
                    lock._handle_exit_failure(failure, error)

    async def _acquire(self, exits: AsyncExitStack[bool | None]) -> list[Lock]:
        install()
        client, user = self._client._start(), current_user()
        session = client.session_id
        on_wait = guarded(client, self._options, self._on_wait)
        call = client.acquire_all(self._options, on_wait is not None)
        # If the entry of one lock fails, the later ones have no exit of their own.
        exits.callback(call.abort)
        try:
            holds = await wait(call, on_wait)
            locks = [self._adopt(Lock(hold)) for hold in holds]
            self._client._check_outer_locks(session, locks[0]._hold, user)
            return locks
        except BaseException as error:
            if (cleanup := self._client._withdraw(call, error)) is not None:
                await wait(cleanup)
            raise
