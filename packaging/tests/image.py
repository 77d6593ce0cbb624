"""Runs the unpacked image, alone and as the services of the Compose file. Started by image.sh.

The working directory contains root/, oci-archive.json (the image's configuration) and compose.json.
"""

import json
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hosts import SUBNET, Container, Host, Mount, User, create_bridge

ROOT = Path("root").resolve()
IMAGE = json.loads(Path("oci-archive.json").read_bytes())["config"]
SERVICES = json.loads(Path("compose.json").read_bytes())["services"]
HOSTS_FILE = Path("hosts").resolve()
DATA = "/var/lib/lockkeeper"


def passed(description: str) -> None:
    print(f"PASSED 1 FAILED 0: {description}")


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(0.2)


def volume(source: str, target: str, read_only: bool = False) -> Mount:
    """Like Docker, initializes a new volume from its mount point in the image."""
    path = Path(f"volume-{source}").resolve()
    if not path.exists():
        subprocess.run(["cp", "-a", ROOT / target.lstrip("/"), path], check=True)
    return Mount(path, target, read_only)


def start(host: Host, service: dict[str, Any]) -> Container:
    mounts = [
        volume(entry["source"], entry["target"], entry.get("read_only", False))
        for entry in service["volumes"]
    ]
    environment = dict(entry.split("=", 1) for entry in IMAGE["Env"])
    uid, gid = map(int, IMAGE["User"].split(":"))
    return Container(
        host,
        ROOT,
        [*mounts, Mount(HOSTS_FILE, "/etc/hosts")],
        User(uid, gid),
        environment | service.get("environment", {}),
        (service.get("entrypoint") or IMAGE["Entrypoint"]) + service.get("command", IMAGE["Cmd"]),
        Path(f"{host.name}.log"),
    )


def execute(container: Container, *command: str) -> subprocess.CompletedProcess[str]:
    arguments = [*container.exec_prefix(), *command]
    return subprocess.run(arguments, stdout=subprocess.PIPE, text=True, timeout=60)


def health(container: Container) -> int:
    kind, *command = IMAGE["Healthcheck"]["Test"]
    assert kind == "CMD", kind
    return execute(container, *command).returncode


def wait_until_healthy(*containers: Container) -> None:
    wait_until("the servers are healthy", lambda: all(health(each) == 0 for each in containers))


def exit_code(container: Container) -> int | None:
    wait_until("the container exits", lambda: container.exit_code() is not None)
    return container.exit_code()


def test_single_server() -> None:
    assert IMAGE["User"] == "65532:65532", IMAGE
    assert list(IMAGE["Volumes"]) == [DATA], IMAGE
    host = Host("single", f"{SUBNET}.10")
    service = {"volumes": [{"source": "single", "target": DATA}]}
    assert exit_code(start(host, service)) == 78
    assert "--tls" in Path("single.log").read_text()
    passed("the image refuses to start without TLS")

    server = start(host, service | {"environment": {"LOCKKEEPER_INSECURE": "true"}})
    wait_until_healthy(server)
    job = f"cp /usr/share/zoneinfo/Europe/Berlin {DATA}/copy && id -u"
    lock = ["lockkeeper", "--url", f"lockkeeper://{host.address}:2379", "lock", "job"]
    assert execute(server, *lock, "--", "/bin/sh", "-c", job).stdout == "65532\n"
    server.send_signal(signal.SIGTERM)
    assert exit_code(server) == 0
    passed("the entry point serves locks as user 65532 from a read-only root, and stops cleanly")


def test_compose() -> None:
    assert exit_code(start(Host("certificate", f"{SUBNET}.11"), SERVICES["certificate"])) == 0
    services = [SERVICES[f"server{number}"] for number in (1, 2, 3)]
    assert all(service["command"] == services[0]["command"] for service in services)
    hosts = [Host(each["hostname"], f"{SUBNET}.{21 + n}") for n, each in enumerate(services)]
    HOSTS_FILE.write_text("".join(f"{host.address} {host.name}\n" for host in hosts))
    servers = [start(host, service) for host, service in zip(hosts, services, strict=True)]
    wait_until_healthy(*servers)

    admin = ["lockkeeper", "--url", f"unix:{DATA}/admin.sock"]
    output = execute(servers[0], *admin, "access", "token", "me", "admin").stdout.strip()
    url = output.removeprefix("LOCKKEEPER_URL=")
    client = ["lockkeeper", "--url", url]
    # With the holder's environment, the contender would re-enter the lock.
    contender = ["env", "-i", *client, "try", "job", "--", "true"]
    assert execute(servers[1], *client, "lock", "job", "--", *contender).returncode == 75
    passed("the Compose services form a TLS cluster that excludes a second holder")

    for server in servers[:2]:
        server.send_signal(signal.SIGTERM)
        assert exit_code(server) == 0
    wait_until("the last server is unhealthy", lambda: health(servers[2]) == 1)
    wait_until_healthy(start(hosts[0], services[0]), servers[2])
    passed("the health check fails without a quorum, and recovers")


def main() -> None:
    create_bridge()
    HOSTS_FILE.touch()
    try:
        test_single_server()
        test_compose()
    except Exception:
        for log in Path().glob("*.log"):
            print(f"--- {log}\n{log.read_text()}")
        raise


if __name__ == "__main__":
    main()
