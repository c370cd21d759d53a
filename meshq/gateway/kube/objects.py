"""Kubernetes objects as JSON: the kinds that a gateway reads, cross-namespace references, and status conditions."""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple

KubeObject = Mapping[str, Any]
NamespacedName = tuple[str, str]
"""The namespace ("" for an object without one) and the name."""

CONTROLLER_NAME = "meshq.io/gateway"
"""The `controllerName` of our GatewayClasses."""
INGRESS_CLASS_NAME = "meshq"
"""The `ingressClassName` of our Ingresses."""
GATEWAY_API_GROUP = "gateway.networking.k8s.io"
GATEWAY_CLASS_CRD = f"gatewayclasses.{GATEWAY_API_GROUP}"
"""The name of the GatewayClass CRD, whose schema differs between Gateway API releases."""
MAX_MESSAGE_CHARS = 32_768
"""The API's limit for a message in a status, in characters."""


class Kind(Enum):
    """Each value is the API path that lists the objects of that kind."""

    DEFINITION = (
        f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions?fieldSelector=metadata.name%3D{GATEWAY_CLASS_CRD}"
    )
    GATEWAY_CLASS = f"/apis/{GATEWAY_API_GROUP}/v1/gatewayclasses"
    GATEWAY = f"/apis/{GATEWAY_API_GROUP}/v1/gateways"
    HTTP_ROUTE = f"/apis/{GATEWAY_API_GROUP}/v1/httproutes"
    REFERENCE_GRANT = f"/apis/{GATEWAY_API_GROUP}/v1beta1/referencegrants"
    INGRESS = "/apis/networking.k8s.io/v1/ingresses"
    INGRESS_CLASS = "/apis/networking.k8s.io/v1/ingressclasses"
    SERVICE = "/api/v1/services"
    NAMESPACE = "/api/v1/namespaces"
    SECRET = "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io/tls"

    def object_path(self, name: NamespacedName) -> str:
        """The API path of one object."""
        group_path, _, plural = self.value.partition("?")[0].rpartition("/")
        namespace = f"/namespaces/{name[0]}" if name[0] else ""
        return f"{group_path}{namespace}/{plural}/{name[1]}"


def get_namespaced_name(obj: KubeObject) -> NamespacedName:
    metadata = obj["metadata"]
    return metadata.get("namespace", ""), metadata["name"]


def get_annotations(obj: KubeObject) -> Mapping[str, str]:
    return obj["metadata"].get("annotations") or {}


def check_unknown_fields(spec: KubeObject, known_fields: str, prefix: str) -> list[str]:
    """One error message for each field that is set but is not among the space-separated names in `known_fields`."""
    names = [name for name, value in spec.items() if name not in known_fields.split() and is_set(value)]
    return [f"{prefix}.{name} is not supported and may restrict access: remove it" for name in names]


def is_set(value: object) -> bool:
    """An empty map counts as set, because it can enable a feature with its defaults."""
    return value not in (None, "", [])


def creation_order_key(obj: KubeObject) -> tuple[str, NamespacedName]:
    return obj["metadata"].get("creationTimestamp") or "", get_namespaced_name(obj)


