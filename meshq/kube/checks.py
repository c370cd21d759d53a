"""Checks that a Kubernetes cluster can run a mesh, and that every pod that should have a sidecar has one. Turns the API
server's answers into findings, without I/O.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from meshq.core.diagnostics.findings import Finding, Health, lasting, numbers_of, some, unless
from meshq.kube.pod import INJECTED, is_disabled

SIDECARS_SINCE = (1, 29)
"""The first version with native sidecars, which stop after the app."""
STUCK = timedelta(minutes=2)
LOOPS = "CrashLoopBackOff"

Object = Mapping[str, Any]
"""A resource in the API server's JSON."""


class Trial(NamedTuple):
    """The result of creating a pod in a dry run."""

    sidecar: str
    """The version of the injected sidecar; "" for none."""
    why: str
    """The API server's objection."""


class ClusterFacts(NamedTuple):
    version: Object
    marked: list[str]
    """Namespaces whose pods should have sidecars."""
    webhook: Object | None
    trial: Trial | None
    """None where there is no webhook."""
    trusted_until: datetime | None
    """When the webhook's last certificate authority expires."""
    programs: list[Object]
    """Pods of `meshq install`."""
    members: list[Object]
    """Pods with a sidecar."""
    others: list[Object]
    """Pods that should have a sidecar but have none."""


def left_out(webhook: Object | None) -> set[str]:
    """Namespaces that the webhook never looks at, whatever their labels say."""
    selector = webhook["webhooks"][0].get("namespaceSelector") if webhook else None
    return {
        name
        for rule in (selector or {}).get("matchExpressions", ())
        if (rule["key"], rule["operator"]) == ("kubernetes.io/metadata.name", "NotIn")
        for name in rule["values"]
    }


def of_version(version: Object) -> Finding:
    text = str(version.get("gitVersion"))
    hint = "use `meshq inject --classic`, or install the webhook with `webhook.classic: true`; Jobs can have no sidecar"
    return unless(
        numbers_of(text) < SIDECARS_SINCE,
        f"Kubernetes {text}",
        Finding(Health.WARNING, f"Kubernetes {text} has no sidecars of its own", hint),
    )


def of_rights(allowed: Mapping[str, bool]) -> Finding:
    """`allowed` maps each resource to whether the user may create it."""
    missing = [resource for resource, may in allowed.items() if not may]
    hint = (
        f"ask an administrator to install it; `kubectl auth can-i create {missing[0] if missing else ''}` says the same"
    )
    return unless(missing, "you may install meshq", Finding(Health.BAD, f"you may not create {some(missing)}", hint))


def of_dns(servers: list[Object]) -> Finding:
    """`servers`: the Services of the cluster's DNS in `kube-system`."""
    hint = "name the pods that are your DNS under `network` in the file of `meshq policy`, else its NetworkPolicy cuts services off from them"
    return unless(
        not servers, "the cluster's DNS is in kube-system", Finding(Health.WARNING, "no DNS runs in kube-system", hint)
    )


def of_cluster(facts: ClusterFacts, now: datetime) -> Iterator[Finding]:
    yield of_version(facts.version)
    yield from _of_webhook(facts, now)
    away = [pod for pod in facts.programs if not _is_ready(pod) and not _is_over(pod)]
    if facts.programs:
        hint = f"{_kubectl(away, 'describe pod')} says why"
        yield unless(away, "the programs of meshq are ready", Finding(Health.BAD, f"{_names(away)} is not ready", hint))
    yield from _of_members(facts.members, now)
    without = [pod for pod in facts.others if not (_is_over(pod) or is_disabled(dict(pod)) or _on_node(pod))]
    if facts.marked or without:
        hint = f"the webhook sees new pods only: kubectl -n {_namespace(without)} rollout restart deployment"
        yield unless(
            without,
            "every pod that should have a sidecar has one",
            Finding(Health.BAD, f"{len(without)} pods should have a sidecar and have none: {_names(without)}", hint),
        )


