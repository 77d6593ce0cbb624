"""A real, isolated server for tests. `lockkeeper.pytest_plugin` provides it as a fixture."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

from ._binary import find_binary
from ._users import open_uses

__all__ = ["Server"]

_TIMEOUT = 60.0
_POLL_INTERVAL = 0.005


class Server:
    """A server process with its own data and a free loopback port. Use it in a `with` statement."""

    url: str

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
            self.url = self._wait_for_url()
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
        """Stops the server and deletes its data."""
        self._process.kill()
        self._process.wait()
        self._directory.cleanup()

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _wait_for_url(self) -> str:
        deadline = time.monotonic() + _TIMEOUT
        while not (
            found := re.search(r"(lockkeeper://\S+)\n", log := self._log.read_text("utf-8"))
        ):
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{self._binary} did not start a server: {log}")
            time.sleep(_POLL_INTERVAL)
        return found[1]
