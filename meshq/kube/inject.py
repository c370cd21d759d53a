"""Adds sidecars to the workloads in a manifest file, or removes them (`meshq inject`, `meshq uninject`)."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from meshq.kube.manifest import AliasedValueError, Manifest, Resource
from meshq.kube.pod import SidecarDefaults, is_disabled, is_injected
from meshq.kube.pod import inject as inject_pod
from meshq.kube.pod import uninject as uninject_pod
from meshq.kube.sidecar_config import ANNOTATION_PREFIX, INJECT_METADATA_KEY, InjectionError, Workload

_TEMPLATE_PATH = ("spec", "template")
POD_TEMPLATE_PATHS: dict[str, tuple[str, ...]] = {
    "Pod": (),
    "Deployment": _TEMPLATE_PATH,
    "StatefulSet": _TEMPLATE_PATH,
    "DaemonSet": _TEMPLATE_PATH,
    "ReplicaSet": _TEMPLATE_PATH,
    "ReplicationController": _TEMPLATE_PATH,
    "Job": _TEMPLATE_PATH,
    "CronJob": ("spec", "jobTemplate", *_TEMPLATE_PATH),
}
"""Maps each workload kind to the path of its pod template."""
WORKLOAD_API_GROUPS = frozenset(["", "apps", "batch", "extensions"])
"""The API groups of the workload kinds in `POD_TEMPLATE_PATHS`. Kinds of the same name in other groups are skipped."""


class WorkloadReport(NamedTuple):
    """One line of output about a workload."""

    name: str
    """The workload's kind and name, such as `deployment/orders`."""
    message: str
    failed: bool = False


class InjectionResult(NamedTuple):
    """The edited manifest text, and the messages about its workloads."""

    text: str
    reports: list[WorkloadReport]


def inject(text: str, defaults: SidecarDefaults) -> InjectionResult:
    """Add a sidecar to each workload in `text`, replacing any that was injected earlier.

    A workload that cannot be injected is left unchanged and reported as failed.

    Raises:
        InvalidYamlError: `text` is not valid YAML or JSON.
    """
    manifest = Manifest(text)
    reports: list[WorkloadReport] = []
    workloads_by_service: dict[tuple[str, int], str] = {}
    for resource, template in _iter_pod_templates(manifest):
        document, name = resource.value, _format_resource_name(resource)
        if is_disabled(template):
            reports.append(WorkloadReport(name, f"skipped: disabled by annotation {INJECT_METADATA_KEY}"))
            continue
        workload = Workload(resource.kind, str((document.get("metadata") or {}).get("name", "")))
        try:
            injected_pod = inject_pod(uninject_pod(template) if is_injected(template) else template, workload, defaults)
            manifest.update(
                resource, _replace_template(document, POD_TEMPLATE_PATHS[resource.kind], injected_pod.template)
            )
        except (InjectionError, AliasedValueError) as error:
            reports.append(WorkloadReport(name, f"NOT injected: {error}", failed=True))
            continue
        reports.append(WorkloadReport(name, f"injected: {injected_pod.summary}"))
        first_workload = workloads_by_service.setdefault((injected_pod.service, injected_pod.major_version), name)
        if first_workload != name:
            injected_pod.warnings.append(
                f"{first_workload} is also service {injected_pod.service}, so the two share its calls; "
                f"if they are different apps, rename one with the annotation {ANNOTATION_PREFIX}service"
            )
        if template is not document and any(
            key.startswith(ANNOTATION_PREFIX) for key in (document["metadata"].get("annotations") or ())
        ):
            injected_pod.warnings.append(
                f"{ANNOTATION_PREFIX}* annotations apply only in the pod template, not on the {resource.kind} itself"
            )
        reports += [WorkloadReport(name, f"warning: {warning}") for warning in injected_pod.warnings]
    return InjectionResult(manifest.render(), reports)


def uninject(text: str) -> InjectionResult:
    """Remove the injected sidecar from each workload in `text`.

    Raises:
        InvalidYamlError: `text` is not valid YAML or JSON.
    """
    manifest = Manifest(text)
    reports: list[WorkloadReport] = []
    for resource, template in _iter_pod_templates(manifest):
        if not is_injected(template):
            continue
        try:
            manifest.update(
                resource, _replace_template(resource.value, POD_TEMPLATE_PATHS[resource.kind], uninject_pod(template))
            )
            reports.append(WorkloadReport(_format_resource_name(resource), "uninjected"))
        except AliasedValueError as error:
            reports.append(WorkloadReport(_format_resource_name(resource), f"NOT uninjected: {error}", failed=True))
    return InjectionResult(manifest.render(), reports)


def _iter_pod_templates(manifest: Manifest) -> Iterator[tuple[Resource, dict[str, Any]]]:
    """Yield each workload resource and its pod template."""
    for resource in manifest.resources(POD_TEMPLATE_PATHS):
        template: Any = resource.value
        for name in POD_TEMPLATE_PATHS[resource.kind]:
            template = template.get(name) if isinstance(template, dict) else None
        group, slash, _ = str(resource.value.get("apiVersion", "")).partition("/")
        if isinstance(template, dict) and (group if slash else "") in WORKLOAD_API_GROUPS:
            yield resource, template


def _replace_template(document: dict[str, Any], path: tuple[str, ...], template: dict[str, Any]) -> dict[str, Any]:
    return {**document, path[0]: _replace_template(document[path[0]], path[1:], template)} if path else template


def _format_resource_name(resource: Resource) -> str:
    metadata = resource.value.get("metadata") or {}
    name = metadata.get("name") or f"{metadata.get('generateName', '')}..."
    return f"{resource.kind.lower()}/{name}"
