"""The webhook's answer for a new pod: a patch that adds the same sidecar as `meshq inject`."""

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from typing import Any

from meshq.kube.pod import PREFIX, NotInjected, SidecarChoice, Workload, inject, is_disabled, is_injected

VERSION = "admission.k8s.io/v1"


class NotAReview(ValueError):
    """The message says what was expected."""


def answer(body: bytes, choice: SidecarChoice) -> dict[str, Any]:
    """The AdmissionReview to send back. Raises NotAReview."""
    try:
        review = json.loads(body)
        request = review["request"]
        uid, pod = request["uid"], request["object"]
        if review["apiVersion"] != VERSION or pod["kind"] != "Pod":
            raise ValueError
    except (ValueError, LookupError, TypeError) as error:
        raise NotAReview(
            f"this is for the Kubernetes API server, which sends an AdmissionReview of {VERSION} with a Pod"
        ) from error
    return {"apiVersion": VERSION, "kind": "AdmissionReview", "response": {"uid": uid, **_decide(pod, choice)}}


def _decide(pod: dict[str, Any], choice: SidecarChoice) -> dict[str, Any]:
    if is_injected(pod) or is_disabled(pod):
        return {"allowed": True}
    try:
        made = inject(pod, workload(pod), choice)
    except NotInjected as refused:
        if _speaks_of_mesh(pod["metadata"]):
            return {
                "allowed": False,
                "status": {"code": 422, "message": f"meshq cannot give this pod a sidecar: {refused}"},
            }
        return {"allowed": True, "warnings": [f"meshq: no sidecar: {refused}"]}
    patch = json.dumps(list(changes(pod, made.template))).encode()
    return {
        "allowed": True,
        "patchType": "JSONPatch",
        "patch": b64encode(patch).decode(),
        "warnings": [f"meshq: {warning}" for warning in made.warnings],
    }


def _speaks_of_mesh(metadata: dict[str, Any]) -> bool:
    """A pod with meshq labels or annotations is useless without a sidecar. Others may just share the namespace."""
    return any(key.startswith(PREFIX) for field in ("labels", "annotations") for key in metadata.get(field) or ())


def workload(pod: dict[str, Any]) -> Workload:
    """The workload that owns the pod. Kubernetes puts a ReplicaSet between a Deployment and its pods, and a Job between
    a CronJob and its pods, each with a suffix on the name.
    """
    metadata = pod["metadata"]
    owner = next((each for each in metadata.get("ownerReferences") or () if each.get("controller")), None)
    if owner is None:
        return Workload("Pod", str(metadata.get("name", "")))
    kind, name = str(owner["kind"]), str(owner["name"])
    template = (metadata.get("labels") or {}).get("pod-template-hash")
    if kind == "ReplicaSet" and template and name.endswith(f"-{template}"):
        return Workload("Deployment", name.removesuffix(f"-{template}"))
    scheduled = re.fullmatch(r"(.+)-\d{8}", name) if kind == "Job" else None  # the suffix is minutes since 1970
    return Workload("CronJob", scheduled[1]) if scheduled else Workload(kind, name)


def changes(old: dict[str, Any], new: dict[str, Any], path: str = "") -> Iterator[dict[str, Any]]:
    """A JSON Patch (RFC 6902) from `old` to `new`. Lists are replaced as a whole."""
    for name in {**old, **new}:
        at = f"{path}/{name.replace('~', '~0').replace('/', '~1')}"
        if name not in new:
            yield {"op": "remove", "path": at}
        elif name not in old:
            yield {"op": "add", "path": at, "value": new[name]}
        elif isinstance(old[name], dict) and isinstance(new[name], dict):
            yield from changes(old[name], new[name], at)
        elif old[name] != new[name]:
            yield {"op": "replace", "path": at, "value": new[name]}
