"""Fixtures that pytest loads automatically. They need the `lockkeeper` binary."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from . import _default
from ._client import Client
from .testing import Server


@pytest.fixture
def lockkeeper_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """A new server for one test. `LOCKKEEPER_URL`, and therefore each decorator, refers to it."""
    with Server() as server:
        monkeypatch.setenv("LOCKKEEPER_URL", server.url)
        yield server
        if (client := _default.clients.pop(server.url, None)) is not None:
            client.close(drain=0)


@pytest.fixture
def lockkeeper_client(lockkeeper_server: Server) -> Iterator[Client]:
    """A client of `lockkeeper_server` with its own session."""
    client = Client(lockkeeper_server.url)
    yield client
    client.close(drain=0)
