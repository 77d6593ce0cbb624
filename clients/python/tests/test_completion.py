"""Work that returns normally is recorded as completed, whatever its result."""

import asyncio
from collections import UserDict
from concurrent.futures import Future

import lockkeeper
import pytest
from support import LIMIT, never


class BrokenMapping(UserDict):
    def items(self):
        raise OSError("the cursor is closed")


class Awaitable:
    def __await__(self):
        yield


async def stream():
    yield


@pytest.fixture(params=["blocking", "asyncio"])
def run(request, server, client, name):
    """Runs a job whose work returns the given value."""

    async def run_async(result):
        async def work(_):
            return result

        async with lockkeeper.aio.connect(server.url) as client:
            await client.once(name).run(work)

    if request.param == "asyncio":
        return lambda result: asyncio.run(run_async(result))
    return lambda result: client.once(name).run(lambda _: result)


def assert_completed_without_result(client, name):
    with pytest.raises(lockkeeper.NoResult, match="no result was stored"):
        client.once(name, repeat_interrupted=True, timeout=LIMIT).run(never)


@pytest.mark.parametrize(
    "result", [object(), float("nan"), {1: 2}, "x" * 40_000, BrokenMapping()], ids=type
)
def test_unstorable_result_completes_the_job(run, other, name, result):
    with pytest.raises(lockkeeper.NoResult) as error:
        run(result)
    assert error.value.result is result
    assert_completed_without_result(other, name)


@pytest.mark.parametrize(
    "result",
    [(it for it in "a"), stream(), Awaitable(), map(str, "a"), Future(), {"sent": [Future()]}],
    ids=type,
)
def test_deferred_work_leaves_the_key_interrupted(run, other, name, result):
    with pytest.raises(TypeError, match="work returned"):
        run(result)
    with pytest.raises(lockkeeper.RunInterrupted):
        other.once(name).run(never)


@pytest.mark.parametrize("ending", ["with attempt: pass", "del attempt", "client.close()", ""])
def test_rejected_result_of_an_explicit_attempt_completes_the_job(script, other, name, ending):
    script(f"""
        client = lockkeeper.connect(URL)
        attempt = client.once(NAME).begin()
        try:
            attempt.done(object())
        except lockkeeper.NoResult:
            pass
        {ending}
    """).finish()
    assert_completed_without_result(other, name)


def test_loss_is_reported_instead_of_an_unstorable_result(server, client, name):
    result = object()
    with pytest.raises(lockkeeper.LockLost) as error:
        client.once(name).run(lambda attempt: server.force_release(attempt) or result)
    assert error.value.result is result
