"""Decides which of a namespace's Service ports are captured (docs/internals/capture.md). It performs no I/O."""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import chain
from operator import itemgetter
from typing import NamedTuple

from meshq.core.names import SERVICE_PATTERN, split_namespace
from meshq.core.registry.capture import CaptureTable, Labels, ServicePort
from meshq.core.registry.instance_updates import MAX_METADATA_BYTES, MAX_METADATA_ENTRIES
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.route_policy import Policy
from meshq.kube.admission import REVISION_LABELS
from meshq.kube.detect import PER_POD_LABELS
from meshq.kube.label_selector import matches_selector
from meshq.kube.network_policy import is_managed
from meshq.kube.pod import SIDECAR_CONTAINER, get_previous_injection
from meshq.kube.ports import (
    GRPC,
    HTTP,
    HTTP2,
    describe_port,
    find_grpc_probe,
    find_readiness_probe,
    is_probed_by_sidecar,
)
from meshq.kube.quota import MIB, measure
from meshq.kube.sidecar_config import ANNOTATION_PREFIX, get_capture_choice
from meshq.kube.watch import KubeObject

MAX_ROWS, MAX_TABLE_BYTES = 1000, MIB
"""The limits for one namespace's table, which every sidecar holds."""
MAX_COMPARISONS = 500_000
"""Limits the time that one namespace takes, to about a second. Pods with the same labels count once."""


class Pod(NamedTuple):
    """The parts of a running or pending pod that decide about capture."""

    labels: Mapping[str, str]
    service: str = ""
    """The identifier of its mesh service; "" if it has no sidecar."""
    choice: str = ""
    """The value of `meshq.io/capture`."""
    app_port: tuple[str, ...] = ()
    """The number and the name by which a `targetPort` can refer to its app port."""
    protocol: str = ""
    unready_name: str = ""
    """Its name, if it fails a readiness probe that the sidecar does not repeat."""
    restrictions: frozenset[str] = frozenset()
    """The `policyTypes` of the users' NetworkPolicies that select it."""
    has_many_labels: bool = False
    """Whether its sidecar cannot register all its labels, so that a selector might not match it."""
    grpc_port: tuple[str, ...] = ()
    """Like `app_port`, for a separate gRPC port."""


class Namespace(NamedTuple):
    """The objects of one namespace."""

    services: Sequence[KubeObject]
    """The results of `select_service`."""
    pods: Sequence[Pod]
    policies: Sequence[KubeObject]
    reason: str = ""
    """Why nothing in the namespace may be captured, if that is so."""


def to_pod(pod: KubeObject) -> Pod | None:
    """Return None for a pod that has finished or is terminating. Without `spec`, the pod counts as having no sidecar."""
    metadata, status = pod["metadata"], pod.get("status") or {}
    labels = metadata.get("labels") or {}
    if "deletionTimestamp" in metadata or status.get("phase") in ("Succeeded", "Failed"):
        return None
    injection = get_previous_injection(dict(pod))
    if injection is None or not re.fullmatch(SERVICE_PATTERN, injection.service):
        return Pod(labels)
    result = Pod(labels, f"{injection.service}_{metadata['namespace']}", get_capture_choice(metadata))
    if injection.port is None:
        return result
    containers = [each for each in pod["spec"]["containers"] if each["name"] != SIDECAR_CONTAINER]
    port = describe_port(containers, injection.port, {})
    is_declared = any(
        f"{ANNOTATION_PREFIX}app-{name}" in (metadata.get("annotations") or {}) for name in ("port", "grpc-port")
    )
    ready = {each["name"] for each in status.get("containerStatuses") or () if each.get("ready")}
    grpc_port = describe_port(containers, injection.grpc_port or port.number, {})
    has_grpc_probe = not find_readiness_probe(containers, port.number) and find_grpc_probe(containers, grpc_port.number)
    probed_ports = port.number, grpc_port.number if has_grpc_probe else None
    is_unready = any(each["name"] not in ready and not is_probed_by_sidecar(each, *probed_ports) for each in containers)
    return result._replace(
        app_port=(str(port.number), port.name),
        protocol=port.protocol or (HTTP if is_declared else ""),
        has_many_labels=len(labels) > MAX_METADATA_ENTRIES or len("".join(chain(*labels.items()))) > MAX_METADATA_BYTES,
        unready_name=metadata["name"] if is_unready else "",
        grpc_port=(str(grpc_port.number), grpc_port.name) if grpc_port.number != port.number else (),
    )


def select_service(service: KubeObject) -> KubeObject:
    return {"name": service["metadata"]["name"], "choice": get_capture_choice(service["metadata"]), **service["spec"]}


