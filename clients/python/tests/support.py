"""Real servers, a faulty network and child processes for the tests."""

import asyncio
import contextlib
import functools
import http.client
import itertools
import os
import random
import re
import select
import socket
import subprocess
import sys
import textwrap
import threading
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

BINARY = os.environ["LOCKKEEPER_BIN"]
REPOSITORY = Path(__file__).resolve().parents[3]
# The limit for anything that should happen promptly. It is generous, for loaded machines.
LIMIT = 30
# The TTL of sessions that a test lets expire.
SHORT_TTL = 1.5


def until(condition):
    """Returns the first true value of `condition()`."""
    deadline = time.monotonic() + LIMIT
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.01)
    return value


async def eventually(condition):
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        await asyncio.sleep(0.005)


def combinations(*dimensions):
    """Returns a sample that contains each value, or all combinations under matrix.sh."""
    if os.environ.get("FULL_MATRIX"):
        return list(itertools.product(*dimensions))
    cycles = zip(*map(itertools.cycle, dimensions), strict=False)
    return list(itertools.islice(cycles, max(map(len, dimensions))))


# Outside Linux's ephemeral range, from which concurrent suites get their ports.
PORTS = iter(random.sample(range(61_000, 65_536), 100))


def free_port():
    for port in PORTS:
        with socket.socket() as listener, contextlib.suppress(OSError):
            listener.bind(("127.0.0.1", port))
            return port
    raise AssertionError("no free port")


POSTGRES_PORT = free_port()


def postgres_url(driver):
    return f"postgresql+{driver}://postgres@127.0.0.1:{POSTGRES_PORT}/postgres"


@contextlib.contextmanager
def serving(app, lifespan="off"):
    """Serves an ASGI application. Yields a function that posts to a path, and has the port."""
    import uvicorn

    def post(path):
        connection = http.client.HTTPConnection("127.0.0.1", post.port, timeout=LIMIT)
        with contextlib.closing(connection):
            connection.request("POST", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    web = uvicorn.Server(uvicorn.Config(app, port=0, log_config=None, lifespan=lifespan, ws="none"))
    thread = threading.Thread(target=web.run, daemon=True)
    thread.start()
    try:
        until(lambda: web.started)
        post.port = web.servers[0].sockets[0].getsockname()[1]
        yield post
    finally:
        web.should_exit = True
        thread.join(LIMIT)


def run_cli(*args):
    done = subprocess.run([BINARY, *args], capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, done.stderr
    return done.stdout


class Server:
    def __init__(self, directory, *args):
        log = directory / "log"
        self._socket_url = f"unix:{directory}/data/admin.sock" if "--tls" in args else None
        (directory / "data").mkdir(exist_ok=True)
        command = [BINARY, "server", "--data-dir", directory / "data", *args]
        if "--tls" not in args:
            command.append("--insecure")
        addresses = ["--listen", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"]
        with log.open("w") as output:
            self._process = subprocess.Popen(command + addresses, stderr=output)

        def is_ready():
            return all(line in log.read_text() for line in ["serving clients", "became leader"])

        try:
            until(lambda: is_ready() or self._process.poll() is not None)
            assert self._process.poll() is None, log.read_text()
        except BaseException:
            self.stop()
            raise
        serving = re.search(r"addresses=(.*)", log.read_text())[1]
        ports = re.findall(r"127\.0\.0\.1:(\d+)(?: \((\w+)\))?", serving)
        self.ports = {protocol: int(port) for port, protocol in ports}
        self.port = self.ports[""]
        self.url = f"lockkeeper://127.0.0.1:{self.port}"

    def cli(self, *args):
        return run_cli("--url", self._socket_url or self.url, *args)

    def revoke(self, lock):
        self.cli("unlock", lock.name, "--if-token", str(lock.token), "--yes")

    def force_release(self, lock):
        self.cli("unlock", lock.name, "--if-token", str(lock.token), "--now", "--yes")

    def stop(self):
        self._process.kill()
        self._process.wait()


class Proxy:
    """A TCP proxy that can hold back all traffic without closing its connections."""

    def __init__(self, port):
        self._target = ("127.0.0.1", port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self._forwarding = threading.Event()
        self._forwarding.set()
        self.url = f"lockkeeper://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def black_hole(self):
        self._forwarding.clear()

    def heal(self):
        self._forwarding.set()

    def close(self):
        self.heal()
        for connection in self._sockets:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                self._sockets.append(client)
                server = socket.create_connection(self._target)
                self._sockets.append(server)
                for ends in ((client, server), (server, client)):
                    threading.Thread(target=self._pump, args=ends, daemon=True).start()

    def _pump(self, source, sink):
        with contextlib.suppress(OSError):
            while self._forwarding.wait() and (data := source.recv(65536)):
                self._forwarding.wait()
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Script:
    """A Python process in its own process group, with the variables `URL` and `NAME`."""

    def __init__(self, source, url, name):
        prelude = f"""
            import asyncio, gc, logging, os, signal, sys, threading, time, warnings
            import lockkeeper
            URL, NAME = {url!r}, {name!r}
            signal.signal(signal.SIGINT, signal.default_int_handler)
            warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
            # Whether a close is slow enough to be logged depends on the load.
            logging.getLogger("lockkeeper").addFilter(lambda it: "close is waiting" not in it.msg)
            def say(*words):
                os.write(1, (" ".join(map(str, words)) + "\\n").encode())
        """
        self.process = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(prelude) + textwrap.dedent(source)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )

    def line(self):
        assert select.select([self.process.stdout], [], [], LIMIT)[0], "no output"
        line = self.process.stdout.readline()
        assert line, self.process.stderr.read().decode()
        return line.decode().strip()

    def send_line(self):
        self.process.stdin.write(b"\n")

    def finish(self, status=0):
        """Closes stdin, and returns the remaining output. Errors are only expected on failure."""
        output, errors = self.process.communicate(timeout=3 * LIMIT)
        assert self.process.returncode == status, errors.decode()
        assert status != 0 or not errors, errors.decode()
        return output.decode().strip()

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, 9)
        with self.process:
            pass


def is_free(client, name):
    lock = client.lock(name, warn_in_transaction=False).try_acquire()
    if lock is not None:
        lock.release()
    return lock is not None


def pause(cli, key):
    """Registers a job and pauses it. Returns the options of a call that would run it."""
    cli("once", "set-schedule", key, "--schedule", "* * * * *", "--tz", "UTC")
    cli("once", "pause", key, "--until", (datetime.now(UTC) + timedelta(hours=1)).isoformat())
    return {"schedule": "* * * * *", "tz": "UTC"}


def never(_):
    raise AssertionError("the function must not be called")


def in_event_loop(test):
    @functools.wraps(test)
    def run(**fixtures):
        asyncio.run(test(**fixtures))

    return run


async def forever(_=None):
    await asyncio.Event().wait()


def example(section):
    """Returns the code in a section of the frameworks guide."""
    guide = (REPOSITORY / "docs/guides/python-frameworks.md").read_text("utf-8")
    text = guide.split(f"\n## {section}\n")[1].split("\n## ")[0]
    return "\n".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL))


def recipe(section, **variables):
    """Runs that code, and returns its variables."""
    variables["__name__"] = "guide"
    exec(compile(example(section), section, "exec", dont_inherit=True), variables)
    return variables
