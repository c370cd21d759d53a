"""Cluster checks of `meshq check`: whether the cluster can run a mesh, and whether pods have their sidecars.

The functions turn API server responses into findings and perform no I/O.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from meshq.core.diagnostics.findings import (
    CheckStatus,
    Finding,
    abbreviate_list,
    check_expiry,
    finding_for_problem,
    parse_major_minor,
)
from meshq.kube.pod import is_disabled
from meshq.kube.sidecar_config import INJECTED_ANNOTATION

MIN_KUBERNETES_VERSION_FOR_NATIVE_SIDECARS = (1, 29)
"""The first Kubernetes version with native sidecar containers, which stop after the app."""
MAX_POD_PENDING_AGE = timedelta(minutes=2)
CRASH_LOOP_REASON = "CrashLoopBackOff"

KubeResource = Mapping[str, Any]
"""A Kubernetes resource, as JSON from the API server."""


class DryRunResult(NamedTuple):
    """The result of creating a pod in a dry run."""

    sidecar_version: str
    """The version of the injected sidecar; empty if none was injected."""
    error: str
    """The API server's error message, if it rejected the pod."""


class ClusterFacts(NamedTuple):
    """The cluster state that `check_cluster` evaluates."""

    version: KubeResource
    injection_namespaces: list[str]
    """Namespaces whose pods should have sidecars."""
    webhook: KubeResource | None
    dry_run: DryRunResult | None
    """The result of a dry-run pod creation that tests the webhook; None if the webhook is not installed."""
    ca_expires_at: datetime | None
    """Expiry time of the webhook's last CA certificate."""
    component_pods: list[KubeResource]
    """Pods of the components that `meshq install` deploys."""
    injected_pods: list[KubeResource]
    """Pods with a sidecar."""
    uninjected_pods: list[KubeResource]
    """Pods that should have a sidecar but have none."""


def get_excluded_namespaces(webhook: KubeResource | None) -> set[str]:
    """Return the namespaces that the webhook's `namespaceSelector` excludes regardless of their labels."""
    selector = webhook["webhooks"][0].get("namespaceSelector") if webhook else None
    return {
        name
        for rule in (selector or {}).get("matchExpressions", ())
        if (rule["key"], rule["operator"]) == ("kubernetes.io/metadata.name", "NotIn")
        for name in rule["values"]
    }


def check_version(version: KubeResource) -> Finding:
    text = str(version.get("gitVersion"))
    hint = "use `meshq inject --classic`, or install the webhook with `webhook.classic: true`; Jobs cannot be injected"
    return finding_for_problem(
        parse_major_minor(text) < MIN_KUBERNETES_VERSION_FOR_NATIVE_SIDECARS,
        f"Kubernetes {text}",
        Finding(CheckStatus.WARNING, f"Kubernetes {text} does not support native sidecars", hint),
    )


def check_rbac(is_allowed_by_resource: Mapping[str, bool]) -> Finding:
    """Check that the user may install meshq. `is_allowed_by_resource` maps each resource to whether the user may create it."""
    forbidden_resources = [resource for resource, is_allowed in is_allowed_by_resource.items() if not is_allowed]
    hint = (
        "ask an administrator to install meshq; "
        f"verify with `kubectl auth can-i create {forbidden_resources[0] if forbidden_resources else ''}`"
    )
    return finding_for_problem(
        forbidden_resources,
        "you have permission to install meshq",
        Finding(CheckStatus.FAILED, f"you lack permission to create {abbreviate_list(forbidden_resources)}", hint),
    )


def check_dns(dns_services: list[KubeResource]) -> Finding:
    """Check that cluster DNS runs in `kube-system`. `dns_services` lists the DNS Services found in that namespace."""
    hint = (
        "select your DNS pods under `network` in the `meshq policy` file, "
        "or the generated NetworkPolicy will block DNS for your services"
    )
    return finding_for_problem(
        not dns_services,
        "the cluster's DNS is in kube-system",
        Finding(CheckStatus.WARNING, "no DNS Service found in kube-system", hint),
    )


def check_cluster(facts: ClusterFacts, now: datetime) -> Iterator[Finding]:
    yield check_version(facts.version)
    yield from _check_webhook(facts, now)
    unready_pods = [pod for pod in facts.component_pods if not _is_ready(pod) and not _is_terminated(pod)]
    if facts.component_pods:
        hint = f"{_format_kubectl_command(unready_pods, 'describe pod')} shows the cause"
        yield finding_for_problem(
            unready_pods,
            "all meshq components are ready",
            Finding(CheckStatus.FAILED, f"{_format_pod_names(unready_pods)} is not ready", hint),
        )
    yield from _check_injected_pods(facts.injected_pods, now)
    pods_without_sidecar = [
        pod
        for pod in facts.uninjected_pods
        if not (_is_terminated(pod) or is_disabled(dict(pod)) or _uses_host_network(pod))
    ]
    if facts.injection_namespaces or pods_without_sidecar:
        hint = (
            "the webhook injects only new pods: "
            f"kubectl -n {_get_first_namespace(pods_without_sidecar)} rollout restart deployment"
        )
        yield finding_for_problem(
            pods_without_sidecar,
            "every pod that should have a sidecar has one",
            Finding(
                CheckStatus.FAILED,
                f"{len(pods_without_sidecar)} pods are missing their sidecar: {_format_pod_names(pods_without_sidecar)}",
                hint,
            ),
        )


