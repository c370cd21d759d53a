"""Translates the listeners of Kubernetes Gateways into listeners of this gateway.

All Gateways of our classes share its ports and addresses. If two want the same port and hostname, the older one wins.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from meshq.gateway.config import Certificate, FromKubernetes, Listener
from meshq.gateway.kube.annotations import review_annotations
from meshq.gateway.kube.objects import (
    ACCEPTED,
    CLASSES,
    CONTROLLER,
    GATEWAY_API,
    RESOLVED,
    Condition,
    Kind,
    Name,
    NewStatus,
    Object,
    Objects,
    annotations_of,
    as_status,
    name_of,
    rejected,
    selects,
    unknown_fields,
    unresolved,
)

Keep = Callable[[Object], Certificate | None]
"""Stores a Secret's certificate where a listener can load it. Returns None if the Secret has no valid one."""
ROUTE = {"group": GATEWAY_API, "kind": "HTTPRoute"}
FEATURES = (
    *(
        "Gateway",
        "GatewayAddressEmpty",
        "GatewayHTTPListenerIsolation",
        "GatewayHTTPSListenerDetectMisdirectedRequests",
    ),
    *("GatewayPort8080", "HTTPRoute"),
    *("HTTPRoute303RedirectStatusCode", "HTTPRoute307RedirectStatusCode", "HTTPRoute308RedirectStatusCode"),
    *("HTTPRouteBackendRequestHeaderModification", "HTTPRouteBackendTimeout", "HTTPRouteCORS", "HTTPRouteHostRewrite"),
    *("HTTPRouteMethodMatching", "HTTPRouteNamedRouteRule", "HTTPRouteParentRefPort", "HTTPRoutePathRedirect"),
    *("HTTPRoutePathRewrite", "HTTPRoutePortRedirect", "HTTPRouteQueryParamMatching", "HTTPRouteRequestMirror"),
    *("HTTPRouteRequestMultipleMirrors", "HTTPRouteRequestPercentageMirror", "HTTPRouteRequestTimeout"),
    *("HTTPRouteResponseHeaderModification", "HTTPRouteSchemeRedirect", "ReferenceGrant"),
)
"""The supported Gateway API features, sorted as the API requires. `make conformance` tests each."""
MOST_ADDRESSES = 16
"""The API refuses a status with more."""
NO_PARAMETERS = "leave out {}: this gateway has no parameters"

OTHER_ADDRESSES = "the gateway has only the addresses of Service {}, so leave out `addresses`"


class Front(NamedTuple):
    """The Service in front of the gateway: clients see its ports and addresses."""

    name: str
    """`namespace/name`"""
    exists: bool
    ports: Mapping[int, int]
    """Service port -> gateway port."""
    closed: Mapping[int, str]
    """Service port -> why the gateway cannot open its target port."""
    addresses: tuple[tuple[str, str], ...]
    """(`IPAddress` or `Hostname`, the address)."""


def front(name: str, service: Object | None, closed: Mapping[int, str]) -> Front:
    """`closed`: the ports that the gateway cannot open, and why."""
    if service is None:
        return Front(name, exists=False, ports={}, closed={}, addresses=())
    spec = service["spec"]
    ports = {each["port"]: each.get("targetPort", each["port"]) for each in spec.get("ports") or ()}
    numbers = {port: target for port, target in ports.items() if isinstance(target, int)}
    dead = {port: closed[target] for port, target in numbers.items() if target in closed}
    return Front(name, True, numbers, dead, tuple(_addresses(spec, service.get("status") or {})))


def _addresses(spec: Object, status: Object) -> list[tuple[str, str]]:
    balancers: list[Any] = (status.get("loadBalancer") or {}).get("ingress") or []
    found = [("IPAddress", each["ip"]) if each.get("ip") else ("Hostname", each["hostname"]) for each in balancers]
    outside = found or [("IPAddress", each) for each in spec.get("externalIPs") or ()]
    if outside or spec.get("type") == "LoadBalancer":
        return outside
    return [("IPAddress", each) for each in spec.get("clusterIPs") or () if each != "None"]


class PortOwners:
    """Assigns each port and hostname of the gateway to the first owner that asks."""

    def __init__(self) -> None:
        self._owners: dict[tuple[int, str], str] = {}
        self._secure: dict[int, bool] = {}

    def take(self, port: int, hostname: str, secure: bool, owner: str) -> Condition | None:
        """Returns the conflict, if there is one. `secure` means TLS."""
        if self._secure.setdefault(port, secure) is not secure:
            return rejected("ProtocolConflict", f"others use this port with{'out' if secure else ''} TLS")
        other = self._owners.setdefault((port, hostname), owner)
        if other != owner:
            return rejected("HostnameConflict", f"{other} has this port and hostname: give another hostname")
        return None

    def reserve(self, port: int, hostname: str, owner: str) -> None:
        """Holds the port and hostname of an invalid listener, so that no other listener serves its requests."""
        self._owners.setdefault((port, hostname), owner)

    @property
    def hosts(self) -> frozenset[tuple[int, str]]:
        """Each port and hostname that is taken or reserved."""
        return frozenset(self._owners)


