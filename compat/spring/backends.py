"""Three ZooKeeper or etcd servers with default settings, in place of the Lockkeeper servers."""

import contextlib
import os
import socket
import subprocess

from builds import OUTPUT, ROOT
from services import Services, wait_until

SCHEMES = ["zookeeper", "etcd"]


def start(services: Services, scheme: str) -> None:
    services.scheme = scheme
    {"zookeeper": start_zookeeper, "etcd": start_etcd}[scheme](services)
    services.await_cluster()


def start_zookeeper(services: Services) -> None:
    ports = services.ports
    peers = [f"server.{at + 1}=127.0.0.1:{ports[at + 3]}:{ports[at + 6]}" for at in range(3)]
    for at in range(3):
        variables = {"SRV_ID": str(at + 1), "SRV_PORT": str(ports[at]), "SRV_DIR": f"data-{at}"}
        variables |= {"SRV_PEERS": "\n".join(peers), "SRV_CFG": "maxClientCnxns=60"}
        command = [f"{ROOT}/compat/zookeeper/servers/zookeeper.sh"]
        services.spawn(f"server-{at}", command, env=os.environ | variables)


def start_etcd(services: Services) -> None:
    programs = OUTPUT.parent / "engines"
    subprocess.run([ROOT / "compat/engines/build.sh", programs, "etcd"], check=True)
    urls = [f"http://127.0.0.1:{port}" for port in services.ports]
    members = ",".join(f"{at}={urls[at + 3]}" for at in range(3))
    for at, client, peer in zip(range(3), urls, urls[3:], strict=False):
        command = [f"{programs}/bin/etcd", f"--name={at}", f"--initial-cluster={members}"]
        command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        services.spawn(f"server-{at}", command)


def kill_leader(services: Services) -> None:
    request, marker = {
        "zookeeper": (b"srvr", b"Mode: leader"),
        "etcd": (b"GET /metrics HTTP/1.0\r\n\r\n", b"\netcd_server_is_leader 1"),
    }[services.scheme]

    def kill_if_leader(at: int) -> bool:
        address = "127.0.0.1", services.ports[at]
        with contextlib.suppress(OSError), socket.create_connection(address, 5) as server:
            server.sendall(request)
            if marker in server.makefile("rb").read():
                services.processes[f"server-{at}"].kill()
                return True
        return False

    wait_until("there is a leader", lambda: any(map(kill_if_leader, range(3))))
