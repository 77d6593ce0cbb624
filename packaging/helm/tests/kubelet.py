"""Takes the place of the kubelets: runs the scheduled pods and reports their status."""

import itertools
import threading
import time

from control_plane import ControlPlane, Json
from dns import Dns
from hosts import SUBNET
from pod import Pod


class Kubelet:
    def __init__(self, plane: ControlPlane, dns: Dns) -> None:
        # Names of pods that must not start yet.
        self.delayed: set[str] = set()
        # Addresses for the next start of these pods. Every other start gets an unused address.
        self.next_addresses: dict[str, str] = {}
        self._plane, self._dns = plane, dns
        self._pods: dict[str, Pod] = {}
        self._unused = (f"{SUBNET}.{number}" for number in itertools.count(20))
        self._is_stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._is_stopping.set()
        self._thread.join()

    def pods(self) -> dict[str, Pod]:
        return {pod.name: pod for pod in list(self._pods.values())}

    def _run(self) -> None:
        while not self._is_stopping.is_set():
            for pod in self._plane.get("pods")["items"]:
                if "nodeName" in pod["spec"]:
                    self._sync(pod)
            slices = self._plane.call("GET", "/apis/discovery.k8s.io/v1/endpointslices")
            self._dns.update(slices["items"])
            time.sleep(0.4)

    def _sync(self, pod: Json) -> None:
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        path = f"/api/v1/namespaces/default/pods/{name}"
        running = self._pods.get(uid)
        if "deletionTimestamp" in pod["metadata"]:
            if running:
                running.is_stopping.set()
            if not running or not running.thread.is_alive():
                self._pods.pop(uid, None)
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
                self._plane.try_call("DELETE", path, options)
        elif running:
            status = {
                "phase": running.phase,
                "podIP": running.address,
                "podIPs": [{"ip": running.address}],
            }
            ready = {"type": "Ready", "status": str(running.is_ready)}
            conditions = pod["status"].get("conditions", [])
            is_reported = any(ready.items() <= it.items() for it in conditions)
            if not (is_reported and status.items() <= pod["status"].items()):
                ready["lastTransitionTime"] = time.strftime("%FT%TZ", time.gmtime())
                pod["status"] |= {**status, "conditions": [ready]}
                self._plane.try_call("PUT", f"{path}/status", pod)
        elif name not in self.delayed:
            address = self.next_addresses.pop(name, None) or next(self._unused)
            self._pods[uid] = Pod(self._plane, pod, address, self._dns.resolv_conf())
