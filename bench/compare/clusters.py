"""Starts and stops the benchmarked servers on loopback."""

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Self

ROOT = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"


class BenchError(Exception):
    """A server or a load generator has failed."""


def output(*command: str, timeout: float = 240) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout)
    if done.returncode != 0:
        raise BenchError(f"{' '.join(command)} failed: {done.stderr[-2000:]}")
    return done.stdout


def flags(**values: object) -> list[str]:
    return [
        word for name, it in values.items() for word in (f"--{name.replace('_', '-')}", str(it))
    ]


def http(address: str, method: str, path: str, body: str | None = None) -> Any:
    with closing(HTTPConnection(address, timeout=5)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        text = response.read(1 << 20).decode()
    if response.status != 200:
        raise BenchError(f"{path} returned {response.status}: {text}")
    return json.loads(text) if "json" in response.getheader("Content-Type", "") else text


def exchange(address: str, request: bytes) -> str:
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), 5) as connection:
        connection.sendall(request)
        return connection.makefile().read(1 << 16)


def cpu_seconds() -> float:
    """Returns the CPU time of this process's running children."""
    ticks = 0
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            fields = file.read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12]) if int(fields[1]) == os.getpid() else 0
    return ticks / os.sysconf("SC_CLK_TCK")


def find(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    if found is None:
        raise BenchError(f"expected {pattern!r} in {text!r}")
    return found[1]


class Cluster(ABC):
    """Servers with a temporary directory, which run inside a `with` block."""

    size = 3
    # The ports of each server. A client port is named after its URL scheme.
    listeners: tuple[str, ...]

    def __init__(self, program: str) -> None:
        self.program = program
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def command(self, server: int) -> list[str]: ...

    @abstractmethod
    def is_leader(self, server: int) -> bool:
        """Raises an error unless the server is ready."""

    def commits(self) -> int:
        """Returns the number of entries that the servers have replicated."""
        return max(map(self.log_index, range(self.size)))

    def log_index(self, server: int) -> int:
        raise NotImplementedError

    def version(self) -> str:
        return find(r"(\d+\.\d+\.\d+)", output(self.program, "--version"))

    def __enter__(self) -> Self:
        count = self.size * len(self.listeners)
        free = map(int, output(sys.executable, str(ROOT / "bench/ports.py"), str(count)).split())
        self.ports = {name: [next(free) for _ in range(self.size)] for name in self.listeners}
        self.directory = tempfile.TemporaryDirectory(prefix="bench-")
        try:
            for server in range(self.size):
                self.start(server)
            self.wait_for_leader()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.directory.cleanup()

    def data(self, server: int) -> Path:
        return Path(self.directory.name, str(server))

    def log(self, server: int) -> Path:
        return self.data(server).with_suffix(".log")

    def address(self, listener: str, server: int) -> str:
        return f"{HOST}:{self.ports[listener][server]}"

    def start(self, server: int) -> None:
        with self.log(server).open("ab") as log:
            self.processes[server] = subprocess.Popen(
                self.command(server), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def wait_for_leader(self) -> int:
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline:
            for server, process in self.processes.items():
                if process.poll() is not None:
                    log = self.log(server).read_text()
                    raise BenchError(f"{self.program} has exited: {log[-2000:]}")
            try:
                [leader] = filter(self.is_leader, range(self.size))
                return leader
            except (OSError, HTTPException, ValueError, BenchError) as error:
                cause = error
                time.sleep(0.1)
        raise BenchError(f"{self.program} is not ready after 120 s: {cause}")

    def resident_bytes(self) -> float:
        """Returns the mean of the servers."""
        files = [Path(f"/proc/{process.pid}/statm") for process in self.processes.values()]
        pages = sum(int(file.read_text().split()[1]) for file in files)
        return pages * os.sysconf("SC_PAGE_SIZE") / self.size


class Lockkeeper(Cluster):
    listeners: tuple[str, ...] = ("lockkeeper", "peer")

    def __init__(self, program: str, size: int = 3, wrapper: Sequence[str] = ()) -> None:
        super().__init__(program)
        self.size, self.wrapper = size, wrapper

    def command(self, server: int) -> list[str]:
        self.data(server).mkdir(exist_ok=True)
        settings = flags(
            id=server + 1,
            data_dir=self.data(server),
            listen=self.address("lockkeeper", server),
            listen_peer=self.address("peer", server),
            cluster=",".join(f"{it + 1}={self.address('peer', it)}" for it in range(self.size)),
        )
        return [*self.wrapper, self.program, "server", "--insecure", *settings]

    def is_leader(self, server: int) -> bool:
        http(self.address("lockkeeper", server), "GET", "/readyz")
        url = f"lockkeeper://{self.address('lockkeeper', server)}"
        status = json.loads(output(self.program, "cluster", "status", "--url", url, "-o", "json"))
        return bool(status["leader"] == server + 1)

    def log_index(self, server: int) -> int:
        metrics = http(self.address("lockkeeper", server), "GET", "/metrics")
        return int(find(r"\nlockkeeper_raft_applied_index (\d+)", metrics))


class CompatibleLockkeeper(Lockkeeper):
    """Also serves the etcd, ZooKeeper and Consul protocols."""

    listeners = (*Lockkeeper.listeners, "zookeeper", "consul")

    def __enter__(self) -> Self:
        super().__enter__()
        self.ports["etcd"] = self.ports["lockkeeper"]
        return self

    def command(self, server: int) -> list[str]:
        listen = flags(**{name: self.address(name, server) for name in ("zookeeper", "consul")})
        no_limit = "LOCKKEEPER_ZOOKEEPER_MAX_CLIENT_CONNECTIONS=0"
        return ["env", no_limit, *super().command(server), "--etcd", *listen]


class Etcd(Cluster):
    listeners: tuple[str, ...] = ("etcd", "peer")

    def command(self, server: int) -> list[str]:
        client = f"http://{self.address('etcd', server)}"
        peers = [f"http://{self.address('peer', it)}" for it in range(self.size)]
        settings = flags(
            name=server,
            data_dir=self.data(server),
            listen_client_urls=client,
            advertise_client_urls=client,
            listen_peer_urls=peers[server],
            initial_advertise_peer_urls=peers[server],
            initial_cluster=",".join(f"{name}={url}" for name, url in enumerate(peers)),
            log_level="error",
        )
        return [self.program, *settings]

    def is_leader(self, server: int) -> bool:
        http(self.address("etcd", server), "GET", "/readyz")
        status = http(self.address("etcd", server), "POST", "/v3/maintenance/status", "{}")
        return bool(status.get("leader") == status["header"]["member_id"])

    def log_index(self, server: int) -> int:
        status = http(self.address("etcd", server), "POST", "/v3/maintenance/status", "{}")
        return int(status["raftIndex"])


class ZooKeeper(Cluster):
    listeners = ("zookeeper", "peer", "election")

    def command(self, server: int) -> list[str]:
        peers = "\n".join(
            f"server.{it + 1}={self.address('peer', it)}:{self.ports['election'][it]}"
            for it in range(self.size)
        )
        return [
            "env",
            f"SRV_ID={server + 1}",
            f"SRV_DIR={self.data(server)}",
            f"SRV_PORT={self.ports['zookeeper'][server]}",
            f"SRV_PEERS={peers}",
            "SRV_JAVA=-Xmx2g",
            "SRV_JVM=-Dzookeeper.extendedTypesEnabled=true",
            "SRV_LOG=warn",
            self.program,
        ]

    def is_leader(self, server: int) -> bool:
        return find(r"Mode: (\w+)", self.status(server)) == "leader"

    def log_index(self, server: int) -> int:
        return int(find(r"Zxid: (\w+)", self.status(server)), 16)

    def version(self) -> str:
        return find(r"version: ([\d.]+)", self.status(0))

    def status(self, server: int) -> str:
        return exchange(self.address("zookeeper", server), b"srvr")


class Consul(Cluster):
    listeners = ("consul", "peer", "gossip")

    def command(self, server: int) -> list[str]:
        used = {"http": "consul", "server": "peer", "serf_lan": "gossip"}
        config = {
            "server": True,
            "bootstrap_expect": self.size,
            "node_name": f"consul-{server}",
            "data_dir": str(self.data(server)),
            "bind_addr": HOST,
            "log_level": "warn",
            "retry_join": [self.address("gossip", it) for it in range(self.size) if it != server],
            "retry_interval": "1s",
            "disable_update_check": True,
            "connect": {"enabled": False},
            "performance": {"raft_multiplier": 1},
            "limits": {"http_max_conns_per_client": 2_000},
            "ports": {name: self.ports[listener][server] for name, listener in used.items()}
            | dict.fromkeys(("serf_wan", "dns", "grpc", "grpc_tls"), -1),
        }
        file = self.data(server).with_suffix(".json")
        file.write_text(json.dumps(config))
        return [self.program, "agent", "-config-file", str(file)]

    def is_leader(self, server: int) -> bool:
        address = self.address("consul", server)
        # A server votes only after autopilot has promoted it.
        members = http(address, "GET", "/v1/operator/raft/configuration")["Servers"]
        is_registered = http(address, "GET", f"/v1/catalog/node/consul-{server}")
        if sum(member["Voter"] for member in members) < self.size or not is_registered:
            raise BenchError("a server has not joined yet")
        return bool(http(address, "GET", "/v1/status/leader") == self.address("peer", server))

    def log_index(self, server: int) -> int:
        agent = http(self.address("consul", server), "GET", "/v1/agent/self")
        return int(agent["Stats"]["raft"]["commit_index"])


class Redis(Cluster):
    size = 1
    listeners = ("redis",)

    def command(self, server: int) -> list[str]:
        port = self.ports["redis"][server]
        return [self.program, *flags(bind=HOST, port=port, dir=self.directory.name)]

    def is_leader(self, server: int) -> bool:
        return exchange(self.address("redis", server), b"PING\r\nQUIT\r\n").startswith("+PONG")
