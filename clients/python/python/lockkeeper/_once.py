"""Run-once jobs for blocking code."""

import contextlib
import json
from collections.abc import Callable
from typing import Any, overload

from . import _native
from ._advice import check_interval_replay
from ._base import BaseAttempt, BaseClient, BaseInterrupted, can_wait, check_resolution, done_of
from ._errors import Cancelled, LockkeeperError
from ._json import encode_result
from ._lock import Lease
from ._open_transactions import check_django
from ._options import check_callback, check_finished
from ._results import converter
from ._self_wait import guarded
from ._types import Done, QueuePosition, Resolution
from ._users import current_user
from ._wait import Cancellation, wait


def _store(hold: _native.Hold, result: object) -> Any:
    encoded = encode_result(hold.name, result)
    decoded = json.loads(encoded)
    _complete(hold, encoded, decoded)
    return decoded


def _complete(hold: _native.Hold, encoded: str | None, result: object) -> None:
    try:
        wait(hold.done(encoded))
    except LockkeeperError as error:
        error.result = result
        raise


class Attempt(Lease, BaseAttempt):
    """A run that this client has started. It holds the key's lock until its outcome is recorded.

    Leaving its `with` block without an outcome leaves the key interrupted.
    """

    _checks_transactions = False

    def done(self, result: object = None) -> Any:
        """Stores the result as JSON of at most 32 KiB. Returns it as later callers will see it.

        After `NoResult`, it can be called with another result. Otherwise, the run is recorded as
        completed without a result when the attempt ends.
        """
        if self._checks_transactions:
            check_django("once")
            self._session_writes.check("once")
        self._mark_completed(result)
        self._stored = (_store(self._hold, result),)
        return self._stored[0]

    def undone(self) -> None:
        """Records that the attempt had no effect, so that the next caller runs the job."""
        wait(self._hold.undone())

    def failed(self, message: str = "") -> None:
        """Records that the job failed and may be partly done. The key becomes interrupted."""
        wait(self._start_failure(message))

    def __enter__(self) -> Attempt:
        self._mark_entered("remove the inner with statement")
        if self._checks_transactions:
            self._session_writes.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._session_writes.stop()
        if self._must_complete(error):
            _complete(self._hold, None, self._result)
        elif (call := self._start_exit(error)) is not None:
            # The key is interrupted even if the failure cannot be recorded.
            with contextlib.suppress(LockkeeperError):
                wait(call)


class Interrupted(BaseInterrupted):
    """An earlier run whose outcome is unknown. It holds the key's lock until it is resolved."""

    _checks_transactions = False

    def again(self) -> Attempt:
        """Records that the earlier attempts had no effect, and starts a new attempt."""
        call = self._hold.again()
        try:
            attempt = Attempt(wait(call))
            attempt._checks_transactions = self._checks_transactions
            return attempt
        except BaseException:
            call.abort()
            raise

    def done(self, result: object = None) -> Any:
        """Records that the run did complete. Returns the result as later callers will see it."""
        return _store(self._hold, result)

    def undone(self) -> None:
        """Records that the earlier attempts had no effect, so that the next caller runs the job."""
        wait(self._hold.undone())

    def __enter__(self) -> Interrupted:
        self._use.enter()
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        # After `again`, nothing may delay the new attempt on its way to the caller.
        was_open = self._hold.open
        self.release()
        if was_open and can_wait(error):
            wait(self._hold.flush())


class OnceRequest:
    """A request to run a job once. Call `run` or `begin` to send it."""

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
        self._client = client
        self._options = options
        self._on_wait = on_wait
        self._cancel = cancel
        self._warns = warn_in_transaction

    @overload
    def run[T](
        self,
        work: Callable[[Attempt], object],
        *,
        resolve: Callable[[Interrupted], Resolution] | None = None,
        on_replay: Callable[[Done], object] | None = None,
        result_type: type[T],
    ) -> T: ...

    @overload
    def run(
        self,
        work: Callable[[Attempt], object],
        *,
        resolve: Callable[[Interrupted], Resolution] | None = None,
        on_replay: Callable[[Done], object] | None = None,
        result_type: object = Any,
    ) -> Any: ...

    def run(
        self,
        work: Callable[[Attempt], object],
        *,
        resolve: Callable[[Interrupted], Resolution] | None = None,
        on_replay: Callable[[Done], object] | None = None,
        result_type: object = Any,
    ) -> Any:
        """Runs `work(attempt)` unless the job has run, and returns the result decoded from JSON.

        With `result_type`, the result is converted to that type, for the first caller too.
        `on_replay` receives the earlier run if this call returns its result instead of running.

        If `work` raises an exception, the key becomes interrupted. So it does if `work` returns
        after `cancel` or a revocation, unless it has called `attempt.done`. For an interrupted key,
        `run` raises `RunInterrupted`, or calls `resolve`, which returns `Done(result)` or `AGAIN`.

        If an operator has paused the job, a call that would start a run raises `Paused`.
        """
        check_callback("work", work, allow_async=False)
        if resolve is not None:
            check_callback("resolve", resolve, allow_async=False)
        if on_replay is not None:
            check_callback("on_replay", on_replay, allow_async=False)
        convert = converter(self._options["key"], result_type)
        begun = self.begin()
        if isinstance(begun, Interrupted):
            begun = _resolve(begun, resolve)
        if isinstance(begun, Done):
            if on_replay is not None:
                check_finished("on_replay", on_replay(begun))
            elif self._options["every"] is not None:
                check_interval_replay(self._options["key"])
            return convert(begun.result)
        begun._is_unscoped = False
        with begun as attempt:
            attempt.check()
            if self._is_cancelled():
                attempt.undone()
                raise Cancelled("the call was cancelled before its work started")

            result = check_finished("work", work(attempt))

            if attempt._hold.open or attempt.state != "released":
                if not attempt._use.is_completed:
                    attempt._check_not_stopped(was_cancelled=self._is_cancelled())
                return convert(attempt.done(result))
            # The work has recorded the outcome itself.
            return convert(attempt._stored[0]) if attempt._stored else result

    def begin(self) -> Done | Attempt | Interrupted:
        """Acquires the key's lock and returns the state of the key."""
        client = self._client._start()
        session = client.session_id
        if self._warns:
            check_django("once")
        on_wait = guarded(client, self._options, self._on_wait, self._cancel)
        call = client.begin(self._options, on_wait is not None)
        try:
            begun = wait(call, self._cancel, on_wait)
            if isinstance(begun, _native.Hold):
                self._client._check_outer_locks(session, begun, current_user())
                run = Interrupted(begun) if begun.interrupted else Attempt(begun)
                run._checks_transactions = self._warns
                return run
            return done_of(self._options["key"], begun)
        except BaseException as error:
            if (cleanup := self._client._withdraw(call, error)) is not None:
                wait(cleanup)
            raise

    def __repr__(self) -> str:
        return f"<OnceRequest {self._options['key']!r}>"

    def _is_cancelled(self) -> bool:
        return self._cancel is not None and self._cancel.cancelled


def _resolve(
    interrupted: Interrupted, resolve: Callable[[Interrupted], Resolution] | None
) -> Done | Attempt:
    with interrupted:
        if resolve is None:
            raise interrupted._error()
        resolution = resolve(interrupted)
        check_resolution(resolution)
        if isinstance(resolution, Done):
            return Done(interrupted.done(resolution.result))
        return interrupted.again()
