"""Runs the guide's examples. quick-start.sh runs the first one."""

import asyncio
import re
import signal

import lockkeeper
import pytest
from support import REPOSITORY, is_free

GUIDE = (REPOSITORY / "docs/guides/python.md").read_text("utf-8")
_, ELECTION, RESOLVER, ASYNCIO, HANDLER = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)


def run(example, **variables):
    variables.update(lockkeeper=lockkeeper, signal=signal)
    exec(example, variables)
    return variables


def test_leader_election_stops_on_sigterm(client):
    tokens = []

    def send_next_batch(token):
        tokens.append(token)
        signal.raise_signal(signal.SIGTERM)

    try:
        run(ELECTION, client=client, send_next_batch=send_next_batch)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    assert len(tokens) == 1


def test_resolver_finds_the_interrupted_payment(client):
    payments = {}

    def charge(attempt):
        payments[(attempt.token,)] = "receipt"
        raise ConnectionError

    variables = {"client": client, "charge": charge, "fence": int, "find_payment": payments.get}
    with pytest.raises(ConnectionError):
        run(RESOLVER, **variables)
    assert run(RESOLVER, **variables)["receipt"] == "receipt"
    assert len(payments) == 1


def test_asyncio_example(server, monkeypatch):
    async def echo(value):
        return str(type(value).__name__)

    monkeypatch.setenv("LOCKKEEPER_URL", server.url)
    assert asyncio.run(run(ASYNCIO, deploy=echo, charge=echo)["main"]()) == "Attempt"


def test_handler_releases_before_it_raises_the_signal_again(script, other, name):
    script(f"""
        client = lockkeeper.connect(URL, ttl=300)
        lock = client.lock(NAME).acquire()
        exec({HANDLER!r})
        signal.signal(signal.SIGTERM, terminate)
        signal.raise_signal(signal.SIGTERM)
    """).finish(-signal.SIGTERM)
    assert is_free(other, name)
