"""The client for asyncio."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any
from zoneinfo import ZoneInfo

from .._base import SLOW_CLOSE, BaseClient, can_wait
from .._options import NO_INPUT, lock_options, once_options, set_options
from .._signals import in_signal_handler
from .._types import Duration, QueuePosition
from .._users import User, current_user
from ._lock import LockRequest
from ._lock_all import LockAllRequest
from ._once import OnceRequest
from ._wait import Opening, wait


class Client(BaseClient):
    """A client for one cluster. Its locks share one session, which a background thread renews.

    A client is not bound to an event loop, and several loops can use it at once. In a forked child,
    it opens a separate session on first use.
    """

    def lock(
        self,
        name: str,
        *,
        shared: bool = False,
        timeout: Duration | None = None,
        max_hold: Duration | None = None,
        purpose: str = "",
        on_wait: Callable[[QueuePosition], object] | None = None,
    ) -> LockRequest:
        """Creates a request for `async with`. See `lockkeeper.Client.lock`."""
        return LockRequest(self, lock_options(name, timeout, purpose, max_hold, shared), on_wait)

    def lock_all(
        self,
        names: Iterable[str],
        *,
        timeout: Duration | None = None,
        max_hold: Duration | None = None,
        purpose: str = "",
        on_wait: Callable[[QueuePosition], object] | None = None,
    ) -> LockAllRequest:
        """Creates a request for all of 1 to 1,000 exclusive locks. Sets cannot deadlock."""
        return LockAllRequest(self, set_options(names, timeout, purpose, max_hold), on_wait)

    def lock_any(
        self,
        names: Iterable[str],
        *,
        timeout: Duration | None = None,
        max_hold: Duration | None = None,
        purpose: str = "",
        on_wait: Callable[[QueuePosition], object] | None = None,
    ) -> LockRequest:
        """Creates a request for one of 1 to 1,000 exclusive locks. `Lock.name` identifies it."""
        return LockRequest(self, set_options(names, timeout, purpose, max_hold), on_wait)

    def semaphore(
        self,
        name: str,
        permits: int,
        *,
        take: int = 1,
        timeout: Duration | None = None,
        max_hold: Duration | None = None,
        purpose: str = "",
        on_wait: Callable[[QueuePosition], object] | None = None,
    ) -> LockRequest:
        """Creates a request for `take` permits of a semaphore that has `permits` in total."""
        options = lock_options(name, timeout, purpose, max_hold, permits=(take, permits))
        return LockRequest(self, options, on_wait)

    def once(
        self,
        key: str,
        *,
        input: object = NO_INPUT,
        every: Duration | None = None,
        keep: Duration | None = None,
        schedule: str | None = None,
        tz: str | ZoneInfo | None = None,
        start_delay: Duration | None = None,
        self_repairing: bool = False,
        change_schedule: bool = False,
        force: bool = False,
        repeat_interrupted: bool = False,
        timeout: Duration | None = None,
        max_hold: Duration | None = None,
        purpose: str = "",
        on_wait: Callable[[QueuePosition], object] | None = None,
        warn_in_transaction: bool = True,
    ) -> OnceRequest:
        """Creates a request to run a job once. See `lockkeeper.Client.once`."""
        options = once_options(
            key, input, every, keep, schedule, tz, start_delay, self_repairing, change_schedule,
            force, repeat_interrupted, timeout, purpose, max_hold,
        )  # fmt: skip
        return OnceRequest(self, options, on_wait, warn_in_transaction)

    @inspect.markcoroutinefunction
    def close(self, *, drain: Duration | None = None) -> Coroutine[Any, Any, bool]:
        """Ends the session. See `lockkeeper.Client.close`."""
        # `wait_for` and `shield` can run the coroutine in another task.
        return self._close(drain, None if in_signal_handler() else current_user())

    async def _close(self, drain: Duration | None, user: User | None) -> bool:
        timer = asyncio.get_running_loop().call_later(SLOW_CLOSE, self._log_slow_close)
        if drain is not None:
            timer.cancel()
        try:
            is_idle = bool(await wait(self._start_close(drain, user)))
        finally:
            timer.cancel()
        await wait(self._release_own(user))
        return is_idle

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not can_wait(error):
            self._start_close(None, current_user())
        elif isinstance(error, (asyncio.CancelledError, KeyboardInterrupt)):
            # The client continues to close in the background.
            await wait(self._start_close(None, current_user()).detach())
        else:
            await self._close(None, current_user())


def connect(
    url: str | None = None,
    *,
    ttl: Duration | None = None,
    connect_timeout: Duration | None = None,
    labels: Mapping[str, str] | None = None,
) -> Opening[Client]:
    """Connects to a cluster, with `await` or `async with`. See `lockkeeper.connect`."""

    async def start() -> Client:
        client = Client(url, ttl=ttl, connect_timeout=connect_timeout, labels=labels)
        await wait(client._start().connect())
        return client

    return Opening(start)
