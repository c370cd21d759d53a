"""Translates Kubernetes HTTPRoutes into routes of this gateway. Their rules have the same form as in the gateway's
file, except for the backends.

A Kubernetes Service stands for the mesh service of the same name. `group: meshq.io, kind: Service` names a mesh service
directly, with an optional selector (`orders@2`), and needs no Kubernetes Service.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from pydantic import ValidationError

from meshq.core.selectors import parse_address
from meshq.formats.yaml_file import Document
from meshq.gateway.config import HttpRoute, RejectingRule, Rule
from meshq.gateway.kube.annotations import review_annotations
from meshq.gateway.kube.gateways import Section
from meshq.gateway.kube.objects import (
    ACCEPTED,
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
    is_set,
    name_of,
    rejected,
    unknown_fields,
    unresolved,
)
from meshq.gateway.matching import Conditions, Pattern, normal_path

MESH = "meshq.io"
REGEX = "RegularExpression"
NOWHERE = "nowhere"
"""A placeholder for an unresolved backend while the rest of its rule is validated."""
_REFERENCE = ("group", "kind", "namespace", "name", "port")
_PART = re.compile(r"([0-9]+)(h|ms|m|s)")
_MS = {"h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}


Resolved = tuple[str | None, Condition | None]
"""An address, and the condition if the reference is unresolved. A backend without an address answers 500."""


class Backends:
    """`services`: the names that the mesh knows. `ignored_annotations`: the operator's patterns for harmless keys."""

    def __init__(self, objects: Objects, services: frozenset[str], ignored_annotations: Sequence[str]) -> None:
        self._objects = objects
        self._services = services
        self.ignored_annotations = ignored_annotations

    def review(self, ref: Object, namespace: str) -> tuple[list[str], list[str]]:
        """The errors and the warnings about the Kubernetes Service of a resolved reference."""
        service = self._objects.get(Kind.SERVICE, ref.get("namespace") or namespace, ref["name"])
        if ref.get("group") or service is None:
            return [], []
        review = review_annotations(annotations_of(service), self.ignored_annotations, proxy_keys_only=True)
        warnings = review.warnings
        if len(service["spec"].get("ports") or ()) > 1:
            warnings.append("the port is ignored, because requests go to the app port of the sidecar")
        prefix = f"Service {ref['name']}: "
        return [prefix + each for each in review.errors], [prefix + each for each in warnings]

    def resolve(self, ref: Object, namespace: str) -> Resolved:
        """`namespace` is the route's namespace."""
        group, kind, name = ref.get("group") or "", ref.get("kind") or "Service", ref["name"]
        if kind != "Service" or group not in ("", MESH):
            given = f"{group}/{kind}" if group else kind
            return None, unresolved("InvalidKind", f"{given} {name} is no backend for meshq: name a Service")
        if group == "":
            where = ref.get("namespace") or namespace
            referrer = (GATEWAY_API, "HTTPRoute", namespace)
            if not self._objects.may_refer(referrer, "Service", (where, name)):
                message = f"no ReferenceGrant in {where} lets HTTPRoutes of {namespace} name Service {name}"
                return None, unresolved("RefNotPermitted", message)
            if self._objects.get(Kind.SERVICE, where, name) is None:
                return None, unresolved("BackendNotFound", f"there is no Service {name} in {where}")
        try:
            service = parse_address(name).service
        except ValueError as error:
            return None, unresolved("BackendNotFound", f"{name} cannot be a service of the mesh: {error}")
        if service in self._services:
            return name, None
        # Keep the address: the first instance may be starting, and requests then succeed without any object changing.
        message = f"{service} is outside the mesh, which never had an instance of it: give its pods a sidecar"
        return name, unresolved("BackendNotFound", message)


@dataclass(slots=True)
class ReadRules:
    served: list[Rule] = field(default_factory=list)
    """One for each given rule. An invalid rule becomes a RejectingRule."""
    good: int = 0
    """The number of valid rules."""
    bad: list[str] = field(default_factory=list)
    """The faults of the invalid rules."""
    faults: list[Condition] = field(default_factory=list)
    """One condition for each unresolved reference."""
    warnings: list[str] = field(default_factory=list)
    """One message for each setting that is ignored."""