def build_table(namespace: Namespace, snapshot: Snapshot, previous: CaptureTable | None) -> CaptureTable:
    """Return a namespace's table. `previous` provides the target of a Service that has no pods now."""
    policies = [policy["spec"] for policy in namespace.policies if not is_managed(policy)]
    pods = list({(tuple(pod.labels.items()), *pod[1:]): pod for pod in namespace.pods}.values())
    port_count = sum(len(service.get("ports") or [None]) for service in namespace.services)
    term_count = sum(1 + sum(map(len, (policy.get("podSelector") or {}).values())) for policy in policies)
    if (len(pods) + len(namespace.services)) * (port_count + term_count) > MAX_COMPARISONS:
        return CaptureTable(
            (), tuple(sorted({pod.service: "too-large" for pod in pods if pod.service}.items()))[:MAX_ROWS]
        )
    pods = [pod._replace(restrictions=_find_restrictions(pod.labels, policies)) for pod in pods]
    last_ports = {(port.name, port.port): port for port in (() if previous is None else previous.ports) if port.service}

    find_restrictions = cache(lambda labels: _find_restrictions(dict(labels), policies))

    def list_ports(service: KubeObject) -> Iterator[ServicePort]:
        selector = service.get("selector") or {}
        selected = [pod for pod in pods if selector and selector.items() <= pod.labels.items()]
        for entry in service.get("ports") or ():
            target_port, targets = str(entry.get("targetPort") or entry["port"]), selected
            is_grpc = (
                any(target_port in pod.grpc_port for pod in targets) if any(pod.grpc_port for pod in targets) else None
            )
            last = None if selected else last_ports.get((service["name"], entry["port"]))
            if last and last.target_port == target_port and {*_get_stable_labels(selector)} <= {*last.pod_labels}:
                restrictions, is_grpc = find_restrictions(last.pod_labels), last.is_grpc
                targets = [Pod(dict(last.pod_labels), last.service, "", (target_port,), GRPC, "", restrictions)]
            if reason := _check_service(service, entry) or _check_pods(targets, target_port, entry):
                yield ServicePort(service["name"], entry["port"], reason)
            else:
                port = _build_port(service, entry["port"], targets, pods, snapshot.get_policy(targets[0].service))
                yield port._replace(target_port=target_port, is_grpc=is_grpc, reason=namespace.reason or port.reason)

    ports: list[ServicePort] = []
    size = 0
    for port in chain.from_iterable(map(list_ports, sorted(namespace.services, key=itemgetter("name")))):
        if (size := size + measure(tuple(port))) > MAX_TABLE_BYTES or len(ports) == MAX_ROWS:
            ports.append(ServicePort(port.name, port.port, "too-large"))
            break
        ports.append(port)
    callers: dict[str, str] = {}
    for pod in pods:
        if pod.service and not callers.get(pod.service):
            callers[pod.service] = namespace.reason or _check_caller(pod)
    return CaptureTable(tuple(ports), tuple(sorted(callers.items()))[:MAX_ROWS])


def _check_caller(pod: Pod) -> str:
    if pod.choice:
        return "opted-out" if pod.choice == "disabled" else ""
    return "egress-policy" if "Egress" in pod.restrictions else ""


def _build_port(
    service: KubeObject, number: int, targets: Sequence[Pod], all_pods: Sequence[Pod], policy: Policy
) -> ServicePort:
    # The backends of an HTTPRoute replace the selector of its parent, which Flagger points at the primary alone.
    is_parent = "HTTPRoute " in policy.managed_by and split_namespace(policy.service)[0] == service["name"]
    reachable = [*targets, *(pod for pod in all_pods if is_parent and pod.service == policy.service)]
    reason = ""
    if "disabled" in (service["choice"], *(pod.choice for pod in reachable)):
        reason = "opted-out"
    elif policy.allow is None and any("Ingress" in pod.restrictions for pod in reachable):
        reason = "ingress-policy"
    return ServicePort(
        service["name"],
        number,
        reason,
        policy.service,
        addresses=tuple(service.get("clusterIPs") or [service["clusterIP"]]),
        selector=() if is_parent else tuple(sorted(service["selector"].items())),
        has_affinity=service.get("sessionAffinity") == "ClientIP",
        unready=tuple(sorted({pod.unready_name for pod in reachable} - {""})),
        is_public=service.get("type") in ("NodePort", "LoadBalancer") or bool(service.get("externalIPs")),
        pod_labels=_get_stable_labels(min(targets, key=lambda pod: tuple(pod.labels.values())).labels),
    )


def _check_service(service: KubeObject, entry: KubeObject) -> str:
    if service.get("clusterIP") in (None, "", "None"):
        return "headless"
    if not service.get("selector"):
        return "no-selector"
    if entry.get("protocol", "TCP") != "TCP":
        return "not-tcp"
    is_special = service.get("internalTrafficPolicy") == "Local" or service.get("publishNotReadyAddresses")
    return "special-routing" if is_special else ""


def _check_pods(pods: Sequence[Pod], target_port: str, entry: KubeObject) -> str:
    """Return the reason if the Service's port does not lead to an app port of exactly one mesh service."""
    services = {pod.service for pod in pods}
    # By a convention of Istio, a port named `tcp` or `tcp-*` is opaque.
    is_opaque = str(entry.get("name")).partition("-")[0] == "tcp" and not entry.get("appProtocol")
    protocol = "TCP" if is_opaque else describe_port([], entry["port"], entry).protocol
    checks = {
        "no-pods": not pods,
        "unmeshed-pods": "" in services,
        "several-services": len(services) > 1,
        "opted-out": any(pod.choice == "disabled" for pod in pods),
        "other-port": any(target_port not in (*pod.app_port, *pod.grpc_port) for pod in pods),
        "not-http": not all(
            _is_carried({protocol, GRPC if target_port in pod.grpc_port else pod.protocol}) for pod in pods
        ),
        "too-large": any(pod.has_many_labels for pod in pods),
    }
    return next((reason for reason, applies in checks.items() if applies), "")


def _is_carried(protocols: set[str]) -> bool:
    """Return whether the mesh can carry a port, given the protocols that its Service and its pod suggest."""
    return any(protocols) and protocols <= {"", HTTP, *((GRPC, HTTP2) if GRPC in protocols else ())}


def _find_restrictions(labels: Mapping[str, str], policies: Sequence[KubeObject]) -> frozenset[str]:
    selecting = (policy for policy in policies if matches_selector(policy.get("podSelector") or {}, labels))
    return frozenset(direction for policy in selecting for direction in policy["policyTypes"])


def _get_stable_labels(labels: Mapping[str, str]) -> Labels:
    """Omit the labels that change with each pod or rollout, because every change is sent to all sidecars."""
    return tuple(sorted(item for item in labels.items() if item[0] not in (*REVISION_LABELS, *PER_POD_LABELS)))
