"""Checks the warnings and errors of scheduled calls in programs that do not configure logging."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import lockkeeper
import pytest
from support import LIMIT, Script, is_free, never, pause

PROGRAM = """
    runs = []

    def request():
        with lockkeeper.connect(URL) as client:
            client.once(NAME, **OPTIONS).run(runs.append)

    @lockkeeper.once(NAME, **OPTIONS)
    def decorator():
        runs.append(None)

    @lockkeeper.once(NAME, **OPTIONS)
    async def job():
        runs.append(None)

    def coroutine():
        asyncio.run(job())

    try:
        for _ in range(3):
            STYLE()
    except (lockkeeper.ConfigError, lockkeeper.Refused) as error:
        print(error, file=sys.stderr)
    say(len(runs))
"""
DAILY = "%M %H * * *"
# Kubernetes matches every day, and cron only one weekday.
AMBIGUOUS = "* * */2,2-30/2 * %w"


@pytest.mark.parametrize("style", ["request", "decorator", "coroutine"])
@pytest.mark.parametrize(
    ("pattern", "hours_late", "delay", "cron_tz", "runs", "message"),
    [
        (DAILY, 0, None, "", 1, None),
        (DAILY, 2, None, "", 1, "started late"),
        (DAILY, 2, 3 * 3600, "", 1, None),
        (DAILY, 15, None, "", 0, "once retry"),
        (DAILY, 15, 16 * 3600, "", 1, None),
        (AMBIGUOUS, 48, None, "", 1, "kubernetes dialect"),
        (DAILY, 0, None, "Asia/Tokyo", 1, "CRON_TZ"),
        (DAILY, 15, None, "Asia/Tokyo", 0, "CRON_TZ"),
    ],
)
def test_start_that_does_not_fit_the_schedule_is_reported_once(
    script: Callable[[str], Script],
    style: str,
    pattern: str,
    hours_late: int,
    delay: int | None,
    cron_tz: str,
    runs: int,
    message: str | None,
) -> None:
    at = datetime.now(UTC) - timedelta(hours=hours_late)
    options = {"schedule": at.strftime(pattern), "start_delay": delay}
    setup = f"    os.environ.update(LOCKKEEPER_URL=URL, TZ='UTC', CRON_TZ={cron_tz!r})"
    source = setup + PROGRAM.replace("OPTIONS", repr(options)).replace("STYLE", style)
    output, errors = script(source).process.communicate(timeout=3 * LIMIT)
    lines = errors.decode().splitlines()
    assert output.decode().strip() == str(runs), lines
    assert len(lines) == len(set(lines))
    if message is None:
        assert lines == []
    else:
        assert {message in line for line in lines} == {True}, lines


def test_start_delay_requires_a_schedule(client: lockkeeper.Client, name: str) -> None:
    with pytest.raises(lockkeeper.InvalidArgument, match="require a schedule"):
        client.once(name, start_delay=60)


@pytest.mark.parametrize("is_declared", [False, True])
def test_self_repair_is_stored_only_if_declared(server, client, name, is_declared):
    monthly = {"schedule": "0 3 L * *", "tz": "UTC", "start_delay": 31 * 86_400}
    job = client.once(name, self_repairing=is_declared, **monthly)
    job.run(lambda _: None)
    assert ("self-repairing" in server.cli("once", "show", name)) == is_declared


def test_paused_job_raises_and_holds_no_lock(server, client, other, name):
    options = pause(server.cli, name)
    once = lockkeeper.once(name, client=client, resolve=never, on_replay=never, **options)

    @once
    async def coroutine():
        never(None)

    for call in (
        lambda: client.once(name, **options).run(never),
        lambda: once(never)(None),
        lambda: asyncio.run(coroutine()),
    ):
        with pytest.raises(lockkeeper.Paused) as raised:
            call()
        assert (raised.value.retryable, raised.value.outcome_unknown) == (False, False)
        assert is_free(other, name)
