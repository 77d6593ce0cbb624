import asyncio
import json
import pickle
import subprocess
import time
from datetime import UTC, datetime, timedelta

import lockkeeper
import pytest
from lockkeeper import AGAIN, Done
from support import BINARY, LIMIT, is_free, never, until


def interrupt(client, key):
    """Makes a failed run, and returns its fencing token."""
    tokens = []

    def fail(attempt):
        tokens.append(attempt.token)
        raise KeyError("a secret")

    with pytest.raises(KeyError):
        client.once(key, repeat_interrupted=True).run(fail)
    return tokens[0]


def test_concurrent_callers_share_one_run_and_the_same_decoded_result(client, name, pool):
    runs = []

    def work(attempt):
        runs.append(attempt.token)
        return {"ids": (1, 2.0), "text": "é\n"}

    results = list(pool.map(lambda _: client.once(name, input=[1]).run(work), range(16)))
    assert results == [{"ids": [1, 2.0], "text": "é\n"}] * 16
    done = client.once(name, input=[1]).begin()
    assert [done.token] == runs
    assert abs(done.finished_at.timestamp() - time.time()) < 600


@pytest.mark.parametrize(("first", "second"), [(1, 1.0), (1, True), (None, 1), ("1", 1)])
def test_different_input_is_rejected(client, name, first, second):
    client.once(name, input=first).run(lambda _: "stored")
    with pytest.raises(lockkeeper.InputMismatch):
        client.once(name, input=second).run(never)
    assert client.once(name).run(never) == "stored"


def test_exception_leaves_the_key_interrupted(server, client, other, name):
    tokens = (interrupt(client, name), interrupt(client, name))
    with pytest.raises(lockkeeper.RunInterrupted) as error:
        other.once(name).run(never)
    assert error.value.attempts == tokens
    assert (error.value.code, error.value.outcome_unknown) == ("LK-ONCE-INTERRUPTED", True)
    record = server.cli("once", "show", name)
    assert "KeyError" in record
    assert "a secret" not in record
    assert other.once(name, repeat_interrupted=True).run(lambda it: it.interrupted) == list(tokens)


def test_resolver_records_a_completed_run(client, name):
    token = interrupt(client, name)
    assert client.once(name).run(never, resolve=lambda run: Done(run.attempts)) == [token]
    assert client.once(name).run(never, resolve=never) == [token]


def test_resolver_runs_the_job_again(client, name):
    token = interrupt(client, name)
    assert client.once(name).run(lambda attempt: attempt.token, resolve=lambda _: AGAIN) > token


def test_resolver_without_a_decision_changes_nothing(client, name):
    token = interrupt(client, name)
    with pytest.raises(TypeError, match="resolve must return"):
        client.once(name).run(never, resolve=lambda _: None)
    with client.once(name).begin() as interrupted:
        assert interrupted.attempts == (token,)
        assert interrupted.token > token
        interrupted.undone()
    assert client.once(name).run(lambda _: 1) == 1


def test_undone_attempt_lets_the_next_caller_run(client, name):
    def decline(attempt):
        attempt.undone()
        raise KeyError

    with pytest.raises(KeyError):
        client.once(name).run(decline)
    with client.once(name).begin() as attempt:
        assert attempt.interrupted == ()
        assert attempt.done((1,)) == [1]
    assert client.once(name).begin().result == [1]


def test_attempt_without_an_outcome_leaves_the_key_interrupted(client, name):
    with client.once(name).begin() as attempt:
        pass
    with client.once(name).begin() as interrupted:
        assert interrupted.attempts == (attempt.token,)
        interrupted.again().failed("declined")
    with pytest.raises(lockkeeper.RunInterrupted):
        client.once(name).run(never)


@pytest.mark.parametrize("rejected", [object(), "é" * 16_384], ids=type)
def test_work_can_store_another_result_after_a_rejected_one(client, name, rejected):
    largest = "é" * 16_383

    def work(attempt):
        with pytest.raises(lockkeeper.NoResult):
            attempt.done(rejected)
        return largest

    assert client.once(name).run(work) == largest
    assert client.once(name).run(never) == largest