@dataclass(frozen=True, slots=True)
class Section:
    """One listener of a Gateway object."""

    gateway: Name
    given: Object
    kinds: Sequence[Object]
    """The route kinds that may attach."""
    served: Listener | None
    """None if the listener is invalid. A port that cannot be opened leaves it set, because the gateway retries."""
    conditions: Sequence[Condition]
    attached: set[Name] = field(default_factory=set)
    """The HTTPRoutes that use the listener."""

    @property
    def works(self) -> bool:
        return any(each.type == "Programmed" and each.holds for each in self.conditions)

    def lets(self, namespace: str, labels: Mapping[str, str]) -> bool:
        """Whether HTTPRoutes of this namespace may use it."""
        allowed = (self.given.get("allowedRoutes") or {}).get("namespaces") or {}
        if not self.kinds:
            return False
        match allowed.get("from", "Same"):
            case "All":
                return True
            case "Selector":
                selector = allowed.get("selector")
                return selector is not None and selects(selector, labels)
        return namespace == self.gateway[0]


def our_classes(objects: Objects) -> Sequence[Object]:
    return [each for each in objects.all(Kind.GATEWAY_CLASS) if each["spec"]["controllerName"] == CONTROLLER]


def our_gateways(objects: Objects) -> Sequence[Object]:
    names = {name_of(each)[1] for each in our_classes(objects)}
    return [each for each in objects.all(Kind.GATEWAY) if each["spec"]["gatewayClassName"] in names]


def class_status(of: Object, objects: Objects, now: str) -> NewStatus:
    before = (of.get("status") or {}).get("conditions") or ()
    accepted = Condition("Accepted", True, "Accepted", "meshq gateway serves it")
    if of["spec"].get("parametersRef"):
        accepted = rejected("InvalidParameters", NO_PARAMETERS.format("parametersRef"))
    status = {"conditions": as_status([accepted], of, before, now), **_features(objects)}
    return NewStatus(Kind.GATEWAY_CLASS, of, status)


def _features(objects: Objects) -> Object:
    """`supportedFeatures` in the form that the installed Gateway API release accepts. Some releases lack the field. The
    experimental channels of 1.0 and 1.1 take strings, and 1.0 only the ones it knows.
    """
    definition = objects.get(Kind.DEFINITION, "", CLASSES)
    versions = () if definition is None else definition["spec"]["versions"]
    schema = next((each["schema"]["openAPIV3Schema"] for each in versions if each["name"] == "v1"), None)
    form = schema and schema["properties"]["status"]["properties"].get("supportedFeatures")
    if not form:
        return {}
    is_text, known = form["items"]["type"] == "string", form["items"].get("enum", FEATURES)
    return {"supportedFeatures": [each if is_text else {"name": each} for each in FEATURES if each in known]}


# --- listeners -------------------------------------------------------------------------------------------------------------


def review_gateway(gateway: Object, objects: Objects, settings: FromKubernetes) -> Condition:
    """The `Accepted` condition for the settings that affect all listeners. Its message names the ignored ones."""
    spec = gateway["spec"]
    gateway_class = objects.get(Kind.GATEWAY_CLASS, "", spec["gatewayClassName"])
    if has_parameters(gateway):
        return rejected("InvalidParameters", NO_PARAMETERS.format("infrastructure.parametersRef"))
    if gateway_class is not None and gateway_class["spec"].get("parametersRef"):
        return rejected("InvalidParameters", NO_PARAMETERS.format("the parametersRef of the GatewayClass"))
    review = review_annotations(annotations_of(gateway), settings.ignored_annotations)
    infrastructure, tls = spec.get("infrastructure") or {}, spec.get("tls") or {}
    known = "gatewayClassName listeners addresses infrastructure tls allowedListeners backendTLS defaultScope"
    errors = [*review.errors, *unknown_fields(spec, known, "spec"), *unknown_fields(tls, "frontend backend", "tls")]
    ignored = {
        "allowedListeners": ((spec.get("allowedListeners") or {}).get("namespaces") or {}).get("from", "None")
        != "None",
        "defaultScope": spec.get("defaultScope", "None") != "None",
        "backendTLS": spec.get("backendTLS"),
        "tls.backend": tls.get("backend"),
    }
    warnings = review.warnings
    if not settings.service_per_gateway:
        # These annotations often ask for an internal load balancer, and the shared one may be public.
        review = review_annotations(infrastructure.get("annotations") or {}, settings.ignored_annotations)
        errors += [f"infrastructure needs servicePerGateway: {each}" for each in review.errors]
        ignored |= {f"infrastructure.{key}": infrastructure.get(key) for key in ("annotations", "labels")}
    warnings += [f"{name} is not supported and is ignored" for name, value in ignored.items() if value]
    return rejected("Invalid", "; ".join(errors)) if errors else ACCEPTED._replace(message="; ".join(warnings))


