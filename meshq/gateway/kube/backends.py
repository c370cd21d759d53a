"""Resolves the backend references of HTTPRoutes and Ingresses to mesh addresses.

A Kubernetes Service refers to the mesh service of the same name. `group: meshq.io, kind: Service` refers to a mesh
service directly, with an optional selector (`orders@2`), and needs no Kubernetes Service.
"""

from collections.abc import Sequence

from meshq.core.selectors import parse_address
from meshq.gateway.kube.annotations import review_annotations
from meshq.gateway.kube.objects import (
    GATEWAY_API_GROUP,
    Condition,
    Kind,
    ObjectSnapshot,
    get_annotations,
    unresolved_condition,
)
from meshq.kube.watch import KubeObject

MESH_API_GROUP = "meshq.io"


ResolvedBackend = tuple[str | None, Condition | None]
"""(mesh address, error condition). If the address is None, requests to the backend get a 500 response."""


class BackendResolver:
    """Resolves backend references to mesh addresses.

    Args:
        objects: The cluster's objects.
        services: Names of the services in the registry.
        ignored_annotations: Glob patterns for the annotation keys that the operator has declared harmless.
    """

    def __init__(self, objects: ObjectSnapshot, services: frozenset[str], ignored_annotations: Sequence[str]) -> None:
        self._objects = objects
        self._mesh_service_names = services
        self.ignored_annotations = ignored_annotations

    def review_service(self, ref: KubeObject, namespace: str) -> tuple[list[str], list[str]]:
        """Check the annotations and ports of the Service that a backend refers to, and return (errors, warnings)."""
        service = self._objects.get(Kind.SERVICE, ref.get("namespace") or namespace, ref["name"])
        if ref.get("group") or service is None:
            return [], []
        review = review_annotations(get_annotations(service), self.ignored_annotations, proxy_keys_only=True)
        warnings = review.warnings
        if len(service["spec"].get("ports") or ()) > 1:
            warnings.append("the backend's port is ignored, because requests go to the sidecar's app port")
        prefix = f"Service {ref['name']}: "
        return [prefix + message for message in review.errors], [prefix + message for message in warnings]

    def resolve(self, ref: KubeObject, namespace: str) -> ResolvedBackend:
        """Resolve a backend reference of a route in `namespace`."""
        group, kind, name = ref.get("group") or "", ref.get("kind") or "Service", ref["name"]
        if kind != "Service" or group not in ("", MESH_API_GROUP):
            qualified_kind = f"{group}/{kind}" if group else kind
            return None, unresolved_condition(
                "InvalidKind", f"{qualified_kind} {name} is not a supported backend: reference a Service"
            )
        if group == "":
            target_namespace = ref.get("namespace") or namespace
            referrer = (GATEWAY_API_GROUP, "HTTPRoute", namespace)
            if not self._objects.is_reference_allowed(referrer, "Service", (target_namespace, name)):
                message = (
                    f"no ReferenceGrant in {target_namespace} allows HTTPRoutes in {namespace} "
                    f"to reference Service {name}"
                )
                return None, unresolved_condition("RefNotPermitted", message)
            if self._objects.get(Kind.SERVICE, target_namespace, name) is None:
                return None, unresolved_condition(
                    "BackendNotFound", f"there is no Service {name} in {target_namespace}"
                )
        try:
            service = parse_address(name).service
        except ValueError as error:
            return None, unresolved_condition("BackendNotFound", f"{name} is not a valid mesh address: {error}")
        if service in self._mesh_service_names:
            return name, None
        # Keep the address: the first instance may be starting, and requests must then succeed without an object change.
        message = (
            f"{service} has never registered with the mesh: inject a sidecar into its pods or, if they have one, "
            "use the name in their label meshq.io/service"
        )
        return name, unresolved_condition("BackendNotFound", message)
