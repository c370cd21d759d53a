"""The NetworkPolicy that keeps callers from bypassing a service's `allow` list by connecting to its app directly.

`allow` names the services that may call, and applies only to calls through the mesh. Those reach the app from the
sidecar in its own pod, so the app's ports can be closed to all other pods. The controller writes the result of
`build_spec`, and `meshq check` verifies it with `check_app_ports`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from meshq.core.diagnostics.findings import CheckStatus, Finding, abbreviate_list, ok_finding
from meshq.kube.label_selector import matches_selector
from meshq.kube.pod import get_previous_injection
from meshq.kube.sidecar_config import SERVICE_METADATA_KEY, get_mapping
from meshq.kube.watch import KubeObject, NamespacedName, get_namespaced_name

NETWORK_POLICIES_PATH = "/apis/networking.k8s.io/v1/networkpolicies"
NAME_PREFIX = "meshq-allow-"
MANAGED_BY_LABEL = {"app.kubernetes.io/managed-by": "meshq-controller"}
MAX_PORT = 65535


class AppPod(NamedTuple):
    """A pod whose sidecar delivers requests to its app's ports."""

    namespace: str
    service: str
    ports: tuple[int, ...]
    labels: KubeObject


def to_app_pod(pod: KubeObject) -> AppPod | None:
    """Return None for a pod that has no sidecar or no app port, or has finished."""
    injection = get_previous_injection(dict(pod))
    is_finished = get_mapping(pod, "status").get("phase") in ("Succeeded", "Failed")
    if injection is None or is_finished:
        return None
    ports = tuple(port for port in (injection.port, injection.grpc_port) if port and port <= MAX_PORT)
    if not ports:
        return None
    namespace, _ = get_namespaced_name(pod)
    labels = get_mapping(pod, "metadata", "labels")
    return AppPod(namespace, labels.get(SERVICE_METADATA_KEY, ""), ports, labels)


def restricts_callers(mesh_service: KubeObject) -> bool:
    return get_mapping(mesh_service, "spec", "route").get("allow") is not None


def is_managed(policy: KubeObject) -> bool:
    """Return whether the controller maintains this NetworkPolicy."""
    _, name = get_namespaced_name(policy)
    labels: KubeObject = policy["metadata"].get("labels") or {}
    return name.startswith(NAME_PREFIX) and MANAGED_BY_LABEL.items() <= labels.items()


def find_user_policies(pods: Sequence[AppPod], policies: Iterable[KubeObject]) -> list[str]:
    """Return the names of users' ingress policies that select one of the pods, given the policies of their namespace.

    NetworkPolicies are additive, so adding meshq's policy would open the ports that the users' policies close.
    """
    return sorted(
        policy["metadata"]["name"]
        for policy in policies
        if not is_managed(policy)
        and "Ingress" in policy["spec"]["policyTypes"]
        and any(matches_selector(policy["spec"].get("podSelector") or {}, pod.labels) for pod in pods)
    )


def build_spec(pods: Sequence[AppPod]) -> dict[str, Any]:
    """Return the spec that admits everything to the pods of one service, except TCP connections to the app's ports."""
    app_ports = {port for pod in pods for port in pod.ports}
    ports = [*_iter_open_ranges(app_ports), {"protocol": "UDP"}, {"protocol": "SCTP"}]
    return {
        "podSelector": {"matchLabels": {SERVICE_METADATA_KEY: pods[0].service}},
        "policyTypes": ["Ingress"],
        "ingress": [{"ports": ports}],
    }


def _iter_open_ranges(closed_ports: set[int]) -> Iterator[dict[str, Any]]:
    """Yield the TCP port ranges between the closed ports. A NetworkPolicy can only list what it admits."""
    first = 1
    for closed in (*sorted(closed_ports), MAX_PORT + 1):
        if first < closed:
            yield {"protocol": "TCP", "port": first, "endPort": closed - 1}
        first = closed + 1


def _protects(spec: KubeObject, pods: Sequence[AppPod]) -> bool:
    """Return whether `spec` has the form of `build_spec`, and closes at least the app ports of these pods.

    The controller also closes the ports that Services expose, which are unknown here. So the expected spec is built
    from the app ports plus all ports that `spec` itself closes.
    """
    closed_ports = set(range(1, MAX_PORT + 1))
    for rule in spec.get("ingress") or ():
        for entry in rule.get("ports") or ():
            if "endPort" in entry:
                closed_ports.difference_update(range(entry["port"], entry["endPort"] + 1))
    pod_with_closed_ports = pods[0]._replace(ports=tuple(closed_ports))
    return spec == build_spec([*pods, pod_with_closed_ports])


def check_app_ports(
    mesh_services: Iterable[KubeObject], pods: Iterable[KubeObject], policies: Sequence[KubeObject] | None
) -> Iterator[Finding]:
    """Check that the controller protects the app of each MeshService with `allow`. `policies` is None if unreadable."""
    pods_by_service = defaultdict[NamespacedName, list[AppPod]](list)
    restricted = {get_namespaced_name(obj) for obj in mesh_services if restricts_callers(obj)}
    for pod in filter(None, map(to_app_pod, pods)):
        if (pod.namespace, pod.service) in restricted:
            pods_by_service[pod.namespace, pod.service].append(pod)
    if not pods_by_service:
        return
    if policies is None:
        yield Finding(CheckStatus.WARNING, "cannot check NetworkPolicies", "you lack permission to list them")
        return
    findings = []
    for (namespace, service), app_pods in sorted(pods_by_service.items()):
        local_policies = [policy for policy in policies if policy["metadata"]["namespace"] == namespace]
        if user_policies := find_user_policies(app_pods, local_policies):
            hint = (
                f"meshq maintains no NetworkPolicy for pods that another one selects: make sure that "
                f"{abbreviate_list(user_policies)} does not admit port {' or '.join(map(str, app_pods[0].ports))}"
            )
        elif not any(_protects(policy["spec"], app_pods) for policy in local_policies):
            hint = f"NetworkPolicy {NAME_PREFIX}{service} is missing: see the logs of Deployment meshq-controller"
        else:
            continue
        findings.append(
            Finding(CheckStatus.WARNING, f"callers may bypass the allow list of {namespace}/{service}", hint)
        )
    yield from findings or [ok_finding("a NetworkPolicy protects every app that has an allow list")]
