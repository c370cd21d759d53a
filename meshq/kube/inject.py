"""Sidecars for the pods of all workloads in a file of manifests: `meshq inject` and `meshq uninject`."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from meshq.kube.manifest import Manifest, Resource, WrittenElsewhere
from meshq.kube.pod import INJECT, PREFIX, NotInjected, SidecarChoice, Workload, is_disabled, is_injected
from meshq.kube.pod import inject as into_pod
from meshq.kube.pod import uninject as out_of_pod

_TEMPLATE = ("spec", "template")
TEMPLATES: dict[str, tuple[str, ...]] = {
    "Pod": (),
    "Deployment": _TEMPLATE,
    "StatefulSet": _TEMPLATE,
    "DaemonSet": _TEMPLATE,
    "ReplicaSet": _TEMPLATE,
    "ReplicationController": _TEMPLATE,
    "Job": _TEMPLATE,
    "CronJob": ("spec", "jobTemplate", *_TEMPLATE),
}
"""Kind -> the path to its pod template."""
GROUPS = frozenset(["", "apps", "batch", "extensions"])
"""The API groups of TEMPLATES. Other groups reuse these kind names for different schemas."""


class Told(NamedTuple):
    """One sentence about one workload."""

    name: str
    """Such as deployment/orders."""
    what: str
    refused: bool = False


class Result(NamedTuple):
    text: str
    told: list[Told]


def inject(text: str, choice: SidecarChoice) -> Result:
    """Replaces existing sidecars. Leaves workloads that cannot have one unchanged. Raises NotYaml."""
    manifest = Manifest(text)
    told: list[Told] = []
    services: dict[tuple[str, int], str] = {}
    for resource, template in _pods(manifest):
        whole, name = resource.value, _name(resource)
        if is_disabled(template):
            told.append(Told(name, f"left as it is: annotation {INJECT}"))
            continue
        workload = Workload(resource.kind, str((whole.get("metadata") or {}).get("name", "")))
        try:
            made = into_pod(out_of_pod(template) if is_injected(template) else template, workload, choice)
            manifest.change(resource, _with(whole, TEMPLATES[resource.kind], made.template))
        except (NotInjected, WrittenElsewhere) as refused:
            told.append(Told(name, f"NOT injected: {refused}", refused=True))
            continue
        told.append(Told(name, f"injected: {made.summary}"))
        other = services.setdefault((made.service, made.major), name)
        if other != name:
            made.warnings.append(
                f"{other} is service {made.service} too, so the two share its calls; if they are different apps, give one of "
                f"them another name by the annotation {PREFIX}service"
            )
        if template is not whole and any(
            key.startswith(PREFIX) for key in (whole["metadata"].get("annotations") or ())
        ):
            made.warnings.append(
                f"annotations {PREFIX}... count in the pod's template only, not in the {resource.kind}'s"
            )
        told += [Told(name, f"warning: {warning}") for warning in made.warnings]
    return Result(manifest.written(), told)


def uninject(text: str) -> Result:
    """Raises NotYaml."""
    manifest = Manifest(text)
    told: list[Told] = []
    for resource, template in _pods(manifest):
        if not is_injected(template):
            continue
        try:
            manifest.change(resource, _with(resource.value, TEMPLATES[resource.kind], out_of_pod(template)))
            told.append(Told(_name(resource), "uninjected"))
        except WrittenElsewhere as refused:
            told.append(Told(_name(resource), f"NOT uninjected: {refused}", refused=True))
    return Result(manifest.written(), told)


def _pods(manifest: Manifest) -> Iterator[tuple[Resource, dict[str, Any]]]:
    """Each resource that makes pods, and the pod template in it."""
    for resource in manifest.resources(TEMPLATES):
        template: Any = resource.value
        for name in TEMPLATES[resource.kind]:
            template = template.get(name) if isinstance(template, dict) else None
        group, slash, _ = str(resource.value.get("apiVersion", "")).partition("/")
        if isinstance(template, dict) and (group if slash else "") in GROUPS:
            yield resource, template


def _with(whole: dict[str, Any], path: tuple[str, ...], template: dict[str, Any]) -> dict[str, Any]:
    return {**whole, path[0]: _with(whole[path[0]], path[1:], template)} if path else template


def _name(resource: Resource) -> str:
    metadata = resource.value.get("metadata") or {}
    name = metadata.get("name") or f"{metadata.get('generateName', '')}..."
    return f"{resource.kind.lower()}/{name}"
