"""Runs one pod from its specification: containers, environment, mounts, user and probes."""

import re
import shlex
import signal
import subprocess
import threading
import time
from pathlib import Path

import volumes
from control_plane import ControlPlane, Json
from hosts import Container, Host, Mount, User

# The environment of the image; see the Dockerfile.
IMAGE_ENVIRONMENT = {
    "PATH": "/usr/bin",
    "LOCKKEEPER_CONFIG": "/etc/lockkeeper/lockkeeper.toml",
    "LOCKKEEPER_LISTEN_UNIX": "/var/lib/lockkeeper/client.sock",
}
ENTRYPOINT = ["/usr/bin/lockkeeper"]
RESTART_DELAY_SECONDS = 2


def expand(text: str, variables: dict[str, str]) -> str:
    """Replaces $(NAME) and $$ as Kubernetes does."""
    return re.sub(
        r"\$\$|\$\((\w+)\)", lambda it: variables.get(it[1], it[0]) if it[1] else "$", text
    )


class Pod:
    def __init__(self, plane: ControlPlane, pod: Json, address: str, resolv_conf: str) -> None:
        self.name: str = pod["metadata"]["name"]
        self.address, self.phase, self.is_ready = address, "Pending", False
        self.restarts = 0
        self.log = plane.directory / f"pod-{self.name}.log"
        self.is_stopping = threading.Event()
        self._plane, self._spec = plane, pod["spec"]
        self._directory = plane.directory / "pods" / pod["metadata"]["uid"]
        self._directory.mkdir(parents=True)
        self._host = Host(self._spec.get("hostname", self.name), address)
        names = [self._host.name]
        if subdomain := self._spec.get("subdomain"):
            names.insert(0, f"{self._host.name}.{subdomain}.{resolv_conf.split()[3]}")
        hosts = f"127.0.0.1 localhost\n{address} {' '.join(names)}\n"
        (self._directory / "hosts").write_text(hosts)
        (self._directory / "resolv.conf").write_text(resolv_conf)
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def sync_volumes(self) -> dict[str, Path]:
        group = self._spec["securityContext"]["fsGroup"]
        return {
            volume["name"]: volumes.prepare(self._plane, volume, self._directory, group)
            for volume in self._spec["volumes"]
        }

    def _run(self) -> None:
        for spec in self._spec.get("initContainers", []):
            code = self._run_container(spec)
            assert code == 0 or self.is_stopping.is_set(), f"init container failed: see {self.log}"
        (spec,) = self._spec["containers"]
        code = self._run_container(spec)
        while self._spec["restartPolicy"] == "Always":
            if self.is_stopping.wait(RESTART_DELAY_SECONDS):
                break
            self.restarts += 1
            code = self._run_container(spec)
        self._host.remove()
        self.phase = "Succeeded" if code == 0 else "Failed"

    def _start(self, spec: Json) -> Container:
        assert not self._spec["enableServiceLinks"], "service links are not implemented"
        variables: dict[str, str] = {}
        for entry in spec.get("env", []):
            if "valueFrom" in entry:
                assert entry["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
            variables[entry["name"]] = expand(entry.get("value", self.name), variables)
        command = [*spec.get("command", ENTRYPOINT), *spec.get("args", [])]
        paths = self.sync_volumes()
        mounts = [Mount(self._directory / it, f"/etc/{it}") for it in ("hosts", "resolv.conf")]
        for mount in spec["volumeMounts"]:
            mounts.append(Mount(paths[mount["name"]], mount["mountPath"], "readOnly" in mount))
        context = self._spec["securityContext"]
        with self.log.open("a") as log:
            print(f"--- starting {spec['name']} at {self.address}", file=log)
        return Container(
            self._host,
            self._plane.directory / "image",
            mounts,
            User(context["runAsUser"], context["runAsGroup"], [context["fsGroup"]]),
            {**IMAGE_ENVIRONMENT, "HOSTNAME": self._host.name, **variables},
            [expand(word, variables) for word in command],
            self.log,
        )

    def _run_container(self, spec: Json) -> int:
        container = self._start(spec)
        if "startupProbe" in spec:
            self._probe_until_stopped(spec, container)
        while container.exit_code() is None and not self.is_stopping.wait(0.1):
            pass
        self.is_ready = False
        container.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + self._spec["terminationGracePeriodSeconds"]
        while (code := container.exit_code()) is None:
            assert time.monotonic() < deadline, f"{self.name} ignored SIGTERM"
            time.sleep(0.05)
        return code

    def _probe_until_stopped(self, spec: Json, container: Container) -> None:
        """Is stricter than a kubelet: a responding server must never fail its liveness probe."""
        has_started, failures = False, 0
        while container.exit_code() is None:
            if self.is_stopping.wait(spec["readinessProbe"]["periodSeconds"] / 2):
                return
            status = self._probe(spec, "livenessProbe" if has_started else "startupProbe")
            assert status in (0, 200), f"{self.name} is not live: status {status}"
            if status == 200 and not has_started:
                has_started = True
                script = f'exec {shlex.join(container.exec_prefix())} "$@"\n'
                (self._plane.directory / "exec" / self.name).write_text(script)
                self.phase = "Running"
            failures = failures + 1 if has_started and status == 0 else 0
            assert failures < spec["livenessProbe"]["failureThreshold"], f"{self.name} hangs"
            self.is_ready = has_started and self._probe(spec, "readinessProbe") == 200

    def _probe(self, spec: Json, kind: str) -> int:
        """Returns the status, or 0 without a response. Like a kubelet, curl offers HTTP/2."""
        request = spec[kind]["httpGet"]
        (port,) = (it["containerPort"] for it in spec["ports"] if it["name"] == request["port"])
        arguments = [
            *("curl", "--disable", "--silent", "--insecure", "--noproxy", "*"),
            *("--output", "/dev/null", "--write-out", "%{http_code}"),
            *("--max-time", str(spec[kind]["timeoutSeconds"])),
            f"{request['scheme'].lower()}://{self.address}:{port}{request['path']}",
        ]
        return int(subprocess.run(arguments, capture_output=True).stdout)
