"""The client that the decorators use unless they are given one."""

import os
from collections.abc import Mapping
from typing import Any

from ._client import Client
from ._options import seconds
from ._types import Duration

# Without a lock, a fork cannot leave this in an unusable state. A client that loses the race to be
# stored has not connected.
clients: dict[str | None, Client] = {}
_settings: dict[str, Any] = {}


def default_client() -> Client:
    """Returns this process's shared client for the current value of `LOCKKEEPER_URL`.

    After that client is closed, the next call returns a new one.
    """
    url = os.environ.get("LOCKKEEPER_URL") or None
    client = clients.get(url) or clients.setdefault(url, Client(**_settings))
    if client._native.closed:
        client = clients[url] = vars(client).setdefault("_successor", Client(**_settings))
    return client


def configure_default_client(
    *,
    ttl: Duration | None = None,
    connect_timeout: Duration | None = None,
    labels: Mapping[str, str] | None = None,
) -> None:
    """Sets the options of `default_client()`. Locks that are already held keep their session."""
    settings = {
        "ttl": seconds("ttl", ttl),
        "connect_timeout": seconds("connect_timeout", connect_timeout),
        "labels": dict(labels or {}),
    }
    if settings != _settings:
        _settings.update(settings)
        clients.clear()
