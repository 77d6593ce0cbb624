"""Run-once jobs for asyncio."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, overload

from .. import _native
from .._advice import check_interval_replay
from .._base import BaseAttempt, BaseClient, BaseInterrupted, can_wait, check_resolution, done_of
from .._errors import LockkeeperError
from .._json import encode_result
from .._options import check_callback, check_finished
from .._results import converter
from .._self_wait import guarded
from .._types import Done, QueuePosition, Resolution
from .._users import current_user
from ._django_writes import DjangoWrites
from ._family import install
from ._lock import Lease
from ._supervisor import Supervisor, supervised
from ._wait import resolved, wait


async def _store(hold: _native.Hold, result: object) -> Any:
    encoded = encode_result(hold.name, result)
    decoded = json.loads(encoded)
    await _complete(hold, encoded, decoded)
    return decoded


async def _complete(hold: _native.Hold, encoded: str | None, result: object) -> None:
    try:
        await wait(hold.done(encoded))
    except LockkeeperError as error:
        error.result = result
        raise


class Attempt(Lease, BaseAttempt):
    """A run that this client has started. It holds the key's lock until its outcome is recorded.

    If the lock is lost, its `async with` block is cancelled and raises `LockLost`. Leaving the
    block without an outcome leaves the key interrupted.
    """

    _watcher: Supervisor | None = None
    _checks_transactions = True

    def __init__(self, hold: _native.Hold) -> None:
        super().__init__(hold)
        self._django_writes = DjangoWrites()

    async def done(self, result: object = None) -> Any:
        """Stores the result as JSON of at most 32 KiB. Returns it as later callers will see it.

        After `NoResult`, it can be called with another result. Otherwise, the run is recorded as
        completed without a result when the attempt ends.
        """
        self._mark_completed(result)
        async with self._recording():
            await self._check_committed()
            self._stored = (await _store(self._hold, result),)
        return self._stored[0]

    async def undone(self) -> None:
        """Records that the attempt had no effect, so that the next caller runs the job."""
        async with self._recording():
            await wait(self._hold.undone())

    async def failed(self, message: str = "") -> None:
        """Records that the job failed and may be partly done. The key becomes interrupted."""
        async with self._recording():
            await wait(self._start_failure(message))

    async def _check_committed(self) -> None:
        """Withdraws the completion if a transaction in which the work wrote is still open."""
        self._use.is_completed = False
        await self._session_writes.check_async("once")
        await self._django_writes.check()
        self._use.is_completed = True

    @contextlib.asynccontextmanager
    async def _recording(self) -> AsyncIterator[None]:
        """Waits for the block's work first, because recording an outcome releases the lock."""
        cancellation = None if self._watcher is None else await self._watcher.join()
        self._use.is_recording = True
        try:
            yield
        finally:
            self._use.is_recording = False
            if cancellation is not None:
                raise cancellation

    async def __aenter__(self) -> Attempt:
        if self._watcher is not None:
            raise RuntimeError(f"the attempt at {self.name} is already used in a block")
        self._use.enter()
        if self._checks_transactions:
            self._session_writes.start()
            # This precedes the block, which would otherwise wait for the observer's thread.
            self._django_writes.start()
        self._watcher = Supervisor(self._use)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._session_writes.stop()
        self._django_writes.stop()
        watcher, self._watcher = self._watcher, None
        is_interrupted = watcher is not None and watcher.stop(error)
        if watcher is not None and (cancellation := await watcher.join()) is not None:
            await self._leave(cancellation, is_interrupted=False)
            raise cancellation
        await self._leave(error, is_interrupted=is_interrupted)

    async def _leave(self, error: BaseException | None, *, is_interrupted: bool) -> None:
        if is_interrupted:
            self._use.end()
            self.check()
        if self._must_complete(error):
            await _complete(self._hold, None, self._result)
        elif (call := self._start_exit(error)) is not None:
            # The key is interrupted even if the failure cannot be recorded.
            with contextlib.suppress(LockkeeperError):
                await wait(call)


class Interrupted(BaseInterrupted):
    """An earlier run whose outcome is unknown. It holds the key's lock until it is resolved."""

    _checks_transactions = True

    async def again(self) -> Attempt:
        """Records that the earlier attempts had no effect, and starts a new attempt."""
        attempt = Attempt(await wait(self._hold.again()))
        attempt._checks_transactions = self._checks_transactions
        return attempt

    async def done(self, result: object = None) -> Any:
        """Records that the run did complete. Returns the result as later callers will see it."""
        return await _store(self._hold, result)

    async def undone(self) -> None:
        """Records that the earlier attempts had no effect, so that the next caller runs the job."""
        await wait(self._hold.undone())

    async def __aenter__(self) -> Interrupted:
        self._use.enter()
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        # After `again`, nothing may delay the new attempt on its way to the caller.
        was_open = self._hold.open
        self.release()
        if was_open and can_wait(error):
            await wait(self._hold.flush())


