"""Checks kube-apiserver's behaviour on three servers. Start it through run.sh."""

import json
import shutil
import signal
import sys
import tempfile
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Cluster, wait_for


def expect_equal(what, actual, expected):
    if actual != expected:
        raise AssertionError(f"{what}: got {actual}, expected {expected}")


def named(name, **fields):
    return {"metadata": {"name": name}, **fields}


def create_namespace(cluster, name):
    cluster.call("POST", "/api/v1/namespaces", named(name), expect=201)
    return f"/api/v1/namespaces/{name}"


def names_in(page):
    return [item["metadata"]["name"] for item in page["items"]]


def stale_update_is_rejected(cluster):
    path = create_namespace(cluster, "update") + "/configmaps"
    first = cluster.call("POST", path, named("a"), expect=201)
    cluster.call("POST", path, named("a"), expect=409)
    cluster.call("PUT", f"{path}/a", {**first, "data": {"key": "second"}})
    cluster.call("PUT", f"{path}/a", {**first, "data": {"key": "stale"}}, expect=409)
    expect_equal("data", cluster.call("GET", f"{path}/a")["data"], {"key": "second"})
    cluster.call("DELETE", f"{path}/a")
    cluster.call("GET", f"{path}/a", expect=404)


def pages_come_from_one_revision(cluster):
    path = create_namespace(cluster, "pages") + "/secrets"
    names = [f"item-{index:02}" for index in range(30)]
    for name in names:
        cluster.call("POST", path, named(name), expect=201)
    page = cluster.call("GET", f"{path}?limit=7")
    cluster.call("DELETE", f"{path}/{names[-1]}")
    cluster.call("POST", path, named("later"), expect=201)
    listed = names_in(page)
    while token := page["metadata"].get("continue"):
        page = cluster.call("GET", f"{path}?limit=7&continue={token}")
        listed += names_in(page)
    expect_equal("listed names", listed, names)


class Watch:
    """Collects the names of added objects, and resumes from its last event like an informer."""

    def __init__(self, cluster, path):
        self.cluster, self.path = cluster, path
        self.version = cluster.call("GET", path)["metadata"]["resourceVersion"]
        self.names, self.error, self.is_stopped = [], None, False
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        try:
            while not self.is_stopped:
                url = f"{self.path}?watch=1&resourceVersion={self.version}"
                for event in map(json.loads, self.cluster.send("GET", url)):
                    # Informers also resume after this error, which an election can cause.
                    if "etcdserver: no leader" in event["object"].get("message", ""):
                        break
                    expect_equal(f"type of {event}", event.get("type"), "ADDED")
                    self.version = event["object"]["metadata"]["resourceVersion"]
                    self.names.append(event["object"]["metadata"]["name"])
        except Exception as error:
            self.error = error

    def expect(self, names):
        wait_for(f"the events of {self.path}", lambda: self.error or names[-1] in self.names)
        self.is_stopped = True
        expect_equal(f"error of {self.path}", self.error, None)
        expect_equal(f"events of {self.path}", self.names, names)


def watches_have_no_gaps_when_the_leader_is_killed(cluster):
    namespace = create_namespace(cluster, "watch")
    paths = [f"{namespace}/configmaps", f"{namespace}/secrets"]
    watches = [Watch(cluster, path) for path in paths]
    names, stop = [], threading.Event()

    def write():
        while not stop.wait(0.02):
            name = f"item-{len(names):05}"
            for path in paths:
                # 409 means that an earlier attempt with an unknown outcome succeeded.
                wait_for(name, lambda: cluster.send("POST", path, named(name)).status in (201, 409))
            names.append(name)

    def wait_for_writes():
        count = len(names) + 10
        wait_for("10 more writes", lambda: len(names) >= count)

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            for _ in range(2):
                wait_for_writes()
                leader = wait_for("a leader", cluster.leader)
                cluster.kill(f"member-{leader}")
                wait_for_writes()
                cluster.start_member(leader)
                cluster.wait_for_member(leader)
        finally:
            stop.set()
        writer.result()
    for watch in watches:
        watch.expect(names)
        expect_equal(f"list of {watch.path}", names_in(cluster.call("GET", watch.path)), names)


def event_expires_with_its_lease(cluster):
    path = create_namespace(cluster, "events") + "/events"
    cluster.call("POST", path, named("a", involvedObject={"namespace": "events"}), expect=201)
    wait_for("the event to expire", lambda: cluster.send("GET", f"{path}/a").status == 404)


def compacted_revision_is_gone(cluster):
    path = create_namespace(cluster, "compaction") + "/secrets"
    version = cluster.call("POST", path, named("a"), expect=201)["metadata"]["resourceVersion"]
    cluster.call("DELETE", f"{path}/a")
    old = f"{path}?resourceVersion={version}&resourceVersionMatch=Exact"
    expect_equal("old list", names_in(cluster.call("GET", old)), ["a"])
    wait_for("a compaction", lambda: cluster.send("GET", old).status == 410)


def burst_of_large_config_maps_succeeds(cluster):
    # Like kubeadm, configure only one endpoint, so that all requests share a gRPC connection.
    cluster.kill("kube-apiserver")
    cluster.start_api_server(members=[1])
    path = create_namespace(cluster, "burst") + "/configmaps"
    connections = []
    for index in range(100):
        body = json.dumps(named(f"item-{index}", data={"key": "x" * 200_000})).encode()
        connections.append(cluster.begin("POST", path, len(body)))
        connections[-1].send(body[:-1])
    # Complete the requests while kube-apiserver is paused, so that it handles all of them at once.
    with cluster.paused("kube-apiserver"):
        for connection in connections:
            connection.send(b"}")
    statuses = Counter(connection.getresponse().status for connection in connections)
    expect_equal("HTTP statuses", dict(statuses), {201: 100})
    sizes = [len(item["data"]["key"]) for item in cluster.call("GET", path)["items"]]
    expect_equal("stored sizes", dict(Counter(sizes)), {200_000: 100})


def objects_survive_a_restart(cluster):
    path = create_namespace(cluster, "restart") + "/configmaps"
    created = cluster.call("POST", path, named("a", data={"key": "value"}), expect=201)
    cluster.kill_all()
    cluster.start()
    expect_equal("object", cluster.call("GET", f"{path}/a"), created)


def run_checks(cluster):
    """Returns the numbers of passed and failed checks."""
    checks = [
        stale_update_is_rejected,
        pages_come_from_one_revision,
        watches_have_no_gaps_when_the_leader_is_killed,
        event_expires_with_its_lease,
        compacted_revision_is_gone,
        burst_of_large_config_maps_succeeds,
        objects_survive_a_restart,
    ]
    cluster.start()
    print("ok kube_apiserver_becomes_ready")
    failed = 0
    for check in checks:
        try:
            check(cluster)
            print(f"ok {check.__name__}")
        except Exception as error:
            failed += 1
            print(f"FAILED {check.__name__}: {error!r}")
    return 1 + len(checks) - failed, failed


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    directory = Path(tempfile.mkdtemp(prefix="lockkeeper-kubernetes-"))
    print(f"logs, which are kept after a failure: {directory}")
    cluster = Cluster(sys.argv[1], directory)
    try:
        passed, failed = run_checks(cluster)
    finally:
        cluster.kill_all()
    print(f"PASSED {passed} FAILED {failed}")
    if failed:
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