def sections(
    gateway: Object, review: Condition, objects: Objects, front: Front, ports: PortOwners, keep: Keep
) -> Sequence[Section]:
    """`review` comes from `review_gateway`."""
    return [_section(gateway, each, review, objects, front, ports, keep) for each in gateway["spec"]["listeners"]]


def _section(
    gateway: Object, given: Object, review: Condition, objects: Objects, front: Front, ports: PortOwners, keep: Keep
) -> Section:
    owner = "/".join((*name_of(gateway), given["name"]))
    hostname, secure = given.get("hostname") or "", given["protocol"] == "HTTPS"
    accepted, conflict = _accepted(gateway, given, front) if review.holds else rejected("Invalid", review.message), None
    if accepted.holds:
        conflict = _mixture(gateway, given) or ports.take(front.ports[given["port"]], hostname, secure, owner)
    if given["protocol"] in ("HTTP", "HTTPS", "TLS") and given["port"] in front.ports:
        ports.reserve(front.ports[given["port"]], hostname, owner)
    conflicted = Condition("Conflicted", False, "NoConflicts")
    if conflict is not None:
        accepted, conflicted = conflict, Condition("Conflicted", True, conflict.reason, conflict.message)
    kinds, resolved = _kinds(given)
    certificate = None
    if secure:
        certificate, found = _certificate(gateway, given, objects, keep)
        resolved = resolved if found.holds else found
    served = None
    if accepted.holds and (certificate is not None or not secure):
        served = listener(owner, front.ports[given["port"]], hostname, certificate)
    if accepted.holds and given["port"] in front.closed:
        accepted = rejected("PortUnavailable", front.closed[given["port"]])
    why = "; ".join(each.message for each in (accepted, resolved) if not each.holds)
    programmed = Condition("Programmed", False, "Invalid", why)
    if served is not None and accepted.holds:
        programmed = Condition("Programmed", True, "Programmed")
    return Section(name_of(gateway), given, kinds, served, (accepted, conflicted, resolved, programmed))


def listener(name: str, port: int, hostname: str, certificate: Certificate | None) -> Listener:
    """An empty `hostname` matches all remaining hosts."""
    made = Listener(name=name, port=port, tls=certificate)
    return made.model_copy(update={"hostname": hostname})


def _accepted(gateway: Object, given: Object, front: Front) -> Condition:
    port, protocol = given["port"], given["protocol"]
    if protocol not in ("HTTP", "HTTPS"):
        return rejected("UnsupportedProtocol", f"{protocol} is not supported: give HTTP or HTTPS")
    if not front.exists:
        message = f"there is no Service {front.name}, which gateway.yaml names as the one before the gateway"
        return rejected("PortUnavailable", message)
    if port not in front.ports:
        message = (
            f"Service {front.name}, which is before the gateway, needs a port {port} with a number as its targetPort"
        )
        return rejected("PortUnavailable", message)
    if protocol == "HTTPS" and _wants_client_certificates(gateway, port):
        # Serving it anyway would let everybody in.
        message = "certificates of clients (tls.frontend) are not supported here"
        return rejected("UnsupportedValue", message)
    tls = given.get("tls") or {}
    errors = unknown_fields(given, "name hostname port protocol tls allowedRoutes", "listener")
    errors += unknown_fields(tls, "mode certificateRefs options", "tls")
    errors += unknown_fields(tls.get("options") or {}, "", "tls.options")
    if tls and (protocol, tls.get("mode") or "Terminate") != ("HTTPS", "Terminate"):
        errors.append("tls needs the protocol HTTPS and the mode Terminate")
    if _has_foreign_addresses(gateway, front):
        # The requested address may be private, and the Service's public.
        errors.append(OTHER_ADDRESSES.format(front.name))
    return rejected("UnsupportedValue", "; ".join(errors)) if errors else ACCEPTED


def _has_foreign_addresses(gateway: Object, front: Front) -> bool:
    """An entry without a value accepts any address."""
    requested = {each["value"] for each in gateway["spec"].get("addresses") or () if each.get("value")}
    return not requested <= {value for _, value in front.addresses}


