"""Handles admission reviews for new pods, with a patch that adds the same sidecar as `meshq inject`."""

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from typing import Any, Literal

from pydantic import BaseModel, Field, field_validator

from meshq.kube.pod import SidecarDefaults, inject, is_disabled, is_injected
from meshq.kube.sidecar_config import ANNOTATION_PREFIX, InjectionError, Workload


class AdmissionRequest(BaseModel):
    """The `request` field of an AdmissionReview."""

    uid: str
    pod: dict[str, Any] = Field(alias="object")
    """The pod to admit. It is a plain dict, so that the patch preserves fields that are unknown to meshq."""

    @field_validator("pod")
    @classmethod
    def _check_kind(cls, pod: dict[str, Any]) -> dict[str, Any]:
        if pod.get("kind") != "Pod" or not all(isinstance(pod.get(key), dict) for key in ("metadata", "spec")):
            raise ValueError("must be a Pod")
        return pod


class ReviewRequest(BaseModel):
    """The fields of the API server's AdmissionReview that meshq uses."""

    apiVersion: Literal["admission.k8s.io/v1"]
    request: AdmissionRequest


class Rejection(BaseModel):
    """The reason for rejecting a pod, as a Kubernetes `Status`."""

    code: int = 422
    message: str


class AdmissionResponse(BaseModel):
    """The `response` field of an AdmissionReview."""

    uid: str
    allowed: bool = True
    status: Rejection | None = None
    patchType: Literal["JSONPatch"] | None = None
    patch: str | None = None
    warnings: list[str] | None = None


class ReviewResponse(BaseModel):
    """The AdmissionReview that the webhook returns to the API server."""

    apiVersion: str = "admission.k8s.io/v1"
    kind: str = "AdmissionReview"
    response: AdmissionResponse


def admit(request: AdmissionRequest, defaults: SidecarDefaults) -> AdmissionResponse:
    """Return a patch that adds a sidecar to the pod.

    If injection fails, a pod with meshq labels or annotations is rejected. Any other pod is admitted with a warning.
    """
    uid, pod = request.uid, request.pod
    if is_injected(pod) or is_disabled(pod):
        return AdmissionResponse(uid=uid)
    try:
        injected_pod = inject(pod, get_workload(pod), defaults)
    except InjectionError as error:
        if _has_mesh_metadata(pod["metadata"]):
            status = Rejection(message=f"meshq cannot inject a sidecar into this pod: {error}")
            return AdmissionResponse(uid=uid, allowed=False, status=status)
        return AdmissionResponse(uid=uid, warnings=[f"meshq: sidecar not injected: {error}"])
    patch = json.dumps(list(build_json_patch(pod, injected_pod.template))).encode()
    warnings = [f"meshq: {warning}" for warning in injected_pod.warnings]
    return AdmissionResponse(uid=uid, patchType="JSONPatch", patch=b64encode(patch).decode(), warnings=warnings)


def _has_mesh_metadata(metadata: dict[str, Any]) -> bool:
    """Return whether the pod has meshq labels or annotations, and so depends on a sidecar.

    Other pods may merely share a namespace that has injection enabled.
    """
    return any(
        key.startswith(ANNOTATION_PREFIX) for field in ("labels", "annotations") for key in metadata.get(field) or ()
    )


def get_workload(pod: dict[str, Any]) -> Workload:
    """Return the workload that owns the pod.

    The pods of a Deployment are owned by a ReplicaSet, and those of a CronJob by a Job. The workload's name is that
    owner's name without its generated suffix.
    """
    metadata = pod["metadata"]
    owner = next(
        (reference for reference in metadata.get("ownerReferences") or () if reference.get("controller")), None
    )
    if owner is None:
        return Workload("Pod", str(metadata.get("name", "")))
    kind, name = str(owner["kind"]), str(owner["name"])
    template_hash = (metadata.get("labels") or {}).get("pod-template-hash")
    if kind == "ReplicaSet" and template_hash and name.endswith(f"-{template_hash}"):
        return Workload("Deployment", name.removesuffix(f"-{template_hash}"))
    cron_job_match = re.fullmatch(r"(.+)-\d{8}", name) if kind == "Job" else None  # the suffix is minutes since 1970
    return Workload("CronJob", cron_job_match[1]) if cron_job_match else Workload(kind, name)


def build_json_patch(
    old_object: dict[str, Any], new_object: dict[str, Any], path: str = ""
) -> Iterator[dict[str, Any]]:
    """Yield the JSON Patch (RFC 6902) operations that turn `old_object` into `new_object`. Lists are replaced as a whole."""
    for name in {**old_object, **new_object}:
        pointer = f"{path}/{name.replace('~', '~0').replace('/', '~1')}"
        if name not in new_object:
            yield {"op": "remove", "path": pointer}
        elif name not in old_object:
            yield {"op": "add", "path": pointer, "value": new_object[name]}
        elif isinstance(old_object[name], dict) and isinstance(new_object[name], dict):
            yield from build_json_patch(old_object[name], new_object[name], pointer)
        elif old_object[name] != new_object[name]:
            yield {"op": "replace", "path": pointer, "value": new_object[name]}