def _check_webhook(facts: ClusterFacts, now: datetime) -> Iterator[Finding]:
    if facts.webhook is None or facts.dry_run is None:
        if facts.injection_namespaces:
            hint = "install it with `meshq install | kubectl apply -f -`"
            yield Finding(
                CheckStatus.FAILED,
                f"no webhook is installed to inject sidecars in {abbreviate_list(facts.injection_namespaces)}",
                hint,
            )
        return
    service = facts.webhook["webhooks"][0]["clientConfig"].get("service") or {}
    logs_command = (
        f"kubectl -n {service.get('namespace', 'meshq')} logs deployment/{service.get('name', 'meshq-webhook')}"
    )
    yield finding_for_problem(
        not facts.dry_run.sidecar_version,
        f"the webhook injects sidecar version {facts.dry_run.sidecar_version}",
        Finding(
            CheckStatus.FAILED,
            "the webhook does not inject sidecars",
            f"{facts.dry_run.error or 'it does not respond'}: {logs_command}",
        ),
    )
    if facts.ca_expires_at is not None:
        subject = "the webhook's certificates"
        hint = f"automatic renewal is overdue: {logs_command}"
        yield check_expiry(f"{subject} are", f"the CA of {subject}", facts.ca_expires_at, now, hint)


def _check_injected_pods(pods: list[KubeResource], now: datetime) -> Iterator[Finding]:
    pod_counts_by_version = Counter(
        str((pod["metadata"].get("annotations") or {}).get(INJECTED_ANNOTATION, "unknown")) for pod in pods
    )
    version_summary = ", ".join(f"{number} of {version}" for version, number in sorted(pod_counts_by_version.items()))
    if not pods:
        yield Finding(
            CheckStatus.WARNING, "no pod has a sidecar", "add one with `meshq inject app.yaml | kubectl apply -f -`"
        )
        return
    yield finding_for_problem(
        len(pod_counts_by_version) > 1,
        f"all sidecars have the same version: {version_summary}",
        Finding(
            CheckStatus.WARNING,
            f"sidecar versions differ: {version_summary}",
            "finish the upgrade: docs/how-to/upgrade.md",
        ),
    )
    crash_loops = [
        (pod, name)
        for pod in pods
        for name, state in _iter_waiting_states(pod)
        if state.get("reason") == CRASH_LOOP_REASON
    ]
    crashing_pods = [pod for pod, _ in crash_loops]
    hint = f"{_format_kubectl_command(crashing_pods, 'logs')} -c {crash_loops[0][1] if crash_loops else ''} --previous"
    yield finding_for_problem(
        crash_loops,
        "no container is in a crash loop",
        Finding(CheckStatus.FAILED, f"containers are in a crash loop: {_format_pod_names(crashing_pods)}", hint),
    )
    stuck_pods = [pod for pod in pods if pod not in crashing_pods and _is_stuck_pending(pod, now)]
    if stuck_pods:
        hint = (
            f"{_format_kubectl_command(stuck_pods, 'describe pod')} shows the cause; "
            "often a Secret is missing, which `meshq policy render` generates"
        )
        yield Finding(CheckStatus.FAILED, f"pods are stuck in Pending: {_format_pod_names(stuck_pods)}", hint)


# --- Pod helpers ------------------------------------------------------------------------------------------------------


def _iter_waiting_states(pod: KubeResource) -> Iterator[tuple[str, KubeResource]]:
    """Yield each container's name and its `waiting` state, which is empty if it is not waiting."""
    status = pod.get("status") or {}
    for container in (*(status.get("initContainerStatuses") or ()), *(status.get("containerStatuses") or ())):
        yield container["name"], (container.get("state") or {}).get("waiting") or {}


def _is_terminated(pod: KubeResource) -> bool:
    return pod.get("status", {}).get("phase") in ("Succeeded", "Failed")


def _is_ready(pod: KubeResource) -> bool:
    conditions = pod.get("status", {}).get("conditions") or ()
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def _is_stuck_pending(pod: KubeResource, now: datetime) -> bool:
    created_at = datetime.fromisoformat(pod["metadata"]["creationTimestamp"])
    return pod.get("status", {}).get("phase") == "Pending" and created_at < now - MAX_POD_PENDING_AGE


def _uses_host_network(pod: KubeResource) -> bool:
    """Return whether the pod uses the host network, in which case it cannot have a sidecar."""
    return bool(pod["spec"].get("hostNetwork"))


def _format_pod_names(pods: Iterable[KubeResource]) -> str:
    return abbreviate_list(f"{pod['metadata']['namespace']}/{pod['metadata']['name']}" for pod in pods)


def _get_first_namespace(pods: list[KubeResource]) -> str:
    return str(pods[0]["metadata"]["namespace"]) if pods else ""


def _format_kubectl_command(pods: list[KubeResource], subcommand: str) -> str:
    """Return a kubectl command for the first pod, or an empty string if there are no pods."""
    return f"kubectl -n {_get_first_namespace(pods)} {subcommand} {pods[0]['metadata']['name']}" if pods else ""
