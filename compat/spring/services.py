"""A database, three Lockkeeper servers and the applications of one test case, on loopback."""

import contextlib
import getpass
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from builds import ROOT

Process = subprocess.Popen[bytes]


def free_ports(count: int) -> list[int]:
    output = subprocess.check_output([sys.executable, ROOT / "bench/ports.py", str(count)])
    return [int(port) for port in output.split()]


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 150
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.2)


def wall_clock(offset: Path) -> dict[str, str]:
    """Returns an environment whose wall clock is shifted by the seconds in a file."""
    return os.environ | {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME_TIMESTAMP_FILE": str(offset),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }


class Services(contextlib.ExitStack):
    def __init__(self, server: str) -> None:
        super().__init__()
        self.server = server
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.directory.chmod(0o755)
        self.database_port, *self.ports = free_ports(10)
        self._use_servers(3)
        self.scheme = "lockkeeper"
        self.processes: dict[str, Process] = {}
        self.links: dict[str, threading.Event] = {}
        self.jdbc_url = f"jdbc:postgresql://127.0.0.1:{self.database_port}/postgres?user=app"
        self.sql_client = ["psql", "-XqAt", "-F", "\t", "-v", "ON_ERROR_STOP=1", "-h", "127.0.0.1"]
        self.sql_client += ["-p", str(self.database_port), "-d", "postgres", "-U", "app"]

    def spawn(self, name: str, command: list[str], **options: Any) -> Process:
        with (self.directory / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                **options,
            )
        self.processes[name] = self.enter_context(process)
        self.callback(process.send_signal, signal.SIGQUIT if name == "postgres" else signal.SIGKILL)
        return process

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def await_log(self, name: str, text: str) -> None:
        process, description = self.processes[name], f"{name} logs {text!r}"
        wait_until(description, lambda: text in self.log(name) or process.poll() is not None)
        assert text in self.log(name), f"{name} exited before it logged {text!r}"

    def start_postgres(self) -> None:
        initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
        tools, user = Path(initdb).parent, "postgres" if os.geteuid() == 0 else None
        (self.directory / "postgres").mkdir()
        if user:
            shutil.chown(self.directory / "postgres", user)
        create = [str(initdb), "-U", "postgres", "-A", "trust", "--no-sync", "postgres"]
        assert self.spawn("initdb", create, user=user).wait() == 0
        serve = [f"{tools}/postgres", "-D", "postgres", "-F", "-k", "", "-h", "127.0.0.1"]
        self.spawn("postgres", [*serve, "-p", str(self.database_port)], user=user)
        self.await_log("postgres", "ready to accept")
        self.sql("CREATE ROLE app LOGIN; GRANT ALL ON SCHEMA public TO app", "-U", "postgres")

    def start_mysql(self) -> None:
        install = [f"{ROOT}/scripts/conda-tool.sh", "mysql"]
        tools = subprocess.check_output(install, text=True).strip()
        server = [f"{tools}/mysqld", "--no-defaults", f"--datadir={self.directory}/mysql"]
        server += [f"--user={getpass.getuser()}"]
        assert self.spawn("initialize", [*server, "--initialize-insecure"]).wait() == 0
        server += ["--bind-address=127.0.0.1", f"--port={self.database_port}", "--mysqlx=OFF"]
        self.spawn("mysql", [*server, f"--socket={self.directory}/mysql.sock"])
        self.await_log("mysql", "ready for connections")
        self.jdbc_url = f"jdbc:mysql://127.0.0.1:{self.database_port}/app?user=root"
        self.sql_client = [f"{tools}/mysql", "--no-defaults", "-NB", "-uroot", "-h127.0.0.1"]
        self.sql_client += [f"-P{self.database_port}"]
        self.sql("CREATE DATABASE app")
        self.sql_client += ["app"]

    def sql(self, statements: str, *options: str) -> str:
        """Returns the rows of the result, with tabs between their columns."""
        command = [*self.sql_client, *options]
        return subprocess.check_output(command, input=statements, text=True, timeout=60).strip()

    def _use_servers(self, count: int) -> None:
        """Sets the servers in the URLs. Clients refuse a single server in a URL of three."""
        self.client_ports = self.ports[:count]
        self.hosts = ",".join(f"127.0.0.1:{port}" for port in self.client_ports)

    def start_cluster(self, size: int = 3, data: str = "data", **options: Any) -> list[Process]:
        self._use_servers(size)
        members = ",".join(f"{at + 1}=127.0.0.1:{self.ports[at + 3]}" for at in range(size))
        servers = []
        for at in range(size):
            data_dir = self.directory.absolute() / f"{data}-{at}"
            data_dir.mkdir(exist_ok=True)
            command = [self.server, "server", f"--id={at + 1}", f"--cluster={members}"]
            command += [f"--data-dir={data_dir}"]
            command += [f"--listen=127.0.0.1:{self.ports[at]}", "--insecure"]
            command += [f"--listen-peer=127.0.0.1:{self.ports[at + 3]}"]
            servers.append(self.spawn(f"server-{at}", command, **options))
        self.await_cluster()
        return servers

    def await_cluster(self) -> None:
        ready = ["once", "set-schedule", "ready", "--schedule", "@yearly"]
        wait_until("the cluster is ready", lambda: self.lockkeeper(*ready))

    def lockkeeper(self, *arguments: str) -> Any:
        """Returns a command's JSON output, or an empty dictionary if it failed or has none."""
        command = [self.server, "--url", f"{self.scheme}://{self.hosts}", "-o", "json", *arguments]
        result = subprocess.run(command, capture_output=True, timeout=60, check=False)
        return (
            json.loads(result.stdout)
            if result.stdout.startswith(b"{") and result.returncode == 0
            else {}
        )

    def start_site(self, name: str, command: list[str], **options: Any) -> Process:
        """Starts an application. Clearing `links[name]` partitions it from the servers."""
        link = self.links[name] = threading.Event()
        link.set()
        self.callback(link.set)
        relays = ",".join(f"127.0.0.1:{self._relay(port, link)}" for port in self.client_ports)
        query = "?discover=false" if self.scheme == "lockkeeper" else ""
        urls = [f"--lockkeeper.url={self.scheme}://{relays}{query}"]
        urls += [f"--spring.datasource.url={self.jdbc_url}"]
        environment = (options.pop("env", None) or os.environ) | {"LOCKKEEPER_BIN": self.server}
        return self.spawn(name, [*command, *urls], env=environment, **options)

    def _relay(self, port: int, link: threading.Event) -> int:
        listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.callback(listener.shutdown, socket.SHUT_RDWR)

        def forward(source: socket.socket, target: socket.socket) -> None:
            with source, contextlib.suppress(OSError):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while (data := source.recv(1 << 16)) and link.wait():
                    target.sendall(data)
                link.wait()
                target.shutdown(socket.SHUT_RDWR)

        def accept() -> None:
            with listener.dup() as own, contextlib.suppress(OSError):
                while True:
                    site = own.accept()[0]
                    try:
                        server = socket.create_connection(("127.0.0.1", port))
                    except OSError:
                        site.close()
                        continue
                    for ends in (site, server), (server, site):
                        threading.Thread(target=forward, args=ends, daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        return int(listener.getsockname()[1])
