"""Runs the guide's proxy settings. Only their addresses and paths are changed."""

import json
import re
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from harness import Case, Process, block, check, run, start, wait_until

Json = dict[str, Any]
NODES = (1, 2, 3)
LONG_TTL = 1_800_000


@dataclass
class Api:
    port: int
    token: str

    def send(self, route: str, **body: object) -> HTTPSConnection:
        context = ssl.create_default_context(cafile="proxy.crt")
        connection = HTTPSConnection("127.0.0.1", self.port, timeout=45, context=context)
        method, text = ("POST", json.dumps(body)) if body else ("GET", None)
        headers = {"Authorization": f"Bearer {self.token}"}
        connection.request(method, f"/api/v1/{route}", text, headers)
        return connection

    def call(self, route: str, **body: object) -> Json:
        return receive(self.send(route, **body))

    def open(self, **body: object) -> Json:
        return self.call("open", program="test", **body)

    def hold(self, name: str) -> Json:
        handle = self.open()
        self.call("acquire", **handle, name=name, ttl_ms=LONG_TTL)
        return handle

    def lock(self, name: str) -> Json:
        return self.call(f"lock?name={name}")


def receive(connection: HTTPSConnection, status: int = 200) -> Json:
    with closing(connection):
        response = connection.getresponse()
        text = response.read()
    assert response.status == status, (response.status, text)
    return dict(json.loads(text))


def start_server(node: int) -> Process:
    Path(str(node)).mkdir(exist_ok=True)
    members = ",".join(f"{it}=127.0.{it}.1:2380" for it in NODES)
    return start(
        f"server-{node}",
        f"lockkeeper server --id {node} --cluster {members} --tls cluster.pem --data-dir {node} "
        f"--listen 127.0.{node}.1:2379 --listen-peer 127.0.{node}.1:2380",
    )


def wait_for_servers() -> None:
    for node in NODES:
        run(f"curl -fs --retry 40 --retry-delay 1 --retry-all-errors 127.0.{node}.1:2379/readyz")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def start_proxy(program: str, port: int, without: str = "") -> None:
    text = block("http.md", program)
    assert without in text
    text = text.replace(without, "").replace("443", str(port)).replace("10.0.", "127.0.")
    text = text.replace("/etc/lockkeeper", str(Path.cwd()))
    if program == "nginx":
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
        process = "daemon off; master_process off; user root; pid nginx.pid; events {}"
        text = f"{process} http {{ access_log off; {paths} {text} }}"
    Path(f"{port}.conf").write_text(text)
    options = f"-e stderr -p {Path.cwd()} -c" if program == "nginx" else "-n 200 -f"
    start(f"{program}-{port}", f"{program} {options} {port}.conf")
    wait_until(f"{program} listens", lambda: is_listening(port))


def curl_example_runs(api: Api) -> None:
    options = 'curl --cacert proxy.crt -H "Authorization: Bearer $TOKEN"'
    script = block("http.md", "sh").replace("curl", options).replace("prod", str(api.port))
    printed = run(f"API=https://127.0.0.1:{api.port}/api/v1 TOKEN={api.token}\n{script}")
    assert re.search(r'token \d+\n{"was_held":true}', printed), printed


def large_result_is_replayed(api: Api) -> None:
    handle, name, result = api.open(), f"job/{api.port}", "x" * 32_000
    token = api.call("once/begin", **handle, name=name, ttl_ms=LONG_TTL)["token"]
    api.call("once/end", **handle, name=name, token=token, outcome="completed", result=result)
    assert api.call("once/begin", **api.open(), name=name, ttl_ms=LONG_TTL)["result"] == result


def longest_wait_keeps_its_position(api: Api) -> None:
    name = f"wait/{api.port}"
    holder = api.hold(name)
    request = dict(api.open(), name=name, ttl_ms=LONG_TTL, wait_ms=25_000)
    sent = time.monotonic()
    assert receive(api.send("acquire", **request), 409)["position"] == 1
    assert time.monotonic() - sent > 24.5
    api.call("release", **holder)
    api.call("acquire", **request)


