"""Tests what an application developer does on a Mac. See run.sh."""

import asyncio
import json
import os
import signal
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

import lockkeeper
import lockkeeper.aio
import pytest

BINARY = os.environ["LOCKKEEPER_BIN"]


def cli(*arguments):
    return subprocess.run(
        [BINARY, *map(str, arguments)], stdin=subprocess.DEVNULL, capture_output=True, text=True
    )


def output(*arguments):
    done = cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def server_of(directory):
    return int((directory / "running").read_text().split("@")[0])


@pytest.fixture
def embedded(monkeypatch):
    """Returns the directory of a new embedded server."""
    # pytest's directories are too long for a socket address on macOS.
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        monkeypatch.setenv("HOME", home)
        monkeypatch.delenv("XDG_STATE_HOME", raising=False)
        directory = Path(home, ".local/state/lockkeeper/embedded-local")
        yield directory
        os.kill(server_of(directory), signal.SIGKILL)


def test_fixture_grants_and_takes_away_a_lock(lockkeeper_server, lockkeeper_client):
    lock = lockkeeper_client.lock("plan").acquire()
    assert lockkeeper_client.lock("plan").try_acquire() is None
    lockkeeper_server.lose_lock("plan")
    with pytest.raises(lockkeeper.LockLost), lock:
        lock.check()


def test_asyncio_waiters_enter_one_at_a_time(lockkeeper_server):
    entered = []

    async def work(client):
        async with client.lock("plan") as lock:
            entered.append(lock.token)
            await asyncio.sleep(0)
            assert entered[-1] == lock.token

    async def main():
        async with lockkeeper.aio.Client(lockkeeper_server.url) as client:
            await asyncio.gather(*(work(client) for _ in range(200)))

    asyncio.run(main())
    assert len(entered) == 200
    assert entered == sorted(set(entered))


def test_lease_is_renewed_and_expires_without_a_server(embedded):
    with lockkeeper.connect("embedded:", ttl=3) as client:
        lock = client.lock("plan").acquire()
        assert not lock.wait_lost(5)
        os.kill(server_of(embedded), signal.SIGSTOP)
        stopped = time.monotonic()
        assert lock.wait_lost(60)
        assert time.monotonic() - stopped < 10
        os.kill(server_of(embedded), signal.SIGCONT)
        with pytest.raises(lockkeeper.LockLost), lock:
            lock.check()


def test_embedded_server_of_an_earlier_version_is_replaced_and_keeps_its_records(embedded):
    def charge():
        with lockkeeper.connect("embedded:") as client:
            return client.once("charge").run(lambda attempt: attempt.token)

    receipt, earlier = charge(), server_of(embedded)
    (embedded / "running").write_text(f"{earlier}@0.1.0")
    assert "charge" in output("--local", "once", "show", "charge")
    assert server_of(embedded) != earlier
    assert charge() == receipt


@pytest.mark.parametrize("command", ["ls", "who plan", "explain plan", "history plan"])
def test_inspection_command_shows_a_held_lock(lockkeeper_client, command):
    with lockkeeper_client.lock("plan") as lock:
        # The history is written asynchronously.
        while str(lock.token) not in output("-o", "json", *command.split()):
            time.sleep(0.1)


def test_backup_can_be_taken_and_restored(lockkeeper_server, tmp_path):
    backup, data = tmp_path / "backup", tmp_path / "data"
    output("cluster", "snapshot", backup)
    lockkeeper_server.close()
    output("cluster", "restore", "--drill", "--clients-are-stopped", "--data-dir", data, backup)
    assert list((data / "snapshots").iterdir())


def test_detached_lock_is_held_between_commands(lockkeeper_client, tmp_path):
    handle = ("--handle-file", tmp_path / "handle")
    token = int(output("acquire", "plan", "--ttl", "10s", *handle))
    (holder,) = json.loads(output("-o", "json", "who", "plan"))["holders"]
    assert holder["token"] == token
    output("release", *handle)
    with lockkeeper_client.lock("plan", timeout=5) as lock:
        assert lock.token > token


def test_console_is_served_until_sigterm(lockkeeper_server):
    with subprocess.Popen([BINARY, "ui", "--no-open"], stdout=subprocess.PIPE, text=True) as ui:
        try:
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with direct.open(ui.stdout.readline().strip()) as page:
                assert b"<html" in page.read()
        finally:
            ui.terminate()
    assert ui.returncode == 0


@pytest.mark.parametrize(
    "command",
    [
        "lock plan",
        "lock plan -- touch ran",
        "try plan -- touch ran",
        "sem plan --permits 2 -- touch ran",
        "rw plan --read -- touch ran",
        "once plan --keep 1d -- touch ran",
        "once retry plan -- touch ran",
        "server --insecure --data-dir /data --listen 127.0.0.1:0 --listen-peer 127.0.0.1:0",
        "--as etcd --listen-client-urls http://127.0.0.1:0 --listen-peer-urls http://127.0.0.1:0"
        " --advertise-client-urls http://127.0.0.1:0 --data-dir /data",
    ],
)
def test_linux_command_is_rejected_without_an_effect(
    lockkeeper_server, command, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    done = cli(*command.split())
    assert done.returncode == 64, done.stderr
    assert "requires Linux" in done.stderr
    assert "[LK-UNSUPPORTED]" in done.stderr
    assert not list(tmp_path.iterdir())
