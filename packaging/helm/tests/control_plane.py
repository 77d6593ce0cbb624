"""A real Kubernetes control plane, with three nodes in three zones and static volumes."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from cluster import API_PORT, Cluster

Json = Any
NODES = ("a", "b", "c")
ZONE = "topology.kubernetes.io/zone"
VOLUMES = 24
CONTROLLERS = (
    "statefulset,endpointslice,disruption,job,serviceaccount,garbagecollector,"
    "persistentvolume-binder,pvc-protection"
)


class ControlPlane:
    def __init__(self, binary: str, directory: Path) -> None:
        self.directory = directory
        self._cluster = Cluster(binary, directory)
        for name in ("bin", "exec", "home"):
            (directory / name).mkdir()
        (directory / "bin/lockkeeper").symlink_to(binary)
        self.environment = {
            "PATH": f"{Path(__file__).parent}/bin:{directory}/bin:{os.environ['PATH']}",
            "HOME": str(directory / "home"),
            "KUBECONFIG": str(directory / "kubeconfig"),
            "REAL_KUBECTL": str(shutil.which("kubectl")),
            "EXEC_SCRIPTS": str(directory / "exec"),
            "IMAGE": "lockkeeper",
        }

    def start(self) -> None:
        self._cluster.start()
        server = {
            "server": f"https://127.0.0.1:{API_PORT}",
            "certificate-authority": "apiserver.crt",
        }
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._cluster.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path = Path(self.environment["KUBECONFIG"])
        path.touch(0o600)
        path.write_text(json.dumps(config))
        options = [f"--kubeconfig={path}", "--leader-elect=false", "--secure-port=0"]
        self._cluster.spawn("scheduler", ["kube-scheduler", *options])
        self._cluster.spawn(
            "controllers", ["kube-controller-manager", f"--controllers={CONTROLLERS}", *options]
        )
        self.shell("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        for name in NODES:
            self.create_node(name, {ZONE: name})
        for index in range(VOLUMES):
            self._create_volume(f"volume-{index}")

    def stop(self) -> None:
        self._cluster.kill_all()

    def create_node(self, name: str, labels: dict[str, str]) -> None:
        labels = {"kubernetes.io/hostname": name, **labels}
        status = {"capacity": {"cpu": "8", "memory": "16Gi", "pods": "100"}}
        node = {"metadata": {"name": name, "labels": labels}, "status": status}
        node = self.call("POST", "/api/v1/nodes", node, 201)
        # Admission has added the not-ready taint.
        self.call("PUT", f"/api/v1/nodes/{name}", {**node, "spec": {}})

    def _create_volume(self, name: str) -> None:
        path = self.directory / "volumes" / name
        (path / "lost+found").mkdir(0o700, parents=True)
        spec = {
            "capacity": {"storage": "8Gi"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": str(path)},
        }
        volume = {"metadata": {"name": name}, "spec": spec}
        self.call("POST", "/api/v1/persistentvolumes", volume, 201)

    def call(self, method: str, path: str, body: Json = None, expect: int = 200) -> Json:
        return self._cluster.call(method, path, body, expect)

    def try_call(self, method: str, path: str, body: Json) -> bool:
        """Returns false if the object has changed or no longer exists."""
        response = self._cluster.send(method, path, body)
        assert response.status in (200, 404, 409), f"{method} {path}: {response.read()}"
        return bool(response.status == 200)

    def get(self, path: str) -> Json:
        """Returns a core object or list of the default namespace, such as `pods/NAME`."""
        return self.call("GET", f"/api/v1/namespaces/default/{path}")

    def shell(self, script: str, stdin: str = "", fails: bool = False) -> str:
        """Runs a script as the operator. Returns its stdout, or its stderr if it must fail."""
        result = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            input=stdin,
            env=self.environment,
            cwd=self.directory / "home",
            capture_output=True,
            text=True,
            timeout=240,
        )
        report = f"{script}\nexit status {result.returncode}\n{result.stdout}{result.stderr}"
        with (self.directory / "operator.log").open("a") as log:
            print(report, file=log)
        assert (result.returncode != 0) == fails, report
        return result.stderr if fails else result.stdout
