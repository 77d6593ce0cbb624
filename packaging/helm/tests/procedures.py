"""Runs the chart's pods through the procedures in docs/operations/kubernetes.md."""

import json
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import wait_for

from chart_checks import LONG_NAME
from control_plane import NODES, ControlPlane, Json
from dns import Dns
from kubelet import Kubelet
from workload import Clients

REPOSITORY = Path(__file__).parents[3]
PODS = [f"lockkeeper-{number}" for number in range(3)]
DEFAULT_TTL_SECONDS = 20


def documented(heading: str) -> list[str]:
    """Returns the shell blocks of a section."""
    page = (REPOSITORY / "docs/operations/kubernetes.md").read_text()
    section = re.split(r"\n##+ ", page.split(f"# {heading}\n")[1])[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def url_in(output: str) -> str:
    (url,) = re.findall(r"lockkeeper://\S+", output)
    return str(url)


class Procedures:
    """Each check starts with the cluster that the preceding check has left."""

    def __init__(self, plane: ControlPlane, kubelet: Kubelet, dns: Dns) -> None:
        self.plane, self.kubelet, self.dns = plane, kubelet, dns
        self.clients = Clients(plane.directory, dns)
        self.url = ""

    def checks(self) -> list[Callable[[], None]]:
        return [
            self.bootstrap_waits_for_late_pods_and_names,
            self.servers_are_spread_over_zones,
            self.disruption_budget_allows_one_eviction,
            self.rolling_upgrade_keeps_locks,
            self.restart_with_swapped_addresses_keeps_locks,
            self.restart_with_new_addresses_keeps_locks,
            self.pod_2_is_replaced_after_losing_its_volume,
            self.pod_0_is_replaced_after_losing_its_volume,
            self.scaling_up_and_down_keeps_locks,
            self.cron_job_runs_once_per_scheduled_time,
            self.restored_server_is_live_during_its_grace_period,
            self.client_discovers_other_servers,
            self.external_ca_works_with_long_names_and_renewal,
            self.single_server_works_without_tls,
        ]

    def shell(self, script: str) -> str:
        return self.plane.shell(script)

    def run_section(self, heading: str) -> str:
        blocks = documented(heading)
        assert blocks, f"{heading} has no commands"
        return self.shell("\n".join(blocks))

    def addresses(self) -> dict[str, str]:
        return {name: pod.address for name, pod in self.kubelet.pods().items()}

    def wait_for_phase(self, name: str, phase: str) -> None:
        def has_phase() -> bool:
            pod = self.kubelet.pods().get(name)
            return pod is not None and pod.phase == phase

        wait_for(f"{name} to be {phase}", has_phase)

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            pods = self.kubelet.pods()
            return all(name in pods and pods[name].is_ready for name in PODS)

        wait_for("ready pods", is_ready)
        self.shell(f"kubectl wait --for=condition=Ready --timeout=2m pod {' '.join(PODS)}")

    def status(self, pod: str = PODS[1]) -> Json:
        return json.loads(self.shell(f"kubectl exec {pod} -- lockkeeper cluster status -o json"))

    def expect_voters(self, count: int) -> None:
        def voters() -> list[int]:
            return sorted(it["node"] for it in self.status()["members"] if it["is_voter"])

        wait_for(f"{count} voters", lambda: voters() == list(range(1, count + 1)))

    def bootstrap_waits_for_late_pods_and_names(self) -> None:
        self.kubelet.delayed, self.dns.is_frozen = set(PODS), True
        with ThreadPoolExecutor() as pool:
            installation = pool.submit(self.run_section, "Installation")
            for name in (PODS[2], PODS[0]):
                self.kubelet.delayed.remove(name)
                self.wait_for_phase(name, "Running")
            self.dns.is_frozen = False
            log = self.kubelet.pods()[PODS[2]].log
            wait_for("server 3 to reach server 1", lambda: "to bootstrap" in log.read_text())
            assert not any(pod.is_ready for pod in self.kubelet.pods().values())
            self.kubelet.delayed.clear()
            installation.result()
        self.expect_voters(3)
        assert not any(pod.restarts for pod in self.kubelet.pods().values())
        self.url = url_in(self.run_section("Access tokens"))
        assert all(f"{name}.lockkeeper-headless." in self.url for name in PODS), self.url

    def servers_are_spread_over_zones(self) -> None:
        assert {pod["spec"]["nodeName"] for pod in self.plane.get("pods")["items"]} == set(NODES)

    def disruption_budget_allows_one_eviction(self) -> None:
        self.shell("kubectl wait --for=jsonpath={.status.disruptionsAllowed}=1 pdb/lockkeeper")
        self.kubelet.delayed = {PODS[0]}
        for name, status in ((PODS[0], 201), (PODS[1], 429)):
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            path = f"/api/v1/namespaces/default/pods/{name}/eviction"
            self.plane.call("POST", path, eviction, status)
        wait_for("the eviction", lambda: PODS[0] not in self.kubelet.pods())
        self.kubelet.delayed.clear()
        self.wait_until_ready()

    def rolling_upgrade_keeps_locks(self) -> None:
        before = self.addresses()
        with self.clients.holding(self.url), self.clients.contending(self.url):
            self.shell("TAG=next\n" + "\n".join(documented("Upgrades")))
        assert not set(before.values()) & set(self.addresses().values())

    def restart_all(self, addresses: dict[str, str]) -> None:
        with self.clients.holding(self.url):
            self.kubelet.delayed, self.kubelet.next_addresses = set(PODS), addresses
            # The old records remain until all new pods are running.
            self.dns.is_frozen = True
            self.shell(f"kubectl delete pod {' '.join(PODS)}")
            self.kubelet.delayed.clear()
            for name in PODS:
                self.wait_for_phase(name, "Running")
            self.dns.is_frozen = False
            self.wait_until_ready()
        assert not any(pod.restarts for pod in self.kubelet.pods().values())

    def restart_with_swapped_addresses_keeps_locks(self) -> None:
        old = self.addresses()
        self.restart_all({name: old[PODS[index - 1]] for index, name in enumerate(PODS)})

    def restart_with_new_addresses_keeps_locks(self) -> None:
        self.restart_all({})

    def replace_volume(self, number: int) -> None:
        cluster = self.status()["cluster_id"]
        _, delete, rejoin = documented("Replacing a lost volume")
        variables = f"pod={PODS[number]} id={number + 1} healthy={PODS[1]}\n"
        with self.clients.holding(self.url), self.clients.contending(self.url):
            self.shell(variables + delete)
            pod = self.kubelet.pods()[PODS[number]]
            offset = pod.log.read_text().rindex("--- starting")
            wait_for(
                "the empty server to find the cluster",
                lambda: "member of an existing cluster" in pod.log.read_text()[offset:],
            )
            assert not pod.is_ready
            self.shell(variables + rejoin)
        self.expect_voters(3)
        assert self.status(PODS[number])["cluster_id"] == cluster

    def pod_2_is_replaced_after_losing_its_volume(self) -> None:
        self.replace_volume(2)

    def pod_0_is_replaced_after_losing_its_volume(self) -> None:
        self.replace_volume(0)

    def scaling_up_and_down_keeps_locks(self) -> None:
        before = self.addresses()
        with self.clients.holding(self.url), self.clients.contending(self.url):
            self.run_section("Scaling up")
            self.expect_voters(5)
            self.shell(f"kubectl exec {PODS[0]} -- lockkeeper cluster transfer 5")
            self.run_section("Scaling down")
            self.expect_voters(3)
        wait_for("only the original pods to run", lambda: self.addresses() == before)

    def cron_job_runs_once_per_scheduled_time(self) -> None:
        example = (REPOSITORY / "packaging/helm/examples/cronjob.yaml").read_text()
        # The test starts the jobs by hand, at any hour.
        example = re.sub(r"( +- )--wait=1h", r"\g<0>\n\1--start-delay=1d", example)
        (self.plane.directory / "home/cronjob.yaml").write_text(example)
        self.run_section("Scheduled jobs")
        outputs = []
        for job in ("first", "second"):
            self.shell(f"kubectl create job {job} --from=cronjob/nightly")
            self.shell(f"kubectl wait --for=condition=Complete --timeout=1m job/{job}")
            (log,) = self.plane.directory.glob(f"pod-{job}-*.log")
            outputs += re.findall(r"report for \S+T03:00:00Z, written by \S+", log.read_text())
        assert len(outputs) == 2, outputs
        assert outputs[0] == outputs[1], outputs
        self.shell("kubectl delete job first second")

    def restored_server_is_live_during_its_grace_period(self) -> None:
        cluster = self.status()["cluster_id"]
        backup, restore = documented("Backup and restore")
        self.shell(backup)
        (self.plane.directory / "home/restore.yaml").write_text(
            (REPOSITORY / "packaging/helm/examples/restore.yaml").read_text()
        )
        self.shell(f"cluster={cluster}\n{restore}")
        self.wait_for_phase(PODS[0], "Running")
        command = f"kubectl exec {PODS[0]} -- lockkeeper"
        assert "LK-SILENT" in self.plane.shell(f"{command} try a -- sh -c :", fails=True)
        assert not self.kubelet.pods()[PODS[0]].is_ready
        self.expect_voters(3)
        self.shell(f"{command} cluster end-silence --clients-are-stopped")
        self.wait_until_ready()
        assert self.status()["cluster_id"] != cluster

    def client_discovers_other_servers(self) -> None:
        url = self.url.split(",")[0]
        assert f"@{PODS[0]}." in url
        with self.clients.holding(url):
            self.kubelet.delayed = {PODS[0]}
            self.shell(f"kubectl delete pod {PODS[0]}")
            # Only a client that outlasts its TTL has renewed its session through another server.
            time.sleep(DEFAULT_TTL_SECONDS + 2)
        self.kubelet.delayed.clear()
        self.wait_until_ready()

    def uninstall(self, release: str) -> None:
        self.shell(f"helm uninstall {release}; kubectl delete pvc --all")

    def external_ca_works_with_long_names_and_renewal(self) -> None:
        self.uninstall("lockkeeper")
        self.dns.domain = "k8s.test"
        name = LONG_NAME[:52]
        pods = f"{name}-headless.default.svc.k8s.test"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        issue = f"""
            {request} -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt -subj /CN=$subject \\
              -addext basicConstraints=CA:FALSE \\
              -addext 'subjectAltName=DNS:peer.internal,DNS:*.{pods}'
            kubectl create secret generic external --from-file={{tls.crt,tls.key,ca.crt}} \\
              --dry-run=client -o json | kubectl apply -f -
        """
        # With the etcd API, the server negotiates HTTP/2 with the probes.
        self.shell(f"""
            {request} -keyout ca.key -out ca.crt -subj /CN=authority
            subject=first; {issue}
            helm install external lockkeeper-*.tgz --wait --timeout 2m --set image.repository=x \\
              --set tls.secretName=external,tls.peerName=peer.internal,clusterDomain=k8s.test \\
              --set fullnameOverride={name},config.etcd=true,config.connections_max=1000000
        """)
        url = url_in(self.shell(f"kubectl exec {name}-0 -- lockkeeper access token ci write a"))
        self.shell(f"subject=renewed; {issue}")
        pod = self.kubelet.pods()[f"{name}-0"]
        pod.sync_volumes()
        connect = f"openssl s_client -connect {pod.address}:2379 || true"
        wait_for("the renewed certificate", lambda: "renewed" in self.shell(connect))
        self.clients.run(url, "lockkeeper lock a -- sh -c :")
        self.uninstall("external")

    def single_server_works_without_tls(self) -> None:
        notes = self.shell("""
            helm install plain lockkeeper-*.tgz --wait --timeout 2m \\
              --set image.repository=x,insecure=true,replicas=1,clusterDomain=k8s.test
        """)
        wait_for("the Service's record", lambda: self.dns.has("plain-lockkeeper"))
        self.clients.run(url_in(notes), "lockkeeper lock a -- sh -c :")
        assert len(self.status("plain-lockkeeper-0")["members"]) == 1
        self.uninstall("plain")