Resolver = Callable[[Interrupted], Awaitable[Resolution] | Resolution]


class OnceRequest:
    """A request to run a job once. Call `run` or `begin` to send it."""

    def __init__(
        self,
        client: BaseClient,
        options: dict[str, Any],
        on_wait: Callable[[QueuePosition], object] | None,
        warn_in_transaction: bool = True,
    ) -> None:
        if on_wait is not None:
            check_callback("on_wait", on_wait, allow_async=True)
        self._client = client
        self._options = options
        self._on_wait = on_wait
        self._warns = warn_in_transaction

    @overload
    async def run[T](
        self,
        work: Callable[[Attempt], object],
        *,
        resolve: Resolver | None = None,
        on_replay: Callable[[Done], object] | None = None,
        result_type: type[T],
    ) -> T: ...

    @overload
    async def run(
        self,
        work: Callable[[Attempt], object],
        *,
        resolve: Resolver | None = None,
        on_replay: Callable[[Done], object] | None = None,
        result_type: object = Any,
    ) -> Any: ...

    async def run(
        self,
        work: Callable[[Attempt], object],
        *,
        resolve: Resolver | None = None,
        on_replay: Callable[[Done], object] | None = None,
        result_type: object = Any,
    ) -> Any:
        """Runs `work(attempt)` unless the job has run, and returns the result decoded from JSON.

        With `result_type`, the result is converted to that type, for the first caller too.
        `on_replay` receives the earlier run if this call returns its result instead of running.

        If `work` raises an exception, the key becomes interrupted. So it does if `work` returns
        after a cancellation or a revocation, unless it has called `attempt.done`. For an
        interrupted key, `run` raises `RunInterrupted`, or calls `resolve`, which returns
        `Done(result)` or `AGAIN`.

        If an operator has paused the job, a call that would start a run raises `Paused`.
        """
        check_callback("work", work, allow_async=True)
        if resolve is not None:
            check_callback("resolve", resolve, allow_async=True)
        if on_replay is not None:
            check_callback("on_replay", on_replay, allow_async=True)
        convert = converter(self._options["key"], result_type)
        begun = await self.begin()
        if isinstance(begun, Interrupted):
            begun = await _resolve(begun, resolve)
        if isinstance(begun, Done):
            if on_replay is not None:
                await resolved(on_replay(begun))
            elif self._options["every"] is not None:
                check_interval_replay(self._options["key"])
            return convert(begun.result)
        begun._is_unscoped = False
        async with begun as attempt:
            attempt.check()
            # The job may be part of the cleanup after an earlier cancellation.
            earlier = _cancellations()

            result = check_finished("work", await resolved(work(attempt)))

            if attempt._hold.open or attempt.state != "released":
                if not attempt._use.is_completed:
                    attempt._check_not_stopped(was_cancelled=_cancellations() > earlier)
                return convert(await attempt.done(result))
            # The work has recorded the outcome itself.
            return convert(attempt._stored[0]) if attempt._stored else result

    async def begin(self) -> Done | Attempt | Interrupted:
        """Acquires the key's lock and returns the state of the key."""
        install()
        client = self._client._start()
        session = client.session_id
        on_wait = guarded(client, self._options, self._on_wait)
        call = client.begin(self._options, on_wait is not None)
        try:
            begun = await wait(call, on_wait)
            if isinstance(begun, _native.Hold):
                self._client._check_outer_locks(session, begun, current_user())
                run = Interrupted(begun) if begun.interrupted else Attempt(begun)
                run._checks_transactions = self._warns
                return run
            return done_of(self._options["key"], begun)
        except BaseException as error:
            if (cleanup := self._client._withdraw(call, error)) is not None:
                await wait(cleanup)
            raise

    def __repr__(self) -> str:
        return f"<OnceRequest {self._options['key']!r}>"


def _cancellations() -> int:
    """Counts the current task's cancellations. A timeout or a task group withdraws its own."""
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


async def _resolve(interrupted: Interrupted, resolve: Resolver | None) -> Done | Attempt:
    async with interrupted:
        if resolve is None:
            raise interrupted._error()
        async with supervised(interrupted._use):
            resolution: Resolution = await resolved(resolve(interrupted))
        check_resolution(resolution)
        if isinstance(resolution, Done):
            return Done(await interrupted.done(resolution.result))
        return await interrupted.again()