def test_result_that_is_not_json_raises_no_result(server, client, name):
    server.cli("once", name, "--keep=1d", "--", "echo", "NaN")
    with pytest.raises(lockkeeper.NoResult, match="not JSON"):
        client.once(name).run(never)


def test_command_replays_a_result_from_python(server, client, name):
    client.once(name).run(lambda _: {"é": 2**70})
    command = [BINARY, "--url", server.url, "once", name, "--keep=1d", "--", "false"]
    replay = subprocess.run(command, capture_output=True, timeout=LIMIT, check=True)
    assert replay.stdout.decode() == f'{{"é":{2**70}}}'


def test_loss_during_the_work_preserves_the_result(server, client, name):
    def work(attempt):
        server.force_release(attempt)
        return "receipt"

    with pytest.raises(lockkeeper.LockLost) as error:
        client.once(name).run(work)
    assert error.value.result == "receipt"
    with pytest.raises(lockkeeper.RunInterrupted):
        client.once(name).run(never)


async def coroutine(_):
    pass


@pytest.mark.parametrize("work", [lambda: 1, None, coroutine])
def test_unusable_function_is_rejected_before_the_run_starts(client, name, work):
    with pytest.raises(TypeError):
        client.once(name).run(work)
    assert client.session_id is None


def test_timeout_and_cancel_apply_to_a_running_job(client, other, name):
    cancel = lockkeeper.Cancellation()
    with client.once(name).begin() as attempt:
        with pytest.raises(lockkeeper.LockBusy):
            other.once(name, timeout=0).run(never)
        with pytest.raises(lockkeeper.Cancelled):
            other.once(name, cancel=cancel, on_wait=lambda _: cancel.cancel()).run(never)
        attempt.done()
    until(lambda: is_free(client, name))


def test_interval_and_force(client, name):
    assert client.once(name, every=3_600).run(lambda _: 1) == 1
    assert client.once(name, every=3_600, force=True).run(lambda _: 2) == 2
    assert client.once(name, every=3_600).run(never) == 1


def test_keep_sets_the_retention(server, client, name):
    client.once(name, keep=timedelta(days=100)).run(lambda _: None)
    record = json.loads(server.cli("-o", "json", "once", "show", name))
    assert 99 < record["kept_ms"] / 86_400_000 < 101


def test_schedule_runs_once_per_time_and_can_be_changed(client, name):
    yearly = {"schedule": "0 0 1 1 *", "tz": "Asia/Tokyo", "start_delay": 366 * 86_400}
    stamp = client.once(name, **yearly).run(lambda attempt: attempt.scheduled_at.timestamp())
    assert datetime.fromtimestamp(stamp, UTC).strftime("%m-%d %H") == "12-31 15"
    assert client.once(name, **yearly).run(never) == stamp
    minutely = {"schedule": "* * * * *", "tz": "UTC"}
    with pytest.raises(lockkeeper.Refused) as error:
        client.once(name, **minutely).run(never)
    assert error.value.code == "LK-OTHER-SCHEDULE"
    client.once(name, change_schedule=True, **minutely).run(lambda _: None)
    with pytest.raises(lockkeeper.Refused, match="LK-OTHER-SCHEDULE"):
        client.once(name, **yearly).run(never)
    with pytest.raises(lockkeeper.ConfigError, match="invalid schedule"):
        client.once(name, schedule="61 * * * *").run(never)


def test_error_with_an_unpicklable_result_can_be_pickled(client, name):
    with pytest.raises(lockkeeper.NoResult) as error:
        client.once(name).run(lambda _: lambda: None)
    copy = pickle.loads(pickle.dumps(error.value))
    assert (str(copy), copy.result) == (str(error.value), None)


def test_first_caller_receives_the_result_that_the_work_stored(server, client, name):
    def work(attempt):
        attempt.done((1, 2))

    async def async_work(attempt):
        await attempt.done((1, 2))

    async def main():
        async with lockkeeper.aio.connect(server.url) as client:
            return await client.once(f"{name}/aio").run(async_work)

    assert client.once(name).run(work) == asyncio.run(main()) == [1, 2]