def _mixture(gateway: Object, given: Object) -> Condition | None:
    """The listener's conflict with others in its Gateway, if it has one. None of them wins, because the Gateway
    API gives their order no meaning.
    """
    protocols = {each["protocol"] for each in gateway["spec"]["listeners"] if each["port"] == given["port"]}
    if not protocols >= {"HTTP", "HTTPS"}:
        return None
    detail = f"the Gateway wants HTTP and HTTPS on port {given['port']}: give one of them another port"
    return rejected("ProtocolConflict", detail)


def has_parameters(gateway: Object) -> bool:
    return bool((gateway["spec"].get("infrastructure") or {}).get("parametersRef"))


def _wants_client_certificates(gateway: Object, port: int) -> bool:
    frontend = (gateway["spec"].get("tls") or {}).get("frontend") or {}
    own = [each.get("tls") or {} for each in frontend.get("perPort") or () if each["port"] == port]
    return any(each.get("validation") for each in own or [frontend.get("default") or {}])


def _kinds(given: Object) -> tuple[Sequence[Object], Condition]:
    if given["protocol"] not in ("HTTP", "HTTPS"):
        return [], unresolved("InvalidRouteKinds", "no route can use this protocol")
    wanted = [{"group": GATEWAY_API, **each} for each in (given.get("allowedRoutes") or {}).get("kinds") or [ROUTE]]
    others = [each["kind"] for each in wanted if each != ROUTE]
    kinds = [ROUTE] if ROUTE in wanted else []
    if others:
        message = f"{', '.join(others)} cannot use this listener, only HTTPRoute"
        return kinds, unresolved("InvalidRouteKinds", message)
    return kinds, RESOLVED


def _certificate(gateway: Object, given: Object, objects: Objects, keep: Keep) -> tuple[Certificate | None, Condition]:
    refs: Sequence[Object] = (given.get("tls") or {}).get("certificateRefs") or ()
    if len(refs) != 1 or refs[0].get("group") or refs[0].get("kind", "Secret") != "Secret":
        return None, unresolved("InvalidCertificateRef", "give one Secret in tls.certificateRefs")
    own, name = name_of(gateway)[0], refs[0]["name"]
    namespace = refs[0].get("namespace") or own
    if not objects.may_refer((GATEWAY_API, "Gateway", own), "Secret", (namespace, name)):
        message = f"no ReferenceGrant in {namespace} lets Gateways of {own} name Secret {name}"
        return None, unresolved("RefNotPermitted", message)
    certificate, fault = certificate_of(objects, namespace, name, keep)
    if certificate is None:
        return None, unresolved("InvalidCertificateRef", fault)
    return certificate, RESOLVED


def certificate_of(objects: Objects, namespace: str, name: str, keep: Keep) -> tuple[Certificate | None, str]:
    """The certificate, or why there is none."""
    secret = objects.get(Kind.SECRET, namespace, name)
    if secret is None:
        return None, f"there is no Secret {name} of the type kubernetes.io/tls in {namespace}"
    found = keep(secret)
    return found, "" if found else f"Secret {name} in {namespace} has no certificate with its key"


# --- the status ------------------------------------------------------------------------------------------------------------


def gateway_status(of: Object, review: Condition, found: Sequence[Section], front: Front, now: str) -> NewStatus:
    bad = [each.given["name"] for each in found if not each.works]
    accepted = review
    if bad and review.holds:
        message = "; ".join(filter(None, [f"listeners with a fault: {', '.join(bad)}", review.message]))
        accepted = Condition("Accepted", len(bad) < len(found), "ListenersNotValid", message)
    programmed = Condition("Programmed", True, "Programmed")
    if front.addresses and _has_foreign_addresses(of, front):
        programmed = Condition("Programmed", False, "AddressNotUsable", OTHER_ADDRESSES.format(front.name))
    elif not accepted.holds:
        programmed = Condition("Programmed", False, "Invalid", accepted.message)
    elif not front.addresses:
        programmed = Condition("Programmed", False, "AddressNotAssigned", f"Service {front.name} has no address yet")
    present = of.get("status") or {}
    before = {each["name"]: each.get("conditions") or () for each in present.get("listeners") or ()}
    listeners = [
        {
            "name": (name := each.given["name"]),
            "supportedKinds": list(each.kinds),
            "attachedRoutes": len(each.attached),
            "conditions": as_status(each.conditions, of, before.get(name, ()), now),
        }
        for each in found
    ]
    status = {
        "addresses": [{"type": kind, "value": value} for kind, value in front.addresses[:MOST_ADDRESSES]],
        "conditions": as_status([accepted, programmed], of, present.get("conditions") or (), now),
        "listeners": listeners,
    }
    return NewStatus(Kind.GATEWAY, of, status)
