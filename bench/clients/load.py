"""Measures lock pairs per second with the Lockkeeper client and with kazoo. See run.sh."""

import sys
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager

import lockkeeper
from kazoo.client import KazooClient

# The numbers of threads, clients and locks.
WORKLOADS = [(1, 1, 1), (16, 1, 16), (16, 16, 16), (16, 16, 1)]
# The workloads in which run-once jobs are compared with lock pairs.
JOB_WORKLOADS = [(1, 1, 1), (64, 64, 64)]

# Acquires and releases one lock.
Pair = Callable[[], None]
# A connected client, which prepares a pair for a lock name.
Client = Callable[[str], Pair]
Connect = Callable[[str], AbstractContextManager[Client]]


@contextmanager
def connect_lockkeeper(url: str) -> Iterator[Client]:
    def prepare(name: str) -> Pair:
        def pair() -> None:
            with client.lock(name):
                pass

        return pair

    with lockkeeper.connect(url) as client:
        yield prepare


@contextmanager
def connect_for_jobs(url: str) -> Iterator[Client]:
    def job() -> None:
        client.once(f"python/{uuid.uuid4()}", keep=10).run(lambda _: None)

    with lockkeeper.connect(url) as client:
        yield lambda _: job


@contextmanager
def connect_kazoo(hosts: str) -> Iterator[Client]:
    def prepare(name: str) -> Pair:
        # Reusing the lock saves kazoo the creation of its parent znode.
        lock = client.Lock(f"/{name}")

        def pair() -> None:
            with lock:
                pass

        return pair

    client = KazooClient(hosts)
    client.start()
    try:
        yield prepare
    finally:
        client.stop()
        client.close()


def measure(
    connect: Connect, address: str, workload: tuple[int, int, int], seconds: float
) -> float:
    threads, clients, locks = workload

    def repeat(pair: Pair) -> int:
        count = 0
        while time.monotonic() < start + seconds:
            pair()
            count += 1
        return count

    with ExitStack() as stack, ThreadPoolExecutor(threads) as pool:
        connected = [stack.enter_context(connect(address)) for _ in range(clients)]
        pairs = [connected[i % clients](f"python/{i % locks}") for i in range(threads)]
        for pair in pairs:
            pair()
        start = time.monotonic()
        return sum(pool.map(repeat, pairs)) / (time.monotonic() - start)


def main() -> None:
    url, hosts, runs, seconds = sys.argv[1:]
    for _ in range(int(runs)):
        for workload in WORKLOADS:
            ours = measure(connect_lockkeeper, url, workload, float(seconds))
            theirs = measure(connect_kazoo, hosts, workload, float(seconds))
            print("Python", *workload, round(ours), round(theirs), flush=True)
        for workload in JOB_WORKLOADS:
            jobs = measure(connect_for_jobs, url, workload, float(seconds))
            pairs = measure(connect_lockkeeper, url, workload, float(seconds))
            print("once Python", *workload, round(jobs), round(pairs), flush=True)


if __name__ == "__main__":
    main()
