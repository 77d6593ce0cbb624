"""Fixtures that pytest loads automatically. They need the `lockkeeper` binary."""

from collections.abc import Iterator

import pytest

from ._client import Client
from .testing import Server


@pytest.fixture
def lockkeeper_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """A new server for one test. `LOCKKEEPER_URL`, and therefore each decorator, refers to it."""
    # This makes `monkeypatch` restore the original value, even if the test sets the variable too.
    monkeypatch.setenv("LOCKKEEPER_URL", "")
    with Server() as server:
        yield server


@pytest.fixture
def lockkeeper_client(lockkeeper_server: Server) -> Iterator[Client]:
    """A client of `lockkeeper_server` with its own session."""
    client = Client(lockkeeper_server.url)
    yield client
    client.close(drain=0)
