"""The client that the decorators use unless they are given one."""

from __future__ import annotations

import os

from ._client import Client

# Without a lock, a fork cannot leave this in an unusable state. A client that loses the race to be
# stored has not connected.
clients: dict[str | None, Client] = {}


def default_client() -> Client:
    """Returns this process's shared client for the current value of `LOCKKEEPER_URL`."""
    url = os.environ.get("LOCKKEEPER_URL") or None
    return clients.get(url) or clients.setdefault(url, Client(url))
