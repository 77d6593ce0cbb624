"""A client refuses a single server while most addresses of its URL are silent."""

import contextlib

import lockkeeper
import pytest
from support import Proxy, Server


@pytest.mark.parametrize(("servers", "is_refused"), [("ade", True), ("dea", True), ("abd", False)])
def test_single_server_needs_most_addresses(
    server: Server, proxy: Proxy, name: str, servers: str, is_refused: bool
) -> None:
    # The server listens on none of the other loopback addresses.
    addresses = {
        "a": f"127.0.0.1:{server.port}",
        "b": proxy.url.removeprefix("lockkeeper://"),
        "d": f"127.0.0.2:{server.port}",
        "e": f"127.0.0.3:{server.port}",
    }
    url = "lockkeeper://" + ",".join(addresses[it] for it in servers)
    options = {"connect_timeout": 1} if is_refused else {}

    refusal = pytest.raises(lockkeeper.Unavailable, match="single-server cluster")
    with (
        refusal if is_refused else contextlib.nullcontext(),
        lockkeeper.connect(url, **options) as client,
    ):
        assert client.once(name).run(lambda _: "ran") == "ran"
