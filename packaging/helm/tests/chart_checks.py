"""Checks the chart's objects and values against kube-apiserver, without running pods."""

import json
import shlex

from control_plane import ControlPlane, Json

LONG_NAME = "a-release-name-with-the-53-characters-that-helm-allow"
# No node has this label, so these pods are admitted but never run.
BASE = {"image": {"repository": "registry:5000/lockkeeper"}, "nodeSelector": {"absent": "true"}}
EVERY_OPTION = {
    "image": {"repository": "lockkeeper", "tag": "1.0", "pullSecrets": ["123"]},
    "replicas": 5,
    "tls": {"secretName": "123", "peerName": "peer"},
    "config": {"connections_max": 1000000, "long_holds_expected": ['a"b', "$(POD_NAME)"]},
    "extraPorts": [{"name": "zookeeper", "port": 2181}],
    "persistence": {"size": "100Gi", "storageClassName": "fast"},
    "spread": {"zones": "required", "nodes": "required"},
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    "startupTimeoutSeconds": 1000000,
    "ipv6": True,
    "podAnnotations": {"note": "a: b\n{{ c }}"},
    "podLabels": {"team": "no"},
    "serviceAnnotations": {"note": "true"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
    "priorityClassName": "system-cluster-critical",
}
VALID: dict[str, Json] = {
    "single": {"insecure": True, "replicas": 1},
    "123": {"tls": {"secretName": "tls"}, "fullnameOverride": "locks"},
    LONG_NAME: EVERY_OPTION,
    LONG_NAME[:-1] + "x": {"tls": {"secretName": "tls"}, "config": {"tls_names": ["other"]}},
}
INVALID = {
    "image.repository=": "set image.repository",
    "image.repository=lockkeeper:1": "repository",
    "tls.secretName=": "set tls.secretName",
    "tls.secretName=,insecure=true,tls.peerName=peer": "requires tls.secretName",
    "tls.peerName=peer,config.tls_names={a}": "remove config.tls_names",
    "replicas=2": "replicas",
    "replicaCount=3": "replicaCount",
    "persistence.size=8GB": "size",
    "spread.zones=yes": "zones",
    "config.id=1": "remove config.id",
    "fullnameOverride=a.b": "not a valid Service name",
    r"podLabels.app\.kubernetes\.io/name=x": "from podLabels",
}


def create_strictly(plane: ControlPlane, template: Json, fails: bool = False) -> str:
    """Sends a pod through validation and admission, which only warn about a pod template."""
    pod = {**template, "apiVersion": "v1", "kind": "Pod"}
    pod["metadata"] = {**pod.get("metadata", {}), "name": "admission"}
    command = "kubectl -n admission create --dry-run=server --validate=strict -f -"
    return plane.shell(command, json.dumps(pod), fails)


def value_sets_install_and_upgrade(plane: ControlPlane) -> None:
    plane.shell("""
        kubectl create namespace admission
        kubectl label namespace admission pod-security.kubernetes.io/enforce=restricted
        kubectl -n admission wait --for=create serviceaccount/default --timeout=2m
        helm package lockkeeper --version 99.0.0 --app-version 99.0.0 --destination next
    """)
    for release, values in VALID.items():
        (plane.directory / "home/values.json").write_text(json.dumps(BASE | values))
        plane.shell(f"""
            helm -n admission template {release} lockkeeper-*.tgz -f values.json |
              kubectl create --dry-run=server --validate=strict --warnings-as-errors -f -
            helm -n admission install {release} lockkeeper-*.tgz -f values.json
            helm -n admission upgrade {release} next/*.tgz -f values.json --set replicas=3
        """)
    sets = plane.call("GET", "/apis/apps/v1/namespaces/admission/statefulsets")["items"]
    assert len(sets) == len(VALID)
    for item in sets:
        # The controller adds names and labels, whose length is limited.
        plane.shell(f"kubectl -n admission wait --for=create pod/{item['metadata']['name']}-0")
        template = item["spec"]["template"]
        template["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
        create_strictly(plane, template)
    del template["spec"]["securityContext"]
    assert "violates PodSecurity" in create_strictly(plane, template, fails=True)
    plane.shell(f"""
        helm -n admission uninstall {" ".join(VALID)}
        kubectl -n admission delete pvc --all --wait=false
    """)


def invalid_values_are_rejected(plane: ControlPlane) -> None:
    command = "helm template x lockkeeper-*.tgz --set image.repository=x,tls.secretName=x"
    plane.shell(command)
    for values, message in INVALID.items():
        error = plane.shell(f"{command} --set {shlex.quote(values)}", fails=True)
        assert message in error, f"{values}: {error}"