class ObjectSnapshot:
    """A snapshot of all objects."""

    def __init__(self, objects_by_kind: Mapping[Kind, Mapping[NamespacedName, KubeObject]]) -> None:
        """`found` has only kinds that are installed."""
        self._objects_by_kind = objects_by_kind
        self._looked_up: set[tuple[Kind, NamespacedName]] = set()

    def has_kind(self, kind: Kind) -> bool:
        return kind in self._objects_by_kind

    def get(self, kind: Kind, namespace: str, name: str) -> KubeObject | None:
        self._looked_up.add((kind, (namespace, name)))
        return self._objects_by_kind.get(kind, {}).get((namespace, name))

    def is_dependency(self, kind: Kind, name: NamespacedName) -> bool:
        """Whether a change to this object can affect the translation. Services, Secrets and Namespaces are many, so
        they count only if they were looked up.
        """
        return kind not in (Kind.SERVICE, Kind.SECRET, Kind.NAMESPACE) or (kind, name) in self._looked_up

    def list_objects(self, kind: Kind) -> Sequence[KubeObject]:
        """Oldest first, because the older object wins a conflict."""
        return sorted(self._objects_by_kind.get(kind, {}).values(), key=creation_order_key)

    def get_namespace_labels(self, namespace: str) -> Mapping[str, str]:
        namespace_object = self.get(Kind.NAMESPACE, "", namespace)
        return {} if namespace_object is None else namespace_object["metadata"].get("labels") or {}

    def is_reference_allowed(self, referrer: tuple[str, str, str], kind: str, target: NamespacedName) -> bool:
        """Whether an object may refer to `target`; across namespaces that needs a ReferenceGrant in the target's.
        `referrer` is the object's (group, kind, namespace). `kind` is `Service` or `Secret`.
        """
        group, referrer_kind, namespace = referrer
        if namespace == target[0]:
            return True
        return any(
            {"group": group, "kind": referrer_kind, "namespace": namespace} in grant["spec"]["from"]
            and any(
                grant_target["kind"] == kind
                and not grant_target.get("group")
                and grant_target.get("name") in (None, "", target[1])
                for grant_target in grant["spec"]["to"]
            )
            for grant in self.list_objects(Kind.REFERENCE_GRANT)
            if get_namespaced_name(grant)[0] == target[0] and "spec" in grant  # `spec` is optional before release 1.6
        )


def matches_selector(selector: KubeObject, labels: Mapping[str, str]) -> bool:
    """Whether a label selector matches these labels."""
    if any(labels.get(key) != value for key, value in (selector.get("matchLabels") or {}).items()):
        return False
    return all(_matches_expression(expression, labels) for expression in selector.get("matchExpressions") or ())


def _matches_expression(expression: KubeObject, labels: Mapping[str, str]) -> bool:
    value, values = labels.get(expression["key"]), expression.get("values") or ()
    match expression["operator"]:
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
    return False


# --- statuses --------------------------------------------------------------------------------------------------------------


class Condition(NamedTuple):
    type: str
    is_true: bool
    reason: str
    message: str = ""


ACCEPTED = Condition("Accepted", True, "Accepted")
RESOLVED = Condition("ResolvedRefs", True, "ResolvedRefs")


def rejected_condition(reason: str, message: str) -> Condition:
    return Condition("Accepted", False, reason, message)


def unresolved_condition(reason: str, message: str) -> Condition:
    return Condition("ResolvedRefs", False, reason, message)


MANAGED_CONDITION_TYPES = frozenset({"Accepted", "Conflicted", "PartiallyInvalid", "Programmed", "ResolvedRefs"})
"""The types of conditions that this gateway writes."""


def serialize_conditions(
    conditions: Iterable[Condition], obj: KubeObject, previous: Sequence[KubeObject], now: str
) -> list[KubeObject]:
    """The conditions for the status of `of`, whose present conditions are `previous`. An unchanged condition keeps its
    transition time. Other controllers' conditions are kept, because those would rewrite them forever.
    """
    transition_times = {
        (condition["type"], condition["status"]): condition["lastTransitionTime"] for condition in previous
    }
    generation = obj["metadata"].get("generation", 0)
    managed = [
        {
            "type": condition.type,
            "status": str(condition.is_true),
            "reason": condition.reason,
            "message": condition.message[:MAX_MESSAGE_CHARS],
            "observedGeneration": generation,
            "lastTransitionTime": transition_times.get((condition.type, str(condition.is_true)), now),
        }
        for condition in conditions
    ]
    return [*managed, *(condition for condition in previous if condition["type"] not in MANAGED_CONDITION_TYPES)]


class StatusUpdate(NamedTuple):
    """The status that an object should have."""

    kind: Kind
    obj: KubeObject
    status: KubeObject

    @property
    def has_changes(self) -> bool:
        current = self.obj.get("status") or {}
        return any(current.get(key) != value for key, value in self.status.items() if value or current.get(key))


class IngressWarning(NamedTuple):
    """An Ingress has no conditions, so its owner learns of a fault by an Event."""

    ingress: KubeObject
    message: str
