"""Runs the endpoint under gunicorn, against the server binary in LOCKKEEPER_BIN."""

import http.client
import json
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

import provider

BINARY = os.environ["LOCKKEEPER_BIN"]


def until(condition):
    deadline = time.monotonic() + 30
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.02)
    return value


@contextmanager
def running(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield
        finally:
            process.terminate()


class Service:
    def __init__(self, url, port, database):
        self.url, self.port, self.database = url, port, database

    def pay(self, key, **changes):
        body = json.dumps({"account": key, "cents": 1000, **changes})
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("POST", "/payments", body, {"Idempotency-Key": key})
            response = connection.getresponse()
            return response.status, json.load(response)

    def charges(self, key):
        with closing(sqlite3.connect(self.database)) as db:
            return db.execute("SELECT id FROM charges WHERE account = ?", [key]).fetchall()

    def cli(self, *args):
        command = [BINARY, "--url", self.url, "-o", "json", *args]
        return subprocess.run(command, capture_output=True, timeout=30).stdout

    @contextmanager
    def stalled_payment(self, key):
        """Blocks a payment in the provider. Yields the future response and the job's record."""
        with ThreadPoolExecutor(1) as pool, closing(sqlite3.connect(self.database)) as db:
            db.execute("BEGIN IMMEDIATE")
            response = pool.submit(self.pay, key)
            yield response, json.loads(until(lambda: self.cli("once", "show", f"payment/{key}")))

    def take_lock(self, key, record):
        token = str(record["attempts"][0])
        assert self.cli("unlock", f"payment/{key}", "--if-token", token, "--now", "--yes")


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("payments")
    log, database = directory / "server.log", directory / "payments.db"
    with closing(sqlite3.connect(database)) as db:
        db.executescript(provider.SCHEMA)
    with ExitStack() as stack:
        server = [BINARY, "dev", "--listen", "127.0.0.1:0"]
        output = stack.enter_context(log.open("w"))
        stack.enter_context(running(server, stdout=output, stderr=output))
        url = until(lambda: re.search(r"(lockkeeper://\S+)\n", log.read_text()))[1]
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        gunicorn = [sys.executable, "-m", "gunicorn", "--preload", "--workers", "4"]
        gunicorn += [
            "--bind",
            f"fd://{listener.fileno()}",
            "--no-control-socket",
            "app:application",
        ]
        env = {**os.environ, "LOCKKEEPER_URL": url, "PAYMENTS_DB": str(database)}
        here = Path(__file__).parent
        stack.enter_context(running(gunicorn, cwd=here, env=env, pass_fds=[listener.fileno()]))
        yield Service(url, listener.getsockname()[1], database)


def test_concurrent_duplicates_are_charged_once(service):
    keys = [f"order-{index // 6}" for index in range(120)]
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(service.pay, keys))
    for key, (status, receipt) in zip(keys, responses):
        assert (status, service.charges(key)) == (200, [(receipt["id"],)])


def test_different_payment_is_rejected(service):
    assert service.pay("changed")[0] == 200
    assert service.pay("changed", cents=1)[0] == 422
    assert len(service.charges("changed")) == 1


@pytest.mark.parametrize(
    ("key", "changes"),
    [("", {}), ("a/b", {}), ("k", {"cents": 1.5}), ("k", {"x": 1}), ("k", {"account": "\ud800"})],
)
def test_invalid_request_is_rejected(service, key, changes):
    assert service.pay(key, **changes)[0] == 400


def test_charge_of_a_worker_that_lost_its_lock_is_found(service):
    with service.stalled_payment("lost") as (response, record):
        service.take_lock("lost", record)
    assert response.result()[0] == 503
    [(charge_id,)] = service.charges("lost")
    assert service.pay("lost") == (200, {"id": charge_id, "account": "lost", "cents": 1000})
    assert len(service.charges("lost")) == 1


def test_payment_of_a_killed_worker_is_repeated(service):
    with service.stalled_payment("killed") as (response, record):
        os.kill(record["pid"], signal.SIGKILL)
        assert isinstance(response.exception(), ConnectionError)
        service.take_lock("killed", record)  # This saves waiting for the TTL.
    assert service.charges("killed") == []
    assert service.pay("killed")[0] == 200
    assert len(service.charges("killed")) == 1
