"""Runs the endpoint under gunicorn, against a real server."""

import http.client
import json
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from lockkeeper.testing import Server

import provider


def until(condition):
    deadline = time.monotonic() + 30
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.02)
    return value


class Service:
    def __init__(self, server, port, database):
        self.server, self.port, self.database = server, port, database

    def pay(self, key, **changes):
        body = json.dumps({"account": key, "cents": 1000, **changes})
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("POST", "/payments", body, {"Idempotency-Key": key})
            response = connection.getresponse()
            return response.status, json.load(response)

    def charges(self, key):
        with closing(sqlite3.connect(self.database)) as db:
            return db.execute("SELECT id FROM charges WHERE account = ?", [key]).fetchall()

    @contextmanager
    def stalled_payment(self, key):
        """Blocks a payment in the provider. Yields the future response and the worker's PID."""
        with ThreadPoolExecutor(1) as pool, closing(sqlite3.connect(self.database)) as db:
            db.execute("BEGIN IMMEDIATE")
            response = pool.submit(self.pay, key)
            who = ["-o", "json", "who", f"payment/{key}"]
            [holder] = until(lambda: json.loads(self.server.run(*who))["holders"])
            yield response, holder["owner"]["pid"]


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    database = tmp_path_factory.mktemp("payments") / "payments.db"
    with closing(sqlite3.connect(database)) as db:
        db.executescript(provider.SCHEMA)
    with Server() as server, socket.create_server(("127.0.0.1", 0)) as listener:
        fd = listener.fileno()
        command = [sys.executable, "-m", "gunicorn", "--preload", "--workers", "4"]
        command += ["--bind", f"fd://{fd}", "--no-control-socket", "app:application"]
        env = {**os.environ, "LOCKKEEPER_URL": server.url, "PAYMENTS_DB": str(database)}
        with subprocess.Popen(command, cwd=Path(__file__).parent, env=env, pass_fds=[fd]) as app:
            yield Service(server, listener.getsockname()[1], database)
            app.terminate()


def test_concurrent_duplicates_are_charged_once(service):
    keys = [f"order-{index // 6}" for index in range(120)]
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(service.pay, keys))
    for key, (status, receipt) in zip(keys, responses, strict=True):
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
    with service.stalled_payment("lost") as (response, _):
        service.server.lose_lock("payment/lost")
    assert response.result()[0] == 503
    [(charge_id,)] = service.charges("lost")
    assert service.pay("lost") == (200, {"id": charge_id, "account": "lost", "cents": 1000})
    assert len(service.charges("lost")) == 1


def test_payment_of_a_killed_worker_is_repeated(service):
    with service.stalled_payment("killed") as (response, pid):
        os.kill(pid, signal.SIGKILL)
        assert isinstance(response.exception(), ConnectionError)
        service.server.lose_lock("payment/killed")  # This saves waiting for the TTL.
    assert service.charges("killed") == []
    assert service.pay("killed")[0] == 200
    assert len(service.charges("killed")) == 1
