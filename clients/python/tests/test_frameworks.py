"""Runs the examples of docs/guides/python-frameworks.md, except those for databases."""

import signal
import subprocess
import sys
from datetime import UTC, datetime
from decimal import Decimal
from unittest import mock

import lockkeeper
import pydantic
import pytest
from celery.beat import Scheduler
from celery.contrib.testing.worker import start_worker
from celery.signals import setup_logging
from support import LIMIT, example, never, pause, recipe


def test_pytest_example_passes(tmp_path):
    (tmp_path / "billing.py").write_text(example("Decorators"))
    (tmp_path / "test_billing.py").write_text(example("pytest"))
    (tmp_path / "test_unit.py").write_text(example("unittest"))
    command = [sys.executable, "-m", "pytest", "-q"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "3 passed" in done.stdout, done.stdout


def test_pydantic_model_round_trips(client, name):
    class Receipt(pydantic.BaseModel, strict=True):
        total: Decimal = pydantic.Field(serialization_alias="sum", validation_alias="amount")
        at: datetime

    receipts = [Receipt(amount=Decimal("1.10"), at=datetime.now(UTC))]
    for work in (lambda _: receipts, never):
        assert client.once(name).run(work, result_type=list[Receipt]) == receipts

    class Credential(pydantic.BaseModel):
        passwords: list[pydantic.SecretStr]

    with pytest.raises(TypeError, match="secret"):
        client.once(name).run(never, result_type=Credential)


@pytest.mark.filterwarnings("ignore")
def test_celery_task_is_retried_only_if_it_had_no_effect(lockkeeper_server):
    errors, sent = [ConnectionRefusedError()], []

    def send_mail(invoice_id):
        if invoice_id == 1 and errors:
            raise errors.pop()
        sent.append(invoice_id)
        if invoice_id == 2:
            raise TimeoutError
        return "id"

    guide = recipe("Celery", send_mail=send_mail)
    app, task = guide["app"], guide["send_invoice"]
    app.conf.update(broker_url="memory://", result_backend="cache+memory://")
    app.conf.broker_transport_options = {"polling_interval": 0.02}
    app.conf.worker_prefetch_multiplier = 0
    # Without a receiver, Celery would reconfigure the logging of the other tests.
    setup_logging.connect(lambda **_: None, weak=False)
    with start_worker(app, perform_ping_check=False):
        assert [it.get(LIMIT, interval=0.02) for it in [task.delay(1) for _ in range(3)]] == [
            "id"
        ] * 3
        for error in (TimeoutError, lockkeeper.RunInterrupted):
            with pytest.raises(error):
                task.delay(2).get(LIMIT, interval=0.02)
    assert sent == [1, 2]


@pytest.mark.filterwarnings("ignore")
def test_paused_celery_task_is_ignored_without_a_retry(lockkeeper_server):
    pause(lockkeeper_server.run, "rates")
    guide = recipe("Paused jobs", fetch_rates=lambda: never(None))
    assert guide["refresh_rates"].apply().state == "IGNORED"


def test_fastapi_leader_hands_over_on_sigterm(script, lockkeeper_server):
    # The TTL exceeds the time limit of `line`, so the handover cannot come from an expiry.
    source = example("Leader election in FastAPI").replace("Client()", "Client(ttl=600)")
    program = f"""
        import uvicorn
        async def dispatch_next_batch(token):
            say("leading")
            await asyncio.Event().wait()
        exec({source!r})
        uvicorn.run(app, host="127.0.0.1", port=0, log_level="error")
    """
    first = script(program)
    assert first.line() == "leading"
    second = script(program)
    first.process.terminate()
    assert second.line() == "leading"
    first.finish(-signal.SIGTERM)


def test_pydantic_validator_cannot_change_a_stored_result(client, name):
    class Price(pydantic.BaseModel):
        cents: int

        @pydantic.field_validator("cents")
        @classmethod
        def from_euros(cls, euros):
            return euros * 100

    for work in (lambda _: Price(cents=1), never):
        with pytest.raises(lockkeeper.NoResult, match="validators") as raised:
            client.once(name).run(work, result_type=Price)
        assert raised.value.result == {"cents": 100}


@pytest.mark.filterwarnings("ignore")
def test_beat_recipe_runs_each_delayed_period_once(lockkeeper_server, caplog):
    built, results = [], []
    guide = recipe("Celery beat", build_report=built.append)
    app = guide["app"]
    app.conf.update(broker_url="memory://", result_backend="cache+memory://")
    app.conf.broker_transport_options = {"polling_interval": 0.02}
    app.conf.worker_prefetch_multiplier = 0
    setup_logging.connect(lambda **_: None, weak=False)
    for hour in range(3):
        guide["datetime"] = mock.Mock(**{"now.return_value": datetime(2027, 1, 1, hour)})
        for beat in (Scheduler(app), Scheduler(app)):
            results.append(beat.apply_async(beat.schedule["report"]))

    @app.task(shared=False)
    @lockkeeper.once("interval", every=3600)
    def interval():
        pass

    results += [interval.delay(), interval.delay()]
    with caplog.at_level("INFO"), start_worker(app, perform_ping_check=False):
        for result in results:
            result.get(LIMIT, interval=0.02)
    assert built == [f"2027-01-01T0{hour}" for hour in range(3)]
    assert caplog.text.count("was already built") == 3
    assert caplog.text.count("did not run the job interval") == 1