def _of_webhook(facts: ClusterFacts, now: datetime) -> Iterator[Finding]:
    if facts.webhook is None or facts.trial is None:
        if facts.marked:
            hint = "`meshq install | kubectl apply -f -` brings it"
            yield Finding(Health.BAD, f"nothing gives the pods of {some(facts.marked)} sidecars: no webhook", hint)
        return
    service = facts.webhook["webhooks"][0]["clientConfig"].get("service") or {}
    log = f"kubectl -n {service.get('namespace', 'meshq')} logs deployment/{service.get('name', 'meshq-webhook')}"
    yield unless(
        not facts.trial.sidecar,
        f"the webhook gives pods the sidecar {facts.trial.sidecar}",
        Finding(Health.BAD, "the webhook gives pods no sidecar", f"{facts.trial.why or 'it does not answer'}: {log}"),
    )
    if facts.trusted_until is not None:
        what = "the webhook's certificates"
        hint = f"it should have been renewed long before: {log}"
        yield lasting(f"{what} are", f"the authority of {what}", facts.trusted_until, now, hint)


def _of_members(pods: list[Object], now: datetime) -> Iterator[Finding]:
    versions = Counter(str((pod["metadata"].get("annotations") or {}).get(INJECTED, "unknown")) for pod in pods)
    counted = ", ".join(f"{number} of {version}" for version, number in sorted(versions.items()))
    if not pods:
        yield Finding(
            Health.WARNING, "no pod has a sidecar", "`meshq inject app.yaml | kubectl apply -f -` gives it one"
        )
        return
    yield unless(
        len(versions) > 1,
        f"all sidecars are of one version: {counted}",
        Finding(Health.WARNING, f"sidecars differ: {counted}", "finish the upgrade: docs/upgrading.md"),
    )
    loops = [(pod, name) for pod in pods for name, state in _states(pod) if state.get("reason") == LOOPS]
    looping = [pod for pod, _ in loops]
    hint = f"{_kubectl(looping, 'logs')} -c {loops[0][1] if loops else ''} --previous"
    yield unless(
        loops,
        "no container restarts again and again",
        Finding(Health.BAD, f"containers restart again and again: {_names(looping)}", hint),
    )
    stuck = [pod for pod in pods if pod not in looping and _is_stuck(pod, now)]
    if stuck:
        hint = (
            f"{_kubectl(stuck, 'describe pod')} says why; often a Secret is missing, which `meshq policy render` prints"
        )
        yield Finding(Health.BAD, f"pods do not start: {_names(stuck)}", hint)


# --- pods -------------------------------------------------------------------------------------------------------------------


def _states(pod: Object) -> Iterator[tuple[str, Object]]:
    """Yields each container's name and its `waiting` state; {} if it is not waiting."""
    status = pod.get("status") or {}
    for each in (*(status.get("initContainerStatuses") or ()), *(status.get("containerStatuses") or ())):
        yield each["name"], (each.get("state") or {}).get("waiting") or {}


def _is_over(pod: Object) -> bool:
    return pod.get("status", {}).get("phase") in ("Succeeded", "Failed")


def _is_ready(pod: Object) -> bool:
    conditions = pod.get("status", {}).get("conditions") or ()
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


def _is_stuck(pod: Object, now: datetime) -> bool:
    made = datetime.fromisoformat(pod["metadata"]["creationTimestamp"])
    return pod.get("status", {}).get("phase") == "Pending" and made < now - STUCK


def _on_node(pod: Object) -> bool:
    """A pod on the host network cannot have a sidecar."""
    return bool(pod["spec"].get("hostNetwork"))


def _names(pods: Iterable[Object]) -> str:
    return some(f"{pod['metadata']['namespace']}/{pod['metadata']['name']}" for pod in pods)


def _namespace(pods: list[Object]) -> str:
    return str(pods[0]["metadata"]["namespace"]) if pods else ""


def _kubectl(pods: list[Object], what: str) -> str:
    """A command for the first pod."""
    return f"kubectl -n {_namespace(pods)} {what} {pods[0]['metadata']['name']}" if pods else ""
