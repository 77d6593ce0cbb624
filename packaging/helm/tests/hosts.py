"""Runs processes as containers do, on hosts that are network namespaces on one bridge.

Requires root. The caller must run in its own network, mount and PID namespaces with a private
/run, so that nothing outlives it:

    unshare --net --pid --fork --mount-proc --kill-child sh -c 'mount -t tmpfs none /run && ...'
"""

import itertools
import os
import shlex
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

BRIDGE = "hosts"
SUBNET = "10.244.0"
GATEWAY = f"{SUBNET}.1"
_serial_numbers = itertools.count()


def _ip(*commands: str, namespace: str | None = None) -> None:
    arguments = ["ip", *(["-netns", namespace] if namespace else []), "-batch", "-"]
    subprocess.run(arguments, input="\n".join(commands), text=True, check=True)


def create_bridge() -> None:
    """Creates the network. The caller has the address GATEWAY in it."""
    _ip(
        f"link add {BRIDGE} address 02:00:00:00:00:01 up type bridge",
        f"address add {GATEWAY}/24 dev {BRIDGE}",
    )


class Host:
    """A network namespace with a host name and one address in SUBNET."""

    def __init__(self, name: str, address: str) -> None:
        self.name, self.address = name, address
        self.namespace = f"host{next(_serial_numbers)}"
        # A reused IP address gets the same MAC address, so ARP caches stay valid.
        mac = f"02:00:00:00:00:{int(address.rpartition('.')[2]):02x}"
        _ip(
            f"netns add {self.namespace}",
            f"link add {self.namespace} type veth "
            f"peer name eth0 address {mac} netns {self.namespace}",
            f"link set {self.namespace} master {BRIDGE} up",
        )
        _ip(
            f"address add {address}/24 dev eth0",
            "link set eth0 up",
            "link set lo up",
            namespace=self.namespace,
        )

    def remove(self) -> None:
        _ip(f"link delete {self.namespace}", f"netns delete {self.namespace}")


@dataclass(frozen=True)
class Mount:
    source: Path
    target: str
    read_only: bool = True


@dataclass(frozen=True)
class User:
    uid: int
    gid: int
    groups: Sequence[int] = ()


class Container:
    """A process that runs as PID 1 on `host`, without privileges, in a read-only `root`.

    Missing mount points are created in `root`. Output is appended to `log`.
    """

    def __init__(
        self,
        host: Host,
        root: Path,
        mounts: Sequence[Mount],
        user: User,
        environment: Mapping[str, str],
        command: Sequence[str],
        log: Path,
    ) -> None:
        self._launcher = [
            *("setpriv", f"--reuid={user.uid}", f"--regid={user.gid}", "--no-new-privs"),
            "--groups=" + ",".join(map(str, [user.gid, *user.groups])),
            *("env", "-i", *(f"{name}={value}" for name, value in environment.items())),
        ]
        steps = [["hostname", host.name], ["mount", "--bind", "-o", "ro", str(root), str(root)]]
        for mount in [Mount(Path("/dev/null"), "/dev/null", read_only=False), *mounts]:
            target = root / mount.target.lstrip("/")
            (target if mount.source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
            if not target.exists():
                target.touch()
            mode = "ro" if mount.read_only else "rw"
            steps.append(["mount", "--bind", "-o", mode, str(mount.source), str(target)])
        (root / "proc").mkdir(exist_ok=True)
        steps.append(["mount", "-t", "proc", "proc", str(root / "proc")])
        steps.append(["exec", "chroot", str(root), *self._launcher, *command])
        arguments = [
            *("nsenter", f"--net=/run/netns/{host.namespace}"),
            *("unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child"),
            *("sh", "-ec", "\n".join(map(shlex.join, steps))),
        ]
        with log.open("ab") as output:
            self._parent = subprocess.Popen(
                arguments, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    def pid(self) -> int | None:
        """Returns the caller's ID for the container's PID 1, if that process exists."""
        parent = self._parent.pid
        with suppress(OSError, ValueError):
            return int(Path(f"/proc/{parent}/task/{parent}/children").read_text())
        return None

    def exit_code(self) -> int | None:
        return self._parent.poll()

    def send_signal(self, number: int) -> None:
        if pid := self.pid():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def exec_prefix(self) -> list[str]:
        """Returns the start of a command line that runs a further process in the container."""
        return ["nsenter", f"--target={self.pid()}", "--all", "--root", "--wd", *self._launcher]


def create_root(root: Path, programs: Mapping[str, str]) -> None:
    """Creates a root with `programs` (name: source) in /usr/bin, and their shared libraries.

    Every root also gets `setpriv` and `env`, with which `Container` starts its process.
    """
    (root / "usr/bin").mkdir(parents=True)
    (root / "bin").symlink_to("usr/bin")
    for name, program in {"setpriv": "setpriv", "env": "env", **programs}.items():
        source = shutil.which(program)
        if source is None:
            raise FileNotFoundError(f"{program} is missing or not executable")
        shutil.copyfile(source, root / "usr/bin" / name)
        (root / "usr/bin" / name).chmod(0o755)
        # ldd fails for a statically linked program, which needs no libraries.
        listing = subprocess.run(["ldd", source], capture_output=True, text=True).stdout
        for library in (word for word in listing.split() if word.startswith("/")):
            copy = root / library.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, copy)