def abandon(api: Api, name: str, route: str, **options: object) -> None:
    """Disconnects a waiter, and then releases the lock that it was waiting for."""
    holder = api.hold(name)
    with closing(
        api.send(route, **api.open(**options), name=name, ttl_ms=LONG_TTL, wait_ms=25_000)
    ):
        wait_until("the waiter is queued", lambda: api.lock(name)["waiters"])
    # The API does not show when the server has noticed the disconnection.
    time.sleep(0.3)
    api.call("release", **holder)


def abandoned_waiter_expires(api: Api, route: str, kind: str) -> None:
    name = f"{api.port}/{kind}/{route}"
    abandon(api, name, route, **({"ttl_ms": LONG_TTL} if kind == "attended" else {}))
    wait_until("the lock is free", lambda: not api.lock(name)["holders"], seconds=12)
    job = api.call("once/begin", **api.open(), name=name, ttl_ms=LONG_TTL)
    assert (job["run"], job["interrupted"]) == (True, [])


def abandoned_waiter_starts_job(api: Api) -> None:
    """Shows that this proxy hides a disconnection, which the attended cases rely on."""
    abandon(api, "control", "once/begin")
    wait_until("the job starts", lambda: api.call("jobs?prefix=control")["onces"])


def leader_crash_fails_no_request(api: Api, servers: dict[int, Process]) -> None:
    names = [f"failover/{api.port}/{node}" for node in NODES]
    holders, handles = [api.hold(name) for name in names], [api.open() for _ in names]
    # Consecutive requests go to different servers, so one of them waits on the leader.
    waiters = [
        api.send("acquire", **handle, name=name, ttl_ms=LONG_TTL, wait_ms=25_000)
        for name, handle in zip(names, handles, strict=True)
    ]
    wait_until("all are queued", lambda: all(api.lock(name)["waiters"] for name in names))
    leader = api.call("cluster")["leader"]
    servers[leader].kill()
    servers[leader].wait()
    try:
        for holder, waiter in zip(holders, waiters, strict=True):
            token = api.call("renew", **holder)["token"]
            api.call("release", **holder)
            assert receive(waiter)["token"] > token
    finally:
        servers[leader] = start_server(leader)
        wait_for_servers()


def create_certificates() -> None:
    run("lockkeeper cert new cluster.pem && lockkeeper cert authority cluster.pem > ca.pem")
    run(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=proxy -keyout proxy.pem "
        "-addext subjectAltName=IP:127.0.0.1 -out proxy.crt && cat proxy.crt >> proxy.pem"
    )


def for_each(apis: dict[str, Api], test: Callable[..., None], *words: str) -> dict[str, Case]:
    title = " ".join([test.__name__, *words])
    return {f"{name}: {title}": partial(test, api, *words) for name, api in apis.items()}


def main() -> None:
    create_certificates()
    servers = {node: start_server(node) for node in NODES}
    wait_for_servers()
    url = run("lockkeeper --url unix:$PWD/1/admin.sock access token test write '*'")
    token = re.findall("lk1_[^@]+", url)[0]
    start_proxy("nginx", 8001)
    start_proxy("haproxy", 8002)
    start_proxy("haproxy", 8003, without="option abortonclose")
    documented = {"nginx": Api(8001, token), "HAProxy": Api(8002, token)}
    lenient = {"HAProxy without abortonclose": Api(8003, token)}
    wait_until("level 4 is active", lambda: Api(8001, token).call("cluster")["feature_level"] >= 4)

    cases = for_each(lenient, abandoned_waiter_starts_job)
    for test in longest_wait_keeps_its_position, curl_example_runs, large_result_is_replayed:
        cases |= for_each(documented, test)
    for route in "acquire", "once/begin":
        cases |= for_each(documented, abandoned_waiter_expires, route, "detached")
        cases |= for_each(documented | lenient, abandoned_waiter_expires, route, "attended")
    check(cases, workers=6)
    for name, api in documented.items():
        check({f"{name}: leader crash": partial(leader_crash_fails_no_request, api, servers)})


main()