def read_rules(
    given: Sequence[Object], namespace: str, backends: Backends, route_errors: Sequence[str] = ()
) -> ReadRules:
    """`given` are rules of an HTTPRoute. Any `route_errors` make all of them invalid."""
    rules = ReadRules(bad=list(route_errors))

    def resolve(ref: Object) -> str | None:
        address, fault = backends.resolve(ref, namespace)
        if fault is not None:
            rules.faults.append(fault)
        if address is not None:
            service_errors, warnings = backends.review(ref, namespace)
            errors.extend(service_errors)
            rules.warnings += warnings
        return address

    for index, each in enumerate(given):
        rule, errors = None, list[str]()
        try:
            rule = _rule(each, resolve)
        except ValidationError as error:
            found = Document({"rules": list(given)}).faults(error, ("rules", index))
            errors += [f"{fault.place}: {fault.message}" for fault in found]
        except (AttributeError, KeyError, TypeError) as error:  # another Gateway API release may allow other forms
            errors.append(f"rules[{index}] cannot be read: {error!r}")
        rules.bad += errors
        if rule is None or errors or route_errors:
            rules.served.append(rejecting_rule(each.get("matches") or [{}]))
        else:
            rules.served.append(rule)
            rules.good += 1
    return rules


def rejecting_rule(matches: Sequence[Object]) -> RejectingRule:
    """A rule that rejects at least the requests that these HTTPRoute matches select, even if they are invalid."""
    return RejectingRule(conditions=tuple(map(_covering_conditions, matches)))


def _covering_conditions(match: Object) -> Conditions:
    """Leaves out every condition that it cannot interpret, which can only select more requests."""
    patterns: list[Pattern] = []

    def exact_values(key: str, part: Literal["header", "query"]) -> Iterator[tuple[bytes, bytes]]:
        for each in match.get(key) or ():
            if "name" not in each or "value" not in each:
                continue
            name = (each["name"].lower() if part == "header" else each["name"]).encode()
            if each.get("type", "Exact") == "Exact":
                yield name, each["value"].encode()
            else:
                patterns.append(Pattern(part, name, each["value"] if each["type"] == REGEX else ""))

    headers, queries = tuple(exact_values("headers", "header")), tuple(exact_values("queryParams", "query"))
    path = match.get("path") or {}
    kind, value = path.get("type", "PathPrefix"), path.get("value", "/")
    normal = normal_path(value.encode()) if kind in ("Exact", "PathPrefix") and value.startswith("/") else None
    if normal is None:
        # Patterns are matched against normalised paths, in which `%20`, `;` and `//` do not occur.
        is_usable = kind == REGEX and not re.search("[%;]|//", value)
        patterns.append(Pattern("path", b"", value if is_usable else ""))
    exact = kind == "Exact"
    prefix = (normal or b"") if exact else (normal or b"").rstrip(b"/")
    return Conditions(prefix, exact, (match.get("method") or "").encode(), headers, queries, tuple(patterns))


def _rule(given: Object, resolve: Callable[[Object], str | None]) -> Rule:
    """Raises ValidationError."""
    refs = given.get("backendRefs") or ()
    addresses = [resolve(each) for each in refs]
    made = {key: value for key, value in given.items() if is_set(value)}
    made["backendRefs"] = [
        {key: value for key, value in each.items() if key not in _REFERENCE and is_set(value)}
        | {"name": address or NOWHERE}
        for address, each in zip(addresses, refs, strict=True)
    ]
    made["filters"] = list(_filters(given.get("filters") or (), resolve))
    made["timeouts"] = {key: _duration(value) for key, value in (given.get("timeouts") or {}).items()}
    rule = Rule.model_validate(made)
    known = [
        each if address else each.model_copy(update={"name": None})
        for address, each in zip(addresses, rule.backend_refs or (), strict=True)
    ]
    return rule.model_copy(update={"backend_refs": tuple(known)})


def _filters(given: Sequence[Object], resolve: Callable[[Object], str | None]) -> Iterator[Object]:
    """Resolves the mirrors and drops those without a backend."""
    for each in given:
        mirror = each.get("requestMirror")
        if mirror is None:
            yield each
        elif address := resolve(mirror["backendRef"]):
            yield {**each, "requestMirror": {**mirror, "backendRef": {"name": address}}}


def _duration(text: str) -> str:
    """`1h30m` -> `5400000ms`"""
    return f"{sum(int(number) * _MS[unit] for number, unit in _PART.findall(text))}ms"


# --- where they are attached -------------------------------------------------------------------------------------------------


