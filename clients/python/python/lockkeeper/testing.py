"""A real, isolated server for tests. `lockkeeper.pytest_plugin` provides it as a fixture."""

import json
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

from . import _default
from ._base import test_servers
from ._binary import find_binary
from ._users import open_uses
from ._wait import wait

__all__ = ["Server"]

_TIMEOUT = 60.0
_POLL_INTERVAL = 0.005
# Its input ends when the test process does, even without exit handlers.
_WATCHDOG = 'read -r line; kill -9 "$1"; rm -rf "$2"'

# The running servers, oldest first, each with the value of `LOCKKEEPER_URL` that it has replaced.
_replaced: dict[Server, str | None] = {}


class Server:
    """A server process with its own data and a free loopback port. Use it in a `with` statement.

    Until it is closed, `LOCKKEEPER_URL` refers to it. So do the decorators, and all clients that
    were created without a URL.
    """

    url: str
    _watchdog: subprocess.Popen[bytes] | None = None

    def __init__(self) -> None:
        self._binary = find_binary()
        self._directory = tempfile.TemporaryDirectory(prefix="lockkeeper-")
        self._log = Path(self._directory.name, "log")
        inherited = {it: os.environ[it] for it in os.environ if not it.startswith("LOCKKEEPER_")}
        self._environment = {**inherited, "TMPDIR": self._directory.name}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [self._binary, "dev", "--listen", "127.0.0.1:0"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment,
            )
        try:
            self._watchdog = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG, "sh", str(self._process.pid), self._directory.name],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            self.url = self._wait_for_url()
            test_servers[self.url] = {}
            _replaced[self] = os.environ.get("LOCKKEEPER_URL")
            os.environ["LOCKKEEPER_URL"] = self.url
        except BaseException:
            self.close()
            raise

    def run(self, *arguments: str) -> str:
        """Runs the `lockkeeper` command against this server, and returns its output."""
        command = [self._binary, "--url", self.url, *arguments]
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=self._environment,
            timeout=_TIMEOUT,
        )
        if done.returncode != 0:
            raise RuntimeError(f"{command} exited with {done.returncode}: {done.stderr.strip()}")
        return done.stdout

    def lose_lock(self, name: str) -> None:
        """Takes a lock from its holders, and waits until those in this process can see the loss."""
        holders = json.loads(self.run("-o", "json", "who", "--", name))["holders"]
        if not (tokens := {holder["token"] for holder in holders}):
            raise RuntimeError(f"cannot lose {name}, because it is not held")
        for token in tokens:
            self.run("unlock", "--if-token", str(token), "--now", "--yes", "--", name)
        holds = [it.hold for it in open_uses() if it.hold.name == name and it.hold.token in tokens]
        deadline = time.monotonic() + _TIMEOUT
        while any(hold.remaining for hold in holds) and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)

    def close(self) -> None:
        """Stops the server, deletes its data, and restores `LOCKKEEPER_URL`."""
        try:
            if self in _replaced:
                self._detach_clients()
        finally:
            for process in filter(None, (self._watchdog, self._process)):
                with process:
                    process.kill()
            self._directory.cleanup()

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _detach_clients(self) -> None:
        previous = _replaced.pop(self)
        # Servers can be closed in any order.
        _replaced.update({it: previous for it, url in _replaced.items() if url == self.url})
        if os.environ.get("LOCKKEEPER_URL") == self.url:
            if previous is None:
                del os.environ["LOCKKEEPER_URL"]
            else:
                os.environ["LOCKKEEPER_URL"] = previous
        clients = list(test_servers.pop(self.url).values())
        if (default := _default.clients.pop(self.url, None)) is not None:
            clients.append(default._own_native)
        for client in clients:
            wait(client.close(0))

    def _wait_for_url(self) -> str:
        deadline = time.monotonic() + _TIMEOUT
        while not (
            found := re.search(r"(lockkeeper://\S+)\n", log := self._log.read_text("utf-8"))
        ):
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{self._binary} did not start a server: {log}")
            time.sleep(_POLL_INTERVAL)
        return found[1]
