"""Uses the client of OpenAPI Generator's "python"."""

import os

import openapi_client as lk

client = lk.ApiClient(lk.Configuration(host=os.environ["API"]))
api, views = lk.LocksAndJobsApi(client), lk.DefaultApi(client)
NAME, TTL = "python", 60_000


def lock(kind: str, **options: object) -> None:
    handle = api.open(lk.Open())
    token = api.acquire(lk.Acquire(handle=handle.handle, name=NAME, ttl_ms=TTL, **options)).token
    assert api.renew(handle).token == token > 2**32
    calls = [lk.BatchCall(route="renew", body=handle.to_dict())]
    assert api.batch(lk.Batch(calls=calls)).results[0].status == 200
    assert views.get_lock(NAME).holders[0].mode.kind == kind
    assert api.release(lk.Release(handle=handle.handle)).was_held


def begin(**options: object) -> tuple[str, lk.JobState]:
    handle = api.open(lk.Open()).handle
    return handle, api.once_begin(lk.BeginJob(handle=handle, name=NAME, ttl_ms=TTL, **options))


def job() -> None:
    handle, state = begin(input={"cents": 1999})
    assert (state.run, state.has_result) == (True, False)
    outcome = {"outcome": lk.Outcome.COMPLETED, "result": "receipt"}
    api.once_end(lk.EndJob(handle=handle, name=NAME, token=state.token, **outcome))
    for _, replay in begin(input={"cents": 1999}), begin():
        assert (replay.run, replay.has_result, replay.result) == (False, True, "receipt")
    try:
        raise AssertionError(begin(input="other"))
    except lk.ApiException as error:
        rejection = lk.Rejection.from_json(error.body)
    assert rejection.error.code == "LK-OTHER-INPUT"


lock("exclusive")
lock("shared", mode=lk.Mode.SHARED)
lock("permits", permits=lk.Permits(take=1, of=2))
job()
assert len(views.get_cluster().members) == 1
print("done")
