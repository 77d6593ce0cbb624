"""Uses the client of openapi-python-client."""

import os

from lockkeeper_client import Client
from lockkeeper_client import models as lk
from lockkeeper_client.api.default import get_cluster, get_lock
from lockkeeper_client.api.locks_and_jobs import (
    acquire,
    batch,
    once_begin,
    once_end,
    open_,
    release,
    renew,
)

client = Client(os.environ["API"])
NAME, TTL = "httpx", 60_000


def lock(kind: str, **options: object) -> None:
    handle = open_.sync(client=client, body=lk.Open())
    request = lk.Acquire(handle=handle.handle, name=NAME, ttl_ms=TTL, **options)
    token = acquire.sync(client=client, body=request).token
    assert renew.sync(client=client, body=handle).token == token > 2**32
    calls = [lk.BatchCall(route="renew", body=handle.to_dict())]
    assert batch.sync(client=client, body=lk.Batch(calls=calls)).results[0].status == 200
    assert get_lock.sync(client=client, name=NAME).holders[0].mode.kind == kind
    assert release.sync(client=client, body=lk.Release(handle=handle.handle)).was_held


def begin(**options: object) -> tuple[str, lk.JobState | lk.Rejection]:
    handle = open_.sync(client=client, body=lk.Open()).handle
    request = lk.BeginJob(handle=handle, name=NAME, ttl_ms=TTL, **options)
    return handle, once_begin.sync(client=client, body=request)


def job() -> None:
    handle, state = begin(input_={"cents": 1999})
    assert (state.run, state.has_result) == (True, False)
    outcome = {"outcome": lk.Outcome.COMPLETED, "result": "receipt"}
    end = lk.EndJob(handle=handle, name=NAME, token=state.token, **outcome)
    assert once_end.sync(client=client, body=end).outcome == lk.Outcome.COMPLETED
    for _, replay in begin(input_={"cents": 1999}), begin():
        assert (replay.run, replay.has_result, replay.result) == (False, True, "receipt")
    assert begin(input_="other")[1].error.code == "LK-OTHER-INPUT"


lock("exclusive")
lock("shared", mode=lk.Mode.SHARED)
lock("permits", permits=lk.Permits(take=1, of=2))
job()
assert len(get_cluster.sync(client=client).members) == 1
print("done")
