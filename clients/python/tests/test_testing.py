"""The test server isolates a test from the configured cluster, and ends with its process."""

import os
import socket

import lockkeeper
from lockkeeper.testing import Server
from support import until


def test_clients_without_a_url_use_the_test_server(server, name, monkeypatch):
    monkeypatch.setenv("LOCKKEEPER_URL", server.url)

    def charge(receipt):
        return {
            lockkeeper.once(f"{name}/{index}", client=client)(lambda: receipt)()
            for index, client in enumerate([None, imported, default])
        }

    with lockkeeper.connect() as imported, lockkeeper.default_client() as default:
        with Server() as first:
            assert charge("first") == {"first"}
            with Server():
                first.close()
                assert charge("second") == {"second"}
        assert os.environ["LOCKKEEPER_URL"] == server.url
        assert charge("real") == {"real"}


def test_server_stops_after_its_process_exits_abruptly(script):
    url = script("""
        import lockkeeper.testing
        say(lockkeeper.testing.Server().url)
        os._exit(0)
    """).finish()

    def is_refused():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(url.rpartition(":")[2])))

    until(is_refused)
