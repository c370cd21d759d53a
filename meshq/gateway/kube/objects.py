"""Kubernetes objects as JSON: the kinds that a gateway reads, cross-namespace references, and status conditions."""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple

Object = Mapping[str, Any]
Name = tuple[str, str]
"""The namespace ("" for an object without one) and the name."""

CONTROLLER = "meshq.io/gateway"
"""The `controllerName` of our GatewayClasses."""
CLASS = "meshq"
"""The `ingressClassName` of our Ingresses."""
GATEWAY_API = "gateway.networking.k8s.io"
CLASSES = f"gatewayclasses.{GATEWAY_API}"
"""The name of the GatewayClass CRD, whose schema differs between Gateway API releases."""
MAX_MESSAGE = 32_768
"""The API's limit for a message in a status, in characters."""


class Kind(Enum):
    """Each value is the API path that lists the objects of that kind."""

    DEFINITION = f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions?fieldSelector=metadata.name%3D{CLASSES}"
    GATEWAY_CLASS = f"/apis/{GATEWAY_API}/v1/gatewayclasses"
    GATEWAY = f"/apis/{GATEWAY_API}/v1/gateways"
    HTTP_ROUTE = f"/apis/{GATEWAY_API}/v1/httproutes"
    REFERENCE_GRANT = f"/apis/{GATEWAY_API}/v1beta1/referencegrants"
    INGRESS = "/apis/networking.k8s.io/v1/ingresses"
    INGRESS_CLASS = "/apis/networking.k8s.io/v1/ingressclasses"
    SERVICE = "/api/v1/services"
    NAMESPACE = "/api/v1/namespaces"
    SECRET = "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io/tls"

    def path(self, name: Name) -> str:
        """The API path of one object."""
        folder, _, plural = self.value.partition("?")[0].rpartition("/")
        namespace = f"/namespaces/{name[0]}" if name[0] else ""
        return f"{folder}{namespace}/{plural}/{name[1]}"


def name_of(each: Object) -> Name:
    metadata = each["metadata"]
    return metadata.get("namespace", ""), metadata["name"]


def annotations_of(each: Object) -> Mapping[str, str]:
    return each["metadata"].get("annotations") or {}


def unknown_fields(given: Object, known: str, prefix: str) -> list[str]:
    """One error message for each field that is set but is not among the space-separated names in `known`."""
    names = [name for name, value in given.items() if name not in known.split() and is_set(value)]
    return [f"{prefix}.{name} is not supported and may restrict access: remove it" for name in names]


def is_set(value: object) -> bool:
    """An empty map counts as set, because it can enable a feature with its defaults."""
    return value not in (None, "", [])


def age(each: Object) -> tuple[str, Name]:
    return each["metadata"].get("creationTimestamp") or "", name_of(each)


class Objects:
    """A snapshot of all objects."""

    def __init__(self, found: Mapping[Kind, Mapping[Name, Object]]) -> None:
        """`found` has only kinds that are installed."""
        self._found = found
        self._asked_for: set[tuple[Kind, Name]] = set()

    def know(self, kind: Kind) -> bool:
        return kind in self._found

    def get(self, kind: Kind, namespace: str, name: str) -> Object | None:
        self._asked_for.add((kind, (namespace, name)))
        return self._found.get(kind, {}).get((namespace, name))

    def depend_on(self, kind: Kind, name: Name) -> bool:
        """Whether a change to this object can affect the translation. Services, Secrets and Namespaces are many, so
        they count only if they were looked up.
        """
        return kind not in (Kind.SERVICE, Kind.SECRET, Kind.NAMESPACE) or (kind, name) in self._asked_for

    def all(self, kind: Kind) -> Sequence[Object]:
        """Oldest first, because the older object wins a conflict."""
        return sorted(self._found.get(kind, {}).values(), key=age)

    def labels(self, namespace: str) -> Mapping[str, str]:
        found = self.get(Kind.NAMESPACE, "", namespace)
        return {} if found is None else found["metadata"].get("labels") or {}

    def may_refer(self, referrer: tuple[str, str, str], kind: str, to: Name) -> bool:
        """Whether an object may refer to `to`; across namespaces that needs a ReferenceGrant in the target's.
        `referrer` is the object's (group, kind, namespace). `kind` is `Service` or `Secret`.
        """
        group, referring, namespace = referrer
        if namespace == to[0]:
            return True
        return any(
            {"group": group, "kind": referring, "namespace": namespace} in grant["spec"]["from"]
            and any(
                each["kind"] == kind and not each.get("group") and each.get("name") in (None, "", to[1])
                for each in grant["spec"]["to"]
            )
            for grant in self.all(Kind.REFERENCE_GRANT)
            if name_of(grant)[0] == to[0] and "spec" in grant  # `spec` is optional before release 1.6
        )


def selects(selector: Object, labels: Mapping[str, str]) -> bool:
    """Whether a label selector matches these labels."""
    if any(labels.get(key) != value for key, value in (selector.get("matchLabels") or {}).items()):
        return False
    return all(_fits(each, labels) for each in selector.get("matchExpressions") or ())


def _fits(expression: Object, labels: Mapping[str, str]) -> bool:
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
    holds: bool
    reason: str
    message: str = ""


ACCEPTED = Condition("Accepted", True, "Accepted")
RESOLVED = Condition("ResolvedRefs", True, "ResolvedRefs")


def rejected(reason: str, message: str) -> Condition:
    return Condition("Accepted", False, reason, message)


def unresolved(reason: str, message: str) -> Condition:
    return Condition("ResolvedRefs", False, reason, message)


OURS = frozenset({"Accepted", "Conflicted", "PartiallyInvalid", "Programmed", "ResolvedRefs"})
"""The types of conditions that this gateway writes."""


def as_status(found: Iterable[Condition], of: Object, before: Sequence[Object], now: str) -> list[Object]:
    """The conditions for the status of `of`, whose present conditions are `before`. An unchanged condition keeps its
    transition time. Other controllers' conditions are kept, because those would rewrite them forever.
    """
    times = {(each["type"], each["status"]): each["lastTransitionTime"] for each in before}
    generation = of["metadata"].get("generation", 0)
    own = [
        {
            "type": each.type,
            "status": str(each.holds),
            "reason": each.reason,
            "message": each.message[:MAX_MESSAGE],
            "observedGeneration": generation,
            "lastTransitionTime": times.get((each.type, str(each.holds)), now),
        }
        for each in found
    ]
    return [*own, *(each for each in before if each["type"] not in OURS)]


class NewStatus(NamedTuple):
    """The status that an object should have."""

    kind: Kind
    of: Object
    status: Object

    @property
    def is_new(self) -> bool:
        present = self.of.get("status") or {}
        return any(present.get(key) != value for key, value in self.status.items() if value or present.get(key))


class Warned(NamedTuple):
    """An Ingress has no conditions, so its owner learns of a fault by an Event."""

    of: Object
    message: str
