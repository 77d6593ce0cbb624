"""Runs the function of a `once` decorator in a transaction's scope."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ._advice import check_interval_replay
from ._base import BaseAttempt, BaseInterrupted, check_resolution
from ._decorators import JobDefinition, as_current
from ._default import default_client
from ._errors import NoResult
from ._json import encode_result
from ._options import check_completed
from ._results import converter
from ._scope import Job, Scope
from ._types import Done


@dataclass(frozen=True)
class ScopedJob:
    definition: JobDefinition
    using: Any
    fence: bool
    retry_after_rollback: bool

    def call(
        self, scope: Scope, key: str, work: Callable[[BaseAttempt], object], args: Any, kwargs: Any
    ) -> Any:
        """Returns the job's result. The scope records the outcome when the transaction ends."""
        definition = self.definition
        convert, options = converter(key, definition.result_type), definition.request(args, kwargs)
        job = scope.begin(definition.client or default_client(), key, options)
        if isinstance(job, Done):
            done = job
        else:
            try:
                resolve = definition.callback("resolve", args, kwargs)
                if isinstance(job.run, BaseInterrupted):
                    job = self._resolve(scope, job, resolve)
                if isinstance(job.run, BaseAttempt):
                    return convert(self._attempt(scope, job, job.run, work, resolve is not None))
            finally:
                job.is_running = False
            done = Done(job.result)
        if (on_replay := definition.callback("on_replay", args, kwargs)) is not None:
            scope.complete(on_replay(done))
        elif options.get("every") is not None:
            check_interval_replay(key)
        return convert(done.result)

    def _resolve(self, scope: Scope, job: Job, resolve: Callable[[Any], Any] | None) -> Job:
        run: Any = job.run
        if resolve is None:
            raise run._error()
        run._use.enter()
        with scope.resolving(job, self.using, self.fence):
            check_resolution(resolution := scope.complete(resolve(run)))
        if not isinstance(resolution, Done):
            return scope.again(job)
        _keep_result(job, resolution.result)
        job.has_returned = True
        return job

    def _attempt(
        self,
        scope: Scope,
        job: Job,
        attempt: BaseAttempt,
        work: Callable[[BaseAttempt], object],
        has_resolver: bool,
    ) -> object:
        attempt._is_unscoped, attempt._is_in_transaction = False, True
        attempt._mark_entered("remove the inner with statement")
        has_result = False
        try:
            with as_current(attempt), scope.running(job, self.using, self.fence):
                attempt.check()
                job.has_other_effects = not self.retry_after_rollback
                check_completed(result := work(attempt))
                attempt.check()
                has_result = True
        except BaseException:
            # After a failed commit hook, a resolver decides, because it may repeat the hook's work.
            if has_result and scope.has_committed() and not has_resolver:
                job.has_returned = True
                with suppress(NoResult):
                    _keep_result(job, result)
            raise
        # If its data commits, the job completes even without a result that can be stored.
        job.has_returned = True
        return _keep_result(job, result)


def _keep_result(job: Job, result: object) -> object:
    job.encoded = encode_result(job.run._hold.name, result)
    job.result = json.loads(job.encoded)
    return job.result
