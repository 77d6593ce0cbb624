"""The servers and clients of each service, on the hosts of a `Network`.

The processes end with the PID namespace of the cell.
"""

import json
import subprocess
import threading
import time
from abc import abstractmethod
from base64 import b64encode
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import clusters
from clusters import find, flags, http, output
from faults.grants import GrantReader
from faults.network import PROBE, SERVERS, A, Network, Packet, ip

PROBES_PER_SECOND = 10
LARGE_VALUE = "x" * 2_400


def note(event: str) -> None:
    """Logs an event with a timestamp that is comparable with those of the servers."""
    print(f"{datetime.now(UTC):%H:%M:%S.%f} {event}", flush=True)


class Service(clusters.Cluster):
    def __init__(self, program: str, client: str, logs: Path, is_wan: bool) -> None:
        super().__init__(program)
        self.client, self.logs, self.is_wan = client, logs, is_wan
        self.network = Network()
        self.disks_work = threading.Event()
        self.disks_work.set()
        # The times at which the probe acquired a lock.
        self.grants: list[float] = []

    @abstractmethod
    def holder(self, name: str, first: int, ttl_seconds: int) -> list[str]:
        """Returns a command that prints the ID of a process that runs while the lock is held."""

    @abstractmethod
    def probe(self, first: int) -> None:
        """Keeps acquiring free locks, and appends to `grants`."""

    @abstractmethod
    def transfer(self, leader: int, target: int) -> None: ...

    @abstractmethod
    def write_large_value(self) -> None: ...

    @abstractmethod
    def fill_log(self, entries: int) -> None: ...

    def address(self, listener: str, server: int) -> str:
        return f"{ip(server)}:{self.ports[listener][server]}"

    def endpoints(self, first: int) -> str:
        servers = SERVERS[first:] + SERVERS[:first]
        return ",".join(self.address(self.listeners[0], it) for it in servers)

    def log(self, server: int) -> Path:
        return self.logs / f"server-{server + 1}.log"

    def start(self, server: int) -> None:
        self.network.hosts[server].submit(super().start, server).result()

    def spawn(self, name: str, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with (self.logs / f"{name}.log").open("ab") as log:
            return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)

    def spawn_probe(self, *arguments: str) -> subprocess.Popen[bytes]:
        host = self.network.hosts[PROBE]
        return host.submit(self.spawn, "probe", [self.client, *arguments]).result()


class Lockkeeper(Service, clusters.Lockkeeper):
    def command(self, server: int) -> list[str]:
        wan = ["env", "LOCKKEEPER_NETWORK=wan", f"LOCKKEEPER_LEADER_PRIORITY={(10, 5, 0)[server]}"]
        return [*(wan if self.is_wan else []), *super().command(server)]

    def url(self, first: int) -> str:
        return f"--url=lockkeeper://{self.endpoints(first)}"

    def holder(self, name: str, first: int, ttl_seconds: int) -> list[str]:
        # 20 s is the default. Without a grace period, the command runs until a library's deadline.
        options = [] if ttl_seconds == 20 else flags(ttl=f"{ttl_seconds}s", grace="1ms")
        job = ["sh", "-c", "echo $$; exec sleep 1000"]
        return [self.client, self.url(first), "lock", name, *options, "--", *job]

    def probe(self, first: int) -> None:
        reader = GrantReader()

        def record(packet: Packet) -> None:
            if not reader.completes_grant(packet):
                return
            if self.grants or packet.source == first:
                self.grants.append(time.monotonic())
            else:
                note("the probe has started on the wrong server")
                process.kill()

        self.network.on_delivery = record
        # The probe exits when a request is due for a worker that has failed, so use each only once.
        load = flags(rate=PROBES_PER_SECOND, sessions=1, workers=2_000, ttl="20s", duration="200s")
        while True:
            process = self.spawn_probe(self.url(first), "--log=info", "bench", "paced", *load)
            process.communicate()
            note(f"restarting the probe, which has exited with status {process.returncode}")
            time.sleep(1 / PROBES_PER_SECOND)

    def transfer(self, leader: int, target: int) -> None:
        url = f"--url=lockkeeper://{self.address('lockkeeper', leader)}"
        output(self.client, url, "cluster", "transfer", str(target + 1), timeout=10)

    def write_large_value(self) -> None:
        job = ["once", "large", "--keep=1d", "--", "echo", LARGE_VALUE]
        output(self.client, self.url(A), *job, timeout=10)

    def fill_log(self, entries: int) -> None:
        # The requests of a single worker do not share log entries.
        load = flags(workers=1, sessions=1, warm_up="0ms", duration="1s")
        address, index = self.address("lockkeeper", A), r"\nlockkeeper_raft_applied_index (\d+)"
        while int(find(index, http(address, "GET", "/metrics"))) < entries:
            output(self.client, self.url(A), "bench", "uncontended", *load)


class Etcd(Service, clusters.Etcd):
    def command(self, server: int) -> list[str]:
        return [*super().command(server), "--log-level=info"]

    def call(self, server: int, method: str, **body: str) -> None:
        http(self.address("etcd", server), "POST", f"/v3/{method}", json.dumps(body))

    def holder(self, name: str, first: int, ttl_seconds: int) -> list[str]:
        return [self.client, "hold", self.endpoints(first), name, str(ttl_seconds)]

    def probe(self, first: int) -> None:
        process = self.spawn_probe("probe", self.endpoints(first), str(PROBES_PER_SECOND))
        for _ in process.stdout or ():
            self.grants.append(time.monotonic())
        raise clusters.BenchError(f"the probe has exited with status {process.wait()}")

    def transfer(self, leader: int, target: int) -> None:
        listed = http(self.address("etcd", leader), "POST", "/v3/cluster/member/list", "{}")
        [member] = (it["ID"] for it in listed["members"] if it["name"] == str(target))
        self.call(leader, "maintenance/transfer-leadership", targetID=member)

    def put(self, value: str) -> None:
        key, value = (b64encode(it.encode()).decode() for it in ("value", value))
        self.call(A, "kv/put", key=key, value=value)

    def write_large_value(self) -> None:
        self.put(LARGE_VALUE)

    def fill_log(self, entries: int) -> None:
        for entry in range(entries):
            self.put(str(entry))


SERVICES: dict[str, type[Lockkeeper] | type[Etcd]] = {"lockkeeper": Lockkeeper, "etcd": Etcd}
