"""Simulates open console pages until terminated: viewers.py COUNT NAME ADDRESS...

Half of the viewers show the overview, and half show the lock NAME. They are spread over the
servers, and each keeps one connection open. The script prints "ready" when all have loaded their
page, and the number of refreshes when it ends. It fails on any status but 200.
"""

import heapq
import itertools
import signal
import sys
import time
from http.client import HTTPConnection
from urllib.parse import urlencode

LIVE_SECONDS = 2
HISTORY_SECONDS = 10


def fetch(connection: HTTPConnection, path: str) -> None:
    connection.request("GET", path, headers={"Accept": "text/html"})
    response = connection.getresponse()
    response.read()
    if response.status != 200:
        sys.exit(f"GET {path} on port {connection.port} returned status {response.status}")


def main(count: int, name: str, addresses: list[str]) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    lock_page = "/lock?" + urlencode({"name": name})
    servers = itertools.islice(itertools.cycle(addresses), count)
    connections = [HTTPConnection(address, timeout=10) for address in servers]
    # Each timer has a due time, a period, a viewer and a path. The first refreshes are staggered.
    timers: list[tuple[float, int, int, str]] = []
    for viewer, connection in enumerate(connections):
        if viewer % 2 == 0:
            fetch(connection, "/")
            refreshes = [(LIVE_SECONDS, "/?live=1")]
        else:
            fetch(connection, lock_page)
            refreshes = [(LIVE_SECONDS, f"{lock_page}&live=1"), (HISTORY_SECONDS, lock_page)]
        timers += [(period * viewer / count, period, viewer, path) for period, path in refreshes]
    heapq.heapify(timers)
    print("ready", flush=True)

    started, fetched = time.monotonic(), 0
    while not signal.sigtimedwait(
        [signal.SIGTERM], max(0, started + timers[0][0] - time.monotonic())
    ):
        due, period, viewer, path = timers[0]
        fetch(connections[viewer], path)
        fetched += 1
        heapq.heapreplace(timers, (due + period, period, viewer, path))
    print("refreshes", fetched)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3:])
