"""Checks that a Kubernetes cluster can run a mesh, and that every pod that should have a sidecar has one. Turns the API
server's answers into findings, without I/O.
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
    check_that,
    parse_major_minor,
)
from meshq.kube.pod import INJECTED_ANNOTATION, is_disabled

MIN_NATIVE_SIDECAR_VERSION = (1, 29)
"""The first version with native sidecars, which stop after the app."""
MAX_PENDING_AGE = timedelta(minutes=2)
CRASH_LOOP_REASON = "CrashLoopBackOff"

KubeResource = Mapping[str, Any]
"""A resource in the API server's JSON."""


class DryRunResult(NamedTuple):
    """The result of creating a pod in a dry run."""

    sidecar_version: str
    """The version of the injected sidecar; "" for none."""
    error: str
    """The API server's objection."""


class ClusterFacts(NamedTuple):
    version: KubeResource
    injection_namespaces: list[str]
    """Namespaces whose pods should have sidecars."""
    webhook: KubeResource | None
    dry_run: DryRunResult | None
    """None where there is no webhook."""
    ca_expires_at: datetime | None
    """When the webhook's last certificate authority expires."""
    component_pods: list[KubeResource]
    """Pods of `meshq install`."""
    injected_pods: list[KubeResource]
    """Pods with a sidecar."""
    uninjected_pods: list[KubeResource]
    """Pods that should have a sidecar but have none."""


def get_excluded_namespaces(webhook: KubeResource | None) -> set[str]:
    """Namespaces that the webhook never looks at, whatever their labels say."""
    selector = webhook["webhooks"][0].get("namespaceSelector") if webhook else None
    return {
        name
        for rule in (selector or {}).get("matchExpressions", ())
        if (rule["key"], rule["operator"]) == ("kubernetes.io/metadata.name", "NotIn")
        for name in rule["values"]
    }


def check_version(version: KubeResource) -> Finding:
    text = str(version.get("gitVersion"))
    hint = "use `meshq inject --classic`, or install the webhook with `webhook.classic: true`; Jobs can have no sidecar"
    return check_that(
        parse_major_minor(text) < MIN_NATIVE_SIDECAR_VERSION,
        f"Kubernetes {text}",
        Finding(CheckStatus.WARNING, f"Kubernetes {text} has no sidecars of its own", hint),
    )


def check_rbac(allowed: Mapping[str, bool]) -> Finding:
    """`allowed` maps each resource to whether the user may create it."""
    missing = [resource for resource, is_allowed in allowed.items() if not is_allowed]
    hint = (
        f"ask an administrator to install it; `kubectl auth can-i create {missing[0] if missing else ''}` says the same"
    )
    return check_that(
        missing,
        "you may install meshq",
        Finding(CheckStatus.BAD, f"you may not create {abbreviate_list(missing)}", hint),
    )


def check_dns(servers: list[KubeResource]) -> Finding:
    """`servers`: the Services of the cluster's DNS in `kube-system`."""
    hint = "name the pods that are your DNS under `network` in the file of `meshq policy`, else its NetworkPolicy cuts services off from them"
    return check_that(
        not servers,
        "the cluster's DNS is in kube-system",
        Finding(CheckStatus.WARNING, "no DNS runs in kube-system", hint),
    )


def check_cluster(facts: ClusterFacts, now: datetime) -> Iterator[Finding]:
    yield check_version(facts.version)
    yield from _check_webhook(facts, now)
    unready = [pod for pod in facts.component_pods if not _is_ready(pod) and not _is_terminated(pod)]
    if facts.component_pods:
        hint = f"{_format_kubectl_command(unready, 'describe pod')} says why"
        yield check_that(
            unready,
            "the programs of meshq are ready",
            Finding(CheckStatus.BAD, f"{_format_pod_names(unready)} is not ready", hint),
        )
    yield from _check_injected_pods(facts.injected_pods, now)
    missing_sidecar = [
        pod
        for pod in facts.uninjected_pods
        if not (_is_terminated(pod) or is_disabled(dict(pod)) or _uses_host_network(pod))
    ]
    if facts.injection_namespaces or missing_sidecar:
        hint = f"the webhook sees new pods only: kubectl -n {_get_first_namespace(missing_sidecar)} rollout restart deployment"
        yield check_that(
            missing_sidecar,
            "every pod that should have a sidecar has one",
            Finding(
                CheckStatus.BAD,
                f"{len(missing_sidecar)} pods should have a sidecar and have none: {_format_pod_names(missing_sidecar)}",
                hint,
            ),
        )


