"""The features and interfaces of the matrix, and the alternatives to each interface."""

import random
from dataclasses import dataclass, field, replace

from workloads import COMPATIBLE, NATIVE


@dataclass(frozen=True)
class Feature:
    key: str
    title: str
    # What the input counts. Unless it counts workers, there is one worker.
    unit: str
    small: tuple[int, int]
    large: tuple[int, int]
    needs_data: bool = False
    # Whether our own clients are compared only with reads that a quorum confirms.
    needs_quorum: bool = False

    def sizes(self, seed: int) -> tuple[int, int]:
        source = random.Random(f"{self.key} {seed}")
        return source.randint(*self.small), source.randint(*self.large)


FEATURES = [
    Feature("locks", "Locks", "workers", (1, 1), (50, 100)),
    Feature("handovers", "Handovers", "workers", (2, 5), (50, 100)),
    Feature("readers", "Readers", "workers", (2, 5), (50, 100)),
    Feature("semaphores", "Semaphores", "workers", (5, 6), (60, 80)),
    Feature("sets", "Lock sets", "names", (2, 5), (50, 100)),
    Feature("jobs", "New jobs", "workers", (1, 1), (50, 100)),
    Feature("replays", "Replays", "bytes", (10, 100), (20_000, 30_000), needs_quorum=True),
    Feature("replays", "Reference: replays beside any read", "bytes", (10, 100), (20_000, 30_000)),
    Feature("history", "History", "holds", (30, 80), (800, 1_000), needs_data=True),
    Feature("listings", "Listings", "locks", (200, 1_000), (10_000, 20_000), needs_data=True),
]


@dataclass(frozen=True)
class Client:
    """A load generator's client, connected to one of the benchmark's targets."""

    program: str
    name: str
    target: str
    features: frozenset[str] = field(compare=False)

    def on_lockkeeper(self) -> Client:
        return replace(self, target=COMPATIBLE[self.target])

    def without(self, feature: str) -> Client:
        return replace(self, features=self.features - {feature})


def client(program: str, name: str, target: str, features: str) -> Client:
    return Client(program, name, target, frozenset(features.split()))


BASIC = "connects locks handovers readers semaphores jobs replays"
LIBRARY = f"{BASIC} sets"
EVERYTHING = f"{LIBRARY} history listings"

COMMAND = client("python", "command", NATIVE, f"{EVERYTHING} starts")
RUST = client("rust", "lockkeeper", NATIVE, EVERYTHING)
JAVA = client("java", "lockkeeper", NATIVE, BASIC)
GO = client("etcd", "lockkeeper", NATIVE, LIBRARY)
TYPESCRIPT = client("typescript", "lockkeeper", NATIVE, LIBRARY)

ETCD = client("etcd", "etcd", "etcd", EVERYTHING).without("semaphores")
CURATOR = client("java", "curator", "ZooKeeper", f"{LIBRARY} listings")
CONSUL = client("consul", "consul", "Consul", "locks semaphores jobs replays listings")
KAZOO = client("python", "kazoo", "ZooKeeper", LIBRARY)
ETCD3 = client("typescript", "etcd3", "etcd", "connects locks jobs replays")
ETCDCTL = client("python", "etcdctl", "etcd", f"{EVERYTHING} starts").without("semaphores")
CONSUL_COMMAND = client("python", "consul", "Consul", "semaphores")

# The clients that store each target's listings and histories.
FILLERS = {
    it.target: it for peer in (ETCD, CURATOR, CONSUL) for it in (peer, peer.on_lockkeeper())
} | {NATIVE: RUST}


@dataclass(frozen=True)
class Column:
    key: str
    title: str
    ours: Client
    peers: tuple[Client, ...]

    def alternatives(self, feature: Feature) -> list[Client]:
        """Uses the Go clients for a feature that the column's own alternatives lack."""
        own = [it for it in self.peers if feature.key in it.features]
        if feature.needs_quorum and self.ours.target == NATIVE:
            return [it for it in own if it.target == "etcd"] or [ETCD]
        return own or [it for it in (ETCD, CONSUL) if feature.key in it.features]


COLUMNS = [
    Column("cli", "CLI", COMMAND, (ETCDCTL, CONSUL_COMMAND)),
    # ZooKeeper lists only names, without their holders.
    Column("rust", "Rust", RUST, (ETCD, CURATOR.without("listings"), CONSUL)),
    Column("python", "Python", client("python", "blocking", NATIVE, LIBRARY), (KAZOO,)),
    Column("asyncio", "asyncio", client("python", "asyncio", NATIVE, LIBRARY), (KAZOO,)),
    Column(
        "django",
        "Django",
        client("python", "django", NATIVE, "locks handovers sets jobs replays"),
        (KAZOO,),
    ),
    Column("java", "Java", JAVA, (CURATOR,)),
    Column("spring", "Spring", client("java", "spring", NATIVE, "locks handovers"), (CURATOR,)),
    Column("go", "Go", GO, (ETCD, CONSUL)),
    Column("typescript", "TypeScript", TYPESCRIPT, (ETCD3,)),
    *(
        Column(peer.target.lower(), COMPATIBLE[peer.target], peer.on_lockkeeper(), (peer,))
        for peer in (ETCD, CURATOR, CONSUL)
    ),
]
