"""Clients that hold and contend for locks while the servers change."""

import itertools
import os
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import wait_for

from dns import Dns
from hosts import SUBNET, Container, Host, Mount, User

CLIENT_UID = 1000
WHO = "lockkeeper who deploy/held --output json"
HOLD = "exec lockkeeper lock deploy/held -- sh -c 'echo $LOCKKEEPER_TOKEN > /out/held; sleep 3600'"
CONTEND = """until [ -e /out/stop ]; do
  lockkeeper lock deploy/contended -- sh -c '
    echo "enter $LOCKKEEPER_TOKEN" >> /out/events; sleep 0.5
    echo "leave $LOCKKEEPER_TOKEN" >> /out/events' || exit
done"""


class Clients:
    def __init__(self, directory: Path, dns: Dns) -> None:
        self._directory, self._dns = directory, dns
        self._host = Host("client", f"{SUBNET}.2")

    def _new_output(self) -> Path:
        output = Path(tempfile.mkdtemp(prefix="clients-", dir=self._directory))
        os.chown(output, CLIENT_UID, CLIENT_UID)
        (output / "resolv.conf").write_text(self._dns.resolv_conf())
        return output

    def _start(self, url: str, script: str, output: Path) -> Container:
        return Container(
            self._host,
            self._directory / "image",
            [Mount(output, "/out", False), Mount(output / "resolv.conf", "/etc/resolv.conf")],
            User(CLIENT_UID, CLIENT_UID),
            {"PATH": "/usr/bin", "LOCKKEEPER_URL": url},
            ["sh", "-c", script],
            output / "log",
        )

    def run(self, url: str, script: str) -> str:
        output = self._new_output()
        client = self._start(url, script, output)
        wait_for(script, lambda: client.exit_code() is not None)
        log = (output / "log").read_text()
        assert client.exit_code() == 0, f"{script}: {log}"
        return log

    @contextmanager
    def holding(self, url: str) -> Iterator[None]:
        """Checks that a client keeps one lock, with the default TTL, throughout the block."""
        output = self._new_output()
        holder, held = self._start(url, HOLD, output), output / "held"
        try:
            wait_for("the holder", lambda: holder.exit_code() is not None or held.read_text())
            assert holder.exit_code() is None, (output / "log").read_text()
            yield
            assert holder.exit_code() is None, f"lock lost: {(output / 'log').read_text()}"
            any_pod = url.split("@")[0] + "@lockkeeper-headless"
            assert held.read_text().strip() in self.run(any_pod, WHO)
        finally:
            holder.send_signal(signal.SIGTERM)
            wait_for("the holder to exit", lambda: holder.exit_code() is not None)

    @contextmanager
    def contending(self, url: str) -> Iterator[None]:
        """Checks mutual exclusion and increasing fencing tokens throughout the block."""
        output = self._new_output()
        contenders = [self._start(url, CONTEND, output) for _ in range(2)]

        def events() -> list[str]:
            assert not any(it.exit_code() for it in contenders), (output / "log").read_text()
            return (output / "events").read_text().splitlines()

        try:
            wait_for("the first grant", events)
            yield
            count = len(events())
            wait_for("further grants", lambda: len(events()) >= count + 4)
        finally:
            (output / "stop").touch()
        wait_for("the contenders", lambda: all(it.exit_code() is not None for it in contenders))
        tokens = [int(line.split()[1]) for line in events()[::2]]
        assert events() == [f"{what} {it}" for it in tokens for what in ("enter", "leave")], output
        assert all(a < b for a, b in itertools.pairwise(tokens)), tokens