def translate(
    given: Object, gateways: dict[Name, Sequence[Section]], objects: Objects, backends: Backends, now: str
) -> tuple[HttpRoute | None, NewStatus]:
    """Also adds the route to `attached` of each listener that accepts it. `gateways` holds only our own Gateways."""
    namespace, name = name_of(given)
    hostnames = tuple(given["spec"].get("hostnames") or ())
    review = review_annotations(annotations_of(given), backends.ignored_annotations)
    errors = [*review.errors, *unknown_fields(given["spec"], "parentRefs hostnames rules", "spec")]
    rules = read_rules(given["spec"].get("rules") or [{}], namespace, backends, errors)
    rules.warnings += review.warnings
    present = (given.get("status") or {}).get("parents") or ()
    parents = [each for each in present if each["controllerName"] != CONTROLLER]
    attached, listeners = list[Section](), list[str]()
    for ref in given["spec"].get("parentRefs") or ():
        gateway = ref.get("namespace") or namespace, ref["name"]
        if (ref.get("group", GATEWAY_API), ref.get("kind", "Gateway")) != (GATEWAY_API, "Gateway"):
            continue
        if gateway not in gateways:
            continue
        found, accepted = _attach(ref, gateways[gateway], hostnames, namespace, objects)
        if found and not rules.good:
            accepted = rejected("UnsupportedValue", "; ".join(rules.bad))
        if accepted.holds:
            attached += found
        listeners += [each.served.name for each in found if each.served is not None]
        ours = (each for each in present if each["parentRef"] == ref and each["controllerName"] == CONTROLLER)
        before = next((each.get("conditions") or () for each in ours), ())
        conditions = as_status(_conditions(accepted, rules), given, before, now)
        parents.append({"parentRef": ref, "controllerName": CONTROLLER, "conditions": conditions})
    route = None
    if listeners:
        shown = f"{namespace}/{name}"
        route = HttpRoute(name=shown, hostnames=hostnames, listeners=tuple(listeners), rules=tuple(rules.served))
    for section in attached:  # last, because a route that cannot be read must not count
        section.attached.add((namespace, name))
    return route, NewStatus(Kind.HTTP_ROUTE, given, {"parents": _as_before(parents, present)})


def _as_before(parents: Sequence[Object], present: Sequence[Object]) -> Sequence[Object]:
    """Keeps the order of `present`: two controllers that each put their own last would overwrite each other forever."""
    places = [(each["controllerName"], each["parentRef"]) for each in present]

    def place(each: Object) -> int:
        key = each["controllerName"], each["parentRef"]
        return places.index(key) if key in places else len(places)

    return sorted(parents, key=place)


def _conditions(accepted: Condition, rules: ReadRules) -> Iterator[Condition]:
    yield accepted._replace(message="; ".join(filter(None, dict.fromkeys([accepted.message, *rules.warnings]))))
    if rules.faults:
        message = "; ".join(dict.fromkeys(each.message for each in rules.faults))
        yield unresolved(rules.faults[0].reason, message)
    else:
        yield RESOLVED
    if accepted.holds and rules.bad:
        message = f"Dropped Rule {'; '.join(rules.bad)}. Requests that match a dropped rule get 500"
        yield Condition("PartiallyInvalid", True, "UnsupportedValue", message)


def _attach(
    ref: Object, sections: Sequence[Section], hostnames: Sequence[str], namespace: str, objects: Objects
) -> tuple[Sequence[Section], Condition]:
    """The listeners that the route may use, or why there is none."""
    named = [
        each
        for each in sections
        if ref.get("sectionName") in (None, each.given["name"]) and ref.get("port") in (None, each.given["port"])
    ]
    if not named:
        return [], rejected("NoMatchingParent", "the Gateway has no such listener")
    allowed = [each for each in named if each.lets(namespace, objects.labels(namespace))]
    if not allowed:
        message = f"the allowedRoutes of the listener leave out HTTPRoutes of {namespace}"
        return [], rejected("NotAllowedByListeners", message)
    found = [
        each
        for each in allowed
        if not hostnames or any(_overlap(each.given.get("hostname") or "", hostname) for hostname in hostnames)
    ]
    if not found:
        message = "no host fits both the route and the listener"
        return [], rejected("NoMatchingListenerHostname", message)
    return found, ACCEPTED


def _overlap(one: str, other: str) -> bool:
    """Whether some host matches both patterns. "" matches every host."""
    if not one or not other or one == other:
        return True
    return (one.startswith("*") and other.endswith(one[1:])) or (other.startswith("*") and one.endswith(other[1:]))
