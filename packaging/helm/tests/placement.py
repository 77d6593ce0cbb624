"""Checks where kube-scheduler places the servers, without running them."""

import json
from collections import Counter

from cluster import wait_for

from control_plane import ZONE, ControlPlane, Json

PODS = "/api/v1/namespaces/placement/pods"
# Each case has the zone of each node ("-" for no label), the `spread` value, and the expected zone
# of each server ("?" if it must stay pending).
CASES: list[tuple[str, dict[str, str], str]] = [
    ("---", {}, "---"),
    ("---", {"nodes": "required"}, "---"),
    ("---", {"zones": "required"}, "???"),
    ("-", {}, "---"),
    ("--", {"nodes": "required"}, "--?"),
    ("a--", {}, "--a"),
    ("-aa", {}, "-aa"),
    ("aaa", {}, "aaa"),
    ("aaabc", {}, "abc"),
    ("aaabc", {"nodes": "required"}, "abc"),
    ("aaabc", {"zones": "required"}, "abc"),
    ("aab", {"zones": "required"}, "?ab"),
    ("aaaaabbc", {}, "aabbc"),
]


def pod_template(plane: ControlPlane, release: str, values: Json) -> Json:
    command = f"""
        helm template {release} lockkeeper-*.tgz --show-only templates/statefulset.yaml \\
          --set image.repository=x,insecure=true -f - | kubectl create --dry-run=server -o json -f -
    """
    return json.loads(plane.shell(command, json.dumps(values)))["spec"]["template"]


def create_nodes(plane: ControlPlane, case: str, zones: str) -> dict[str, str]:
    """Returns each node's zone. The nodes' load favours the first node, and then its zone."""
    nodes = {f"{case}-node-{index}": zone for index, zone in enumerate(zones)}
    for index, (name, zone) in enumerate(nodes.items()):
        plane.create_node(name, {"case": case} | ({} if zone == "-" else {ZONE: zone}))
        cores = 0 if index == 0 else 2 if zone == zones[0] else 4
        requests = {"cpu": str(cores), "memory": f"{2 * cores}Gi"}
        container = {"name": "load", "image": "x", "resources": {"requests": requests}}
        spec = {"nodeName": name, "containers": [container]}
        plane.call("POST", PODS, {"metadata": {"name": name}, "spec": spec}, 201)
    return nodes


def schedule(plane: ControlPlane, name: str, template: Json) -> str:
    """Returns the pod's node, or an empty string if the pod is unschedulable."""
    plane.call("POST", PODS, template | {"metadata": template["metadata"] | {"name": name}}, 201)
    path = f"{PODS}/{name}"
    wait_for(f"the scheduling of {name}", lambda: "conditions" in plane.call("GET", path)["status"])
    return str(plane.call("GET", path)["spec"].get("nodeName", ""))


def servers_are_spread_with_any_zone_labels(plane: ControlPlane) -> None:
    # The scheduler learns of nodes asynchronously, so create all of them first.
    plane.shell("""
        kubectl create namespace placement
        kubectl -n placement wait --for=create serviceaccount/default --timeout=2m
    """)
    cases = {f"case-{index}": case for index, case in enumerate(CASES)}
    nodes = {name: create_nodes(plane, name, case[0]) for name, case in cases.items()}
    for name, (zones, spread, expected) in cases.items():
        template = pod_template(plane, name, {"spread": spread, "nodeSelector": {"case": name}})
        template["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
        placed = [schedule(plane, f"{name}-{it}", template) for it in range(len(expected))]
        report = f"zones {zones}, spread {spread}: {placed}"
        assert Counter(nodes[name].get(it, "?") for it in placed) == Counter(expected), report
        used = [it for it in placed if it]
        assert len(set(used)) == min(len(used), len(zones)), report


def affinity_value_is_kept(plane: ControlPlane) -> None:
    term = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "database"}}}
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    rules = {
        "requiredDuringSchedulingIgnoredDuringExecution": [term],
        preferred: [{"weight": 7, "podAffinityTerm": term}],
    }
    affinity = {"podAffinity": rules, "podAntiAffinity": rules}
    for zones, added in (("preferred", 2), ("required", 0)):
        values = {"affinity": affinity, "spread": {"zones": zones}}
        rendered = pod_template(plane, "affinity", values)["spec"]["affinity"]
        for _ in range(added):
            rendered["podAntiAffinity"][preferred].pop()
        assert rendered == affinity, rendered