def _check_webhook(facts: ClusterFacts, now: datetime) -> Iterator[Finding]:
    if facts.webhook is None or facts.dry_run is None:
        if facts.injection_namespaces:
            hint = "`meshq install | kubectl apply -f -` brings it"
            yield Finding(
                CheckStatus.BAD,
                f"nothing gives the pods of {abbreviate_list(facts.injection_namespaces)} sidecars: no webhook",
                hint,
            )
        return
    service = facts.webhook["webhooks"][0]["clientConfig"].get("service") or {}
    logs_command = (
        f"kubectl -n {service.get('namespace', 'meshq')} logs deployment/{service.get('name', 'meshq-webhook')}"
    )
    yield check_that(
        not facts.dry_run.sidecar_version,
        f"the webhook gives pods the sidecar {facts.dry_run.sidecar_version}",
        Finding(
            CheckStatus.BAD,
            "the webhook gives pods no sidecar",
            f"{facts.dry_run.error or 'it does not answer'}: {logs_command}",
        ),
    )
    if facts.ca_expires_at is not None:
        subject = "the webhook's certificates"
        hint = f"it should have been renewed long before: {logs_command}"
        yield check_expiry(f"{subject} are", f"the authority of {subject}", facts.ca_expires_at, now, hint)


def _check_injected_pods(pods: list[KubeResource], now: datetime) -> Iterator[Finding]:
    versions = Counter(
        str((pod["metadata"].get("annotations") or {}).get(INJECTED_ANNOTATION, "unknown")) for pod in pods
    )
    version_summary = ", ".join(f"{number} of {version}" for version, number in sorted(versions.items()))
    if not pods:
        yield Finding(
            CheckStatus.WARNING, "no pod has a sidecar", "`meshq inject app.yaml | kubectl apply -f -` gives it one"
        )
        return
    yield check_that(
        len(versions) > 1,
        f"all sidecars are of one version: {version_summary}",
        Finding(CheckStatus.WARNING, f"sidecars differ: {version_summary}", "finish the upgrade: docs/upgrading.md"),
    )
    crash_loops = [
        (pod, name)
        for pod in pods
        for name, state in _iter_waiting_states(pod)
        if state.get("reason") == CRASH_LOOP_REASON
    ]
    crashing_pods = [pod for pod, _ in crash_loops]
    hint = f"{_format_kubectl_command(crashing_pods, 'logs')} -c {crash_loops[0][1] if crash_loops else ''} --previous"
    yield check_that(
        crash_loops,
        "no container restarts again and again",
        Finding(CheckStatus.BAD, f"containers restart again and again: {_format_pod_names(crashing_pods)}", hint),
    )
    stuck = [pod for pod in pods if pod not in crashing_pods and _is_stuck(pod, now)]
    if stuck:
        hint = f"{_format_kubectl_command(stuck, 'describe pod')} says why; often a Secret is missing, which `meshq policy render` prints"
        yield Finding(CheckStatus.BAD, f"pods do not start: {_format_pod_names(stuck)}", hint)


# --- pods -------------------------------------------------------------------------------------------------------------------


def _iter_waiting_states(pod: KubeResource) -> Iterator[tuple[str, KubeResource]]:
    """Yields each container's name and its `waiting` state; {} if it is not waiting."""
    status = pod.get("status") or {}
    for container in (*(status.get("initContainerStatuses") or ()), *(status.get("containerStatuses") or ())):
        yield container["name"], (container.get("state") or {}).get("waiting") or {}


def _is_terminated(pod: KubeResource) -> bool:
    return pod.get("status", {}).get("phase") in ("Succeeded", "Failed")


def _is_ready(pod: KubeResource) -> bool:
    conditions = pod.get("status", {}).get("conditions") or ()
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def _is_stuck(pod: KubeResource, now: datetime) -> bool:
    created_at = datetime.fromisoformat(pod["metadata"]["creationTimestamp"])
    return pod.get("status", {}).get("phase") == "Pending" and created_at < now - MAX_PENDING_AGE


def _uses_host_network(pod: KubeResource) -> bool:
    """A pod on the host network cannot have a sidecar."""
    return bool(pod["spec"].get("hostNetwork"))


def _format_pod_names(pods: Iterable[KubeResource]) -> str:
    return abbreviate_list(f"{pod['metadata']['namespace']}/{pod['metadata']['name']}" for pod in pods)


def _get_first_namespace(pods: list[KubeResource]) -> str:
    return str(pods[0]["metadata"]["namespace"]) if pods else ""


def _format_kubectl_command(pods: list[KubeResource], subcommand: str) -> str:
    """A command for the first pod."""
    return f"kubectl -n {_get_first_namespace(pods)} {subcommand} {pods[0]['metadata']['name']}" if pods else ""
