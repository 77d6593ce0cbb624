"""The client for blocking code."""

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from zoneinfo import ZoneInfo

from ._base import SLOW_CLOSE, BaseClient
from ._lock import LockRequest
from ._lock_all import LockAllRequest
from ._once import OnceRequest
from ._options import NO_INPUT, lock_options, once_options, set_options
from ._signals import in_gevent_hub, in_signal_handler
from ._types import Duration, QueuePosition
from ._users import current_user, uses_of
from ._wait import Cancellation, wait

# How often `close` in a signal handler checks the locks of other threads, in seconds.
_POLL_INTERVAL = 0.02


class Client(BaseClient):
    """A client for one cluster. Its locks share one session, which a background thread renews.

    A client is thread-safe. In a forked child, it opens a separate session on first use.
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
        cancel: Cancellation | None = None,
        warn_in_transaction: bool = True,
    ) -> LockRequest:
        """Creates a request for an exclusive or shared lock. Use it in a `with` statement.

        `timeout` covers connecting and queueing. It is unlimited by default, and 0 does not queue.
        After `max_hold`, the lock is reported as lost, and released when its block ends. `purpose`
        is shown to waiters. `on_wait` runs in the waiting thread when the request is queued.
        `warn_in_transaction=False` allows the request inside a Django transaction.
        """
        return LockRequest(
            self,
            lock_options(name, timeout, purpose, max_hold, shared),
            on_wait,
            cancel,
            warn_in_transaction,
        )

    def lock_all(
        self,
        names: Iterable[str],
        *,
        timeout: Duration | None = None,
        max_hold: Duration | None = None,
        purpose: str = "",
        on_wait: Callable[[QueuePosition], object] | None = None,
        cancel: Cancellation | None = None,
        warn_in_transaction: bool = True,
    ) -> LockAllRequest:
        """Creates a request for all of 1 to 1,000 exclusive locks. Sets cannot deadlock."""
        return LockAllRequest(
            self,
            set_options(names, timeout, purpose, max_hold),
            on_wait,
            cancel,
            warn_in_transaction,
        )

    def lock_any(
        self,
        names: Iterable[str],
        *,
        timeout: Duration | None = None,
        max_hold: Duration | None = None,
        purpose: str = "",
        on_wait: Callable[[QueuePosition], object] | None = None,
        cancel: Cancellation | None = None,
        warn_in_transaction: bool = True,
    ) -> LockRequest:
        """Creates a request for one of 1 to 1,000 exclusive locks. `Lock.name` identifies it."""
        return LockRequest(
            self,
            set_options(names, timeout, purpose, max_hold),
            on_wait,
            cancel,
            warn_in_transaction,
        )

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
        cancel: Cancellation | None = None,
        warn_in_transaction: bool = True,
    ) -> LockRequest:
        """Creates a request for `take` permits of a semaphore that has `permits` in total."""
        options = lock_options(name, timeout, purpose, max_hold, permits=(take, permits))
        return LockRequest(self, options, on_wait, cancel, warn_in_transaction)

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
        cancel: Cancellation | None = None,
        warn_in_transaction: bool = True,
    ) -> OnceRequest:
        """Creates a request to run a job once per key, interval (`every`) or crontab `schedule`.

        A later request with a different `input` raises `InputMismatch`. A one-time key expires
        after `keep`, and by default never. For a recurring job, `keep` limits only the result.
        `force` makes an extra run, whose result is not stored.
        `repeat_interrupted` retries an interrupted run, so its work may be done twice.
        `start_delay` is the longest delay between a scheduled time and the call.
        `self_repairing` declares that a completed run repairs earlier failed and missed times.
        """
        options = once_options(
            key, input, every, keep, schedule, tz, start_delay, self_repairing, change_schedule,
            force, repeat_interrupted, timeout, purpose, max_hold,
        )  # fmt: skip
        return OnceRequest(self, options, on_wait, cancel, warn_in_transaction)

    def close(self, *, drain: Duration | None = None) -> bool:
        """Cancels waiting requests, releases the caller's own locks, and ends the session.

        Other threads and tasks get one TTL to release their locks. After that, those locks are
        reported as lost and left to expire, and the result is False. With `drain`, all holders and
        waiting requests get that long instead.

        In a signal handler that has interrupted a holder, the call waits only for other threads and
        returns False. The interrupted locks pass on when their blocks end.
        """
        if any(use.is_on_main_thread for use in uses_of(self._native)) and in_signal_handler():
            self._close_in_handler(drain)
            return False
        user = current_user()
        call = self._start_close(drain, user)
        if (is_idle := wait(call, timeout=SLOW_CLOSE if drain is None else None)) is None:
            self._log_slow_close()
            is_idle = wait(call)
        wait(self._release_own(user))
        return bool(is_idle)

    def _close_in_handler(self, drain: Duration | None) -> None:
        call, log_at = self._start_close(drain, None), None
        if drain is None:
            log_at = time.monotonic() + SLOW_CLOSE
            for use in uses_of(self._native):
                if use.thread in (threading.current_thread(), threading.main_thread()):
                    use.hold.report_closed()
        if in_gevent_hub():
            return
        while self._is_used_by_other_threads() and wait(call, timeout=_POLL_INTERVAL) is None:
            if log_at is not None and time.monotonic() >= log_at:
                self._log_slow_close(in_handler=True)
                log_at = None
        wait(self._native.flush())

    def _is_used_by_other_threads(self) -> bool:
        uses, stats = uses_of(self._native), self.stats()
        # The statistics include jobs whose outcome is still being recorded.
        active = max(stats.held, len(uses)) + stats.waiting
        return active > sum(use.is_on_main_thread for use in uses)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, KeyboardInterrupt):
            # The client continues to close in the background.
            wait(self._start_close(None, current_user()).detach())
        else:
            self.close()


def connect(
    url: str | None = None,
    *,
    ttl: Duration | None = None,
    connect_timeout: Duration | None = None,
    labels: Mapping[str, str] | None = None,
) -> Client:
    """Connects to a cluster. The URL defaults to the environment variable `LOCKKEEPER_URL`.

    `ttl` is how long the cluster keeps the locks without a heartbeat, and `connect_timeout` is how
    long a call waits for an available server. Both default to 10 s. `labels` describe the session
    to operators.
    """
    client = Client(url, ttl=ttl, connect_timeout=connect_timeout, labels=labels)
    wait(client._start().connect())
    return client
