"""What a gateway makes of the objects of Kubernetes: listeners, routes, and words in their statuses."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from meshq.adapters.clock import ManualClock, SystemClock
from meshq.core.scaling.deployment import ClusterFault
from meshq.gateway import config
from meshq.gateway.access import AccessGuards
from meshq.gateway.config import Certificate, FromKubernetes, HttpRoute, Listener, Sources
from meshq.gateway.kube.controller import Follower, ReplicaState
from meshq.gateway.kube.objects import Kind, Objects, name_of, selects
from meshq.gateway.kube.translate import Translated, translate
from meshq.gateway.matching import Asked
from meshq.gateway.rules import prepare
from tests.support.http_tools import PATIENCE, within
from tests.support.virtual_time import pass_time, run

NOW = "2026-01-02T03:04:05Z"
SHARED = FromKubernetes.model_validate({"service": "infra/gateway"})
EACH = FromKubernetes.model_validate({"service": "infra/gateway", "servicePerGateway": True})
CLOSED = {3601: "cannot listen on 3601"}
"""The ports that the gateway cannot open, and why."""
BASE = """
DEFINITION:
  - metadata: {name: gatewayclasses.gateway.networking.k8s.io}
    spec: {versions: [{name: v1, schema: {openAPIV3Schema: {properties: {status: {properties: {supportedFeatures: {items: {type: object}}}}}}}}]}
GATEWAY_CLASS:
  - {metadata: {name: meshq, generation: 1}, spec: {controllerName: meshq.io/gateway}}
  - {metadata: {name: other}, spec: {controllerName: example.com/other}}
SERVICE:
  - metadata: {namespace: infra, name: gateway}
    spec: {type: LoadBalancer, selector: {app: gateway}, ports: [{port: 80, targetPort: 8080}, {port: 443, targetPort: 8443}, {port: 81, targetPort: web}, {port: 85}, {port: 90, targetPort: 3601}]}
    status: {loadBalancer: {ingress: [{ip: 203.0.113.7}]}}
  - {metadata: {namespace: shop, name: orders}, spec: {}}
  - {metadata: {namespace: shop, name: outside}, spec: {}}
  - {metadata: {namespace: stock, name: parts}, spec: {}}
NAMESPACE:
  - {metadata: {name: shop, labels: {team: shop}}}
SECRET:
  - {metadata: {namespace: infra, name: good}}
  - {metadata: {namespace: infra, name: bad}}
  - {metadata: {namespace: shop, name: good}}
"""
GATEWAY = """
GATEWAY:
  - metadata: {namespace: infra, name: edge, generation: 3}
    spec:
      gatewayClassName: meshq
      listeners:
        - {name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}
"""


def moment(*texts: str) -> Objects:
    found: dict[Kind, dict[tuple[str, str], Any]] = {}
    for text in texts:
        for kind, objects in yaml.safe_load(text).items():
            found.setdefault(Kind[kind], {}).update({name_of(each): each for each in objects})
    return Objects(found)


def keep(secret: Mapping[str, Any]) -> Certificate | None:
    name = secret["metadata"]["name"]
    return Certificate(cert=f"{name}.crt", key=f"{name}.key") if name == "good" else None  # type: ignore[arg-type]


def made(*texts: str, services: str = "orders parts", settings: FromKubernetes = SHARED) -> Translated:
    return translate(moment(BASE, *texts), settings, frozenset(services.split()), CLOSED, keep, NOW)


def status(found: Translated, kind: str) -> Any:
    (one,) = (each.status for each in found.statuses if each.kind is Kind[kind])
    return one


def said(conditions: list[dict[str, str]]) -> dict[str, tuple[str, str]]:
    """Type -> status and reason."""
    return {each["type"]: (each["status"], each["reason"]) for each in conditions}


def route(spec: str, name: str = "orders") -> str:
    return f"""
HTTP_ROUTE:
  - metadata: {{namespace: shop, name: {name}, generation: 2}}
    spec:
      parentRefs: [{{group: gateway.networking.k8s.io, kind: Gateway, namespace: infra, name: edge}}]
      {spec}
"""


def parent(found: Translated) -> Any:
    (one,) = status(found, "HTTP_ROUTE")["parents"]
    return one


def backends(found: HttpRoute) -> list[str]:
    return [str(each.name) for rule in found.rules for each in rule.backend_refs or ()]


def outcome(found: Translated, target: str, host: str = "shop.example", port: int = 8080, **headers: str) -> str | int:
    """The service that gets a GET request, or the status with which the gateway responds."""
    file = config.GatewayFile().model_copy(update={"listeners": found.listeners, "routes": found.routes})
    table = prepare(Sources(Path("gateway.yaml"), file, found.reserved_hosts), AccessGuards(float)).table
    path, _, query = target.encode().partition(b"?")
    matched = table.find(port, host, Asked(b"GET", path, query, [(k.encode(), v.encode()) for k, v in headers.items()]))
    if matched is None:
        return 404
    if matched.rule.redirect is not None:
        return matched.rule.redirect.status_code
    backend = matched.rule.choose(float)
    return 500 if backend is None else str(backend.address)


def reports(found: Translated) -> str:
    """All events and statuses."""
    return json.dumps([[each.message for each in found.warned], [each.status for each in found.statuses]])


# --- Gateway ---------------------------------------------------------------------------------------------------------------


def test_a_gateway_and_a_route_become_what_the_file_would_say() -> None:
    spec = """
      hostnames: [shop.example]
      rules:
        - matches: [{path: {type: PathPrefix, value: /orders}, method: POST}]
          filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]
          timeouts: {request: 1m30s}
          backendRefs:
            - {group: "", kind: Service, name: orders, port: 80, weight: 9}
            - {group: meshq.io, kind: Service, name: orders@2, weight: 1}
"""
    found = made(GATEWAY, route(spec))
    assert found.listeners == [Listener(name="infra/edge/http", port=8080)]
    (one,) = found.routes
    assert (one.name, one.hostnames, one.listeners) == ("shop/orders", ("shop.example",), ("infra/edge/http",))
    (rule,) = one.rules
    assert (rule.matches[0].path.value, rule.matches[0].method, rule.timeouts.ms) == ("/orders", "POST", 90_000)
    assert [(str(each.name), each.weight) for each in rule.backend_refs or ()] == [("orders", 9), ("orders@2", 1)]

    kind = status(found, "GATEWAY_CLASS")
    assert said(kind["conditions"]) == {"Accepted": ("True", "Accepted")}
    features = [each["name"] for each in kind["supportedFeatures"]]
    assert "HTTPRoute" in features
    assert features == sorted(features), "the Gateway API demands this order"
    told = status(found, "GATEWAY")
    assert told["addresses"] == [{"type": "IPAddress", "value": "203.0.113.7"}]
    assert said(told["conditions"]) == {"Accepted": ("True", "Accepted"), "Programmed": ("True", "Programmed")}
    (listener,) = told["listeners"]
    assert listener["attachedRoutes"] == 1
    assert {each["observedGeneration"] for each in listener["conditions"]} == {3}
    assert said(parent(found)["conditions"]) == {
        "Accepted": ("True", "Accepted"),
        "ResolvedRefs": ("True", "ResolvedRefs"),
    }


def test_a_status_that_says_the_same_is_not_written_again() -> None:
    objects = moment(BASE, GATEWAY, route("rules: [{backendRefs: [{name: orders}]}]"))
    services = frozenset({"orders"})
    first = translate(objects, SHARED, services, CLOSED, keep, NOW)
    assert len(first.statuses) == 3
    for each in first.statuses:
        each.of["status"] = each.status  # type: ignore[index]
    assert translate(objects, SHARED, services, CLOSED, keep, "later").statuses == []
    (changed,) = translate(objects, SHARED, frozenset(), CLOSED, keep, "later").statuses
    times = {each["type"]: each["lastTransitionTime"] for each in changed.status["parents"][0]["conditions"]}
    assert times == {"Accepted": NOW, "ResolvedRefs": "later"}


def test_what_other_programs_wrote_into_a_status_stays_where_it_is() -> None:
    """They would write it again, and so on for ever."""
    objects = moment(BASE, GATEWAY, route("rules: [{backendRefs: [{name: orders}]}]"))
    services = frozenset({"orders"})
    checked = {"type": "example.com/Checked", "status": "True", "reason": "Checked", "lastTransitionTime": NOW}
    elsewhere = {"controllerName": "example.com/other", "parentRef": {"name": "elsewhere"}, "conditions": []}
    for each in translate(objects, SHARED, services, CLOSED, keep, NOW).statuses:
        told = dict(each.status)
        if each.kind is Kind.GATEWAY:
            told["conditions"] = [*told["conditions"], checked]
        elif each.kind is Kind.HTTP_ROUTE:
            told["parents"] = [*told["parents"], elsewhere]
        each.of["status"] = told  # type: ignore[index]
    assert translate(objects, SHARED, services, CLOSED, keep, "later").statuses == []


def test_listeners_with_a_fault_say_so_and_the_others_are_served() -> None:
    listeners = {
        "tcp": ("port: 80, protocol: TCP", "Accepted", "UnsupportedProtocol", "give HTTP or HTTPS"),
        "port": ("port: 82, protocol: HTTP", "Accepted", "PortUnavailable", "needs a port 82"),
        "named": ("port: 81, protocol: HTTP", "Accepted", "PortUnavailable", "a number as its targetPort"),
        "taken": ("port: 90, protocol: HTTP", "Accepted", "PortUnavailable", "cannot listen on 3601"),
        "none": ("port: 443, hostname: a, protocol: HTTPS, tls: {certificateRefs: [{name: absent}]}", "ResolvedRefs", "InvalidCertificateRef", "no Secret absent"),
        "bad": ("port: 443, hostname: b, protocol: HTTPS, tls: {certificateRefs: [{name: bad}]}", "ResolvedRefs", "InvalidCertificateRef", "no certificate with its key"),
        "other": ("port: 443, hostname: c, protocol: HTTPS, tls: {certificateRefs: [{name: good, namespace: shop}]}", "ResolvedRefs", "RefNotPermitted", "no ReferenceGrant in shop"),
        "grpc": ("port: 80, hostname: d, protocol: HTTP, allowedRoutes: {kinds: [{kind: GRPCRoute}]}", "ResolvedRefs", "InvalidRouteKinds", "GRPCRoute cannot"),
        "plain": ("port: 85, protocol: HTTP", "Conflicted", "ProtocolConflict", "HTTP and HTTPS on port 85"),
        "secure": ("port: 85, hostname: e, protocol: HTTPS, tls: {certificateRefs: [{name: good}]}", "Conflicted", "ProtocolConflict", "HTTP and HTTPS on port 85"),
        "well": ("port: 443, hostname: f, protocol: HTTPS, tls: {certificateRefs: [{name: good}]}", "", "", ""),
    }  # fmt: skip
    rows = "".join(f"        - {{name: {name}, {given[0]}}}\n" for name, given in listeners.items())
    found = made(GATEWAY.partition("        - ")[0] + rows)
    # The gateway tries again to open a port that is taken.
    assert [each.name for each in found.listeners] == ["infra/edge/taken", "infra/edge/grpc", "infra/edge/well"]
    told = status(found, "GATEWAY")
    assert said(told["conditions"])["Accepted"] == ("True", "ListenersNotValid")
    for name, each in zip(listeners, told["listeners"], strict=True):
        _, condition, reason, words = listeners[name]
        for one in each["conditions"]:
            if one["type"] == condition:
                assert (one["reason"], words in one["message"]) == (reason, True), one
        if not condition:
            assert said(each["conditions"])["Programmed"] == ("True", "Programmed")


def test_a_listener_that_wants_certificates_of_clients_lets_nobody_in() -> None:
    wants = "{validation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: ca}]}}"
    secure = "{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: good}]}}"
    text = (
        GATEWAY.partition("      listeners")[0]
        + f"      listeners: [{secure}]\n      tls: {{frontend: {{default: {wants}}}}}\n"
    )
    assert made(text).listeners == []
    assert made(
        text.replace("default: ", "default: {}, perPort: [{port: 80, tls: ").replace("}}}\n", "}}]}}\n")
    ).listeners


def test_the_addresses_are_those_of_the_service_before_the_gateway() -> None:
    cases = {
        "addresses: [{value: 203.0.113.7}]": "Programmed",
        "addresses: [{value: 192.0.2.1}]": "AddressNotUsable",
        "addresses: [{type: IPAddress}]": "Programmed",
    }
    for given, reason in cases.items():
        told = status(made(f"{GATEWAY}      {given}\n"), "GATEWAY")
        assert said(told["conditions"])["Programmed"][1] == reason
    pending = BASE.replace("status: {loadBalancer: {ingress: [{ip: 203.0.113.7}]}}", "")
    assert said(status(made(pending, GATEWAY), "GATEWAY")["conditions"])["Programmed"][1] == "AddressNotAssigned"


def test_a_gateway_with_parameters_is_refused() -> None:
    found = made(f"{GATEWAY}      infrastructure: {{parametersRef: {{group: '', kind: ConfigMap, name: large}}}}\n")
    assert found.listeners == []
    assert said(status(found, "GATEWAY")["conditions"])["Accepted"] == ("False", "InvalidParameters")


def test_the_older_of_two_gateways_keeps_its_port_and_hostname() -> None:
    first = GATEWAY.replace("name: edge", "name: edge, creationTimestamp: '2026-01-02T00:00:00Z'")
    second = GATEWAY.replace("name: edge", "name: a-new-one, creationTimestamp: '2026-01-03T00:00:00Z'")
    found = made(first, second)
    assert [each.name for each in found.listeners] == ["infra/edge/http"]
    (new,) = (each.status for each in found.statuses if each.of["metadata"]["name"] == "a-new-one")
    (conflict,) = (each for each in new["listeners"][0]["conditions"] if each["type"] == "Conflicted")
    assert (conflict["reason"], "infra/edge/http" in conflict["message"]) == ("HostnameConflict", True)


# --- a Service for each Gateway --------------------------------------------------------------------------------------------

INNER = GATEWAY.replace("name: edge", "name: inner")


def kept(*services: Mapping[str, Any]) -> str:
    """As the API has them once they have an address."""
    addresses = ({"loadBalancer": {"ingress": [{"ip": f"203.0.113.{100 + n}"}]}} for n in range(len(services)))
    return json.dumps(
        {"SERVICE": [{**each, "status": status} for each, status in zip(services, addresses, strict=True)]}
    )


def leads(service: Mapping[str, Any]) -> dict[int, int]:
    return {each["port"]: each["targetPort"] for each in service["spec"]["ports"]}


def test_each_gateway_may_have_an_address_of_its_own() -> None:
    first = made(GATEWAY, INNER, settings=EACH)
    edge, inner = first.services
    assert [name_of(each)[0] for each in (edge, inner)] == ["infra", "infra"]
    assert edge["metadata"]["labels"]["gateway.networking.k8s.io/gateway-name"] == "edge"
    assert (edge["spec"]["type"], edge["spec"]["selector"]) == ("LoadBalancer", {"app": "gateway"})
    assert (leads(edge), leads(inner)) == ({80: 10000}, {80: 10001})
    assert {each.name: each.port for each in first.listeners} == {"infra/edge/http": 10000, "infra/inner/http": 10001}

    later = made(GATEWAY, INNER, kept(edge, inner), settings=EACH)
    assert (later.listeners, later.services, later.needless) == (first.listeners, [], [])
    told = {name_of(each.of)[1]: each.status for each in later.statuses if each.kind is Kind.GATEWAY}
    assert [told[name]["addresses"][0]["value"] for name in ("edge", "inner")] == ["203.0.113.100", "203.0.113.101"]
    assert said(told["inner"]["conditions"]) == {
        "Accepted": ("True", "Accepted"),
        "Programmed": ("True", "Programmed"),
    }


def test_the_ports_of_a_gateway_stay_when_others_come_and_go() -> None:
    (inner,) = made(INNER, settings=EACH).services
    secure = "        - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: good}]}}\n"
    edge, changed = made(GATEWAY, INNER + secure, kept(inner), settings=EACH).services
    assert (leads(edge), leads(changed)) == ({80: 10001}, {80: 10000, 443: 10002})
    # Two replicas may each have thought that it writes.
    (twin,) = made(GATEWAY, settings=EACH).services
    (mended,) = made(GATEWAY, INNER, kept(twin, inner), settings=EACH).services
    assert (name_of(mended), leads(mended)) == (name_of(inner), {80: 10001})


@pytest.mark.parametrize("named", ["infra/gateway", "infra/new"])
def test_a_gateway_keeps_its_address_when_the_operator_s_service_is_gone_or_has_another_name(named: str) -> None:
    first = made(GATEWAY, settings=EACH)
    renamed = moment(BASE.replace("name: gateway}", "name: new}"), GATEWAY, kept(*first.services))
    later = translate(renamed, EACH.model_copy(update={"service": named}), frozenset(), CLOSED, keep, NOW)
    assert (later.listeners, later.services, later.needless) == (first.listeners, [], [])


def test_a_service_goes_with_its_gateway() -> None:
    (service,) = made(GATEWAY, settings=EACH).services
    there = kept(service)
    assert made("GATEWAY: []", there, settings=EACH).needless == [name_of(service)]
    assert made(GATEWAY.replace("Name: meshq", "Name: other"), there, settings=EACH).needless == [name_of(service)]
    # An address that is given back may never come again.
    assert made(there, settings=EACH).needless == [], "the API does not know Gateways at the moment"
    assert made(GATEWAY.replace("Name: meshq", "Name: new"), there, settings=EACH).needless == []


def test_the_infrastructure_of_a_gateway_is_for_its_service() -> None:
    given = "      infrastructure: {labels: {team: shop}, annotations: {example.com/internal: 'true'}}\n"
    (service,) = made(GATEWAY + given, settings=EACH).services
    assert service["metadata"]["labels"]["team"] == "shop"
    assert service["metadata"]["annotations"]["example.com/internal"] == "true"


# --- HTTPRoute -------------------------------------------------------------------------------------------------------------


def test_a_backend_outside_the_mesh_is_refused_in_words() -> None:
    cases = {
        "{name: outside}": ("BackendNotFound", "outside the mesh", "outside"),
        "{name: absent}": ("BackendNotFound", "there is no Service absent in shop", "None"),
        "{kind: Bucket, group: example.com, name: orders}": ("InvalidKind", "example.com/Bucket", "None"),
        "{name: parts, namespace: stock}": ("RefNotPermitted", "no ReferenceGrant in stock", "None"),
    }
    for ref, (reason, words, backend) in cases.items():
        found = made(GATEWAY, route(f"rules: [{{backendRefs: [{ref}, {{name: orders}}]}}]"))
        told = {each["type"]: each for each in parent(found)["conditions"]}
        assert told["Accepted"]["status"] == "True"
        assert (told["ResolvedRefs"]["status"], told["ResolvedRefs"]["reason"]) == ("False", reason)
        assert words in told["ResolvedRefs"]["message"]
        assert backends(found.routes[0]) == [backend, "orders"]


def test_a_grant_lets_routes_name_a_service_of_another_namespace() -> None:
    grant = """
REFERENCE_GRANT:
  - metadata: {namespace: stock, name: shop}
    spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}], to: [{group: "", kind: Service, name: NAME}]}
"""
    given = route("rules: [{backendRefs: [{name: parts, namespace: stock}]}]")
    empty = "REFERENCE_GRANT: [{metadata: {namespace: stock, name: empty}}]"
    assert backends(made(GATEWAY, given, empty, grant.replace("NAME", "parts")).routes[0]) == ["parts"]
    assert backends(made(GATEWAY, given, grant.replace("NAME", "orders")).routes[0]) == ["None"]


def test_a_route_says_why_no_listener_takes_it() -> None:
    rules = "rules: [{backendRefs: [{name: orders}]}]"
    only = GATEWAY.replace("protocol: HTTP", "protocol: HTTP, hostname: '*.shop.example'")
    cases = [
        (GATEWAY.replace("from: All", "from: Same"), rules, "NotAllowedByListeners"),
        (GATEWAY.replace("from: All", "from: Selector, selector: {matchLabels: {team: x}}"), rules, "NotAllowedByListeners"),
        (GATEWAY.replace("from: All", "from: Selector, selector: {matchLabels: {team: shop}}"), rules, "Accepted"),
        (GATEWAY.replace("from: All", "from: Selector, selector: {}"), rules, "Accepted"),
        (GATEWAY.replace("from: All", "from: Selector"), rules, "NotAllowedByListeners"),
        (only, f"hostnames: [shop.example]\n      {rules}", "NoMatchingListenerHostname"),
        (only, f"hostnames: [a.shop.example]\n      {rules}", "Accepted"),
        (GATEWAY, "rules: [{matches: [{path: {type: RegularExpression, value: /}}]}]", "UnsupportedValue"),
    ]  # fmt: skip
    for gateway, spec, reason in cases:
        found = made(gateway, route(spec))
        assert said(parent(found)["conditions"])["Accepted"][1] == reason, (gateway, spec)
        assert status(found, "GATEWAY")["listeners"][0]["attachedRoutes"] == (reason == "Accepted")
        assert len(found.routes) == (reason in ("Accepted", "UnsupportedValue"))
    nowhere = made(GATEWAY, route(rules).replace("name: edge", "name: edge, sectionName: https"))
    assert said(parent(nowhere)["conditions"])["Accepted"][1] == "NoMatchingParent"


def test_a_rule_with_a_fault_is_dropped_and_the_others_stay() -> None:
    good = "{matches: [{path: {value: /a}}], backendRefs: [{name: orders}]}"
    bad = "{matches: [{path: {type: RegularExpression, value: /b}}], backendRefs: [{name: orders}]}"
    found = made(GATEWAY, route(f"rules: [{good}, {bad}]"))
    assert (outcome(found, "/a"), outcome(found, "/b")) == ("orders", 500)
    (partly,) = (each for each in parent(found)["conditions"] if each["type"] == "PartiallyInvalid")
    assert partly["message"].startswith(
        "Dropped Rule rules[1].matches[0].path.type: RegularExpression is not supported"
    )


def test_a_filter_that_is_not_supported_closes_its_rule() -> None:
    """Otherwise the general rule would let the requests for /admin pass by the filter."""
    general = "{backendRefs: [{name: orders}]}"
    unknown = "{type: ExtensionRef, extensionRef: {group: a, kind: B, name: c}}"
    checked = f"{{matches: [{{path: {{value: /admin}}}}], filters: [{unknown}], backendRefs: [{{name: orders}}]}}"
    found = made(GATEWAY, route(f"rules: [{general}, {checked}]"))
    assert (outcome(found, "/admin/users"), outcome(found, "/administrator")) == (500, "orders")
    (partly,) = (each for each in parent(found)["conditions"] if each["type"] == "PartiallyInvalid")
    assert partly["message"].startswith("Dropped Rule rules[1].filters[0].extensionRef: no such key")

    alone = made(GATEWAY, route(f"rules: [{checked}]"))
    assert said(parent(alone)["conditions"])["Accepted"] == ("False", "UnsupportedValue")
    assert status(alone, "GATEWAY")["listeners"][0]["attachedRoutes"] == 0
    assert [rule.backend_refs for rule in alone.routes[0].rules] == [()]


def test_a_rule_with_a_fault_may_have_any_characters() -> None:
    """YAML forbids some of those that JSON may have."""
    found = made(GATEWAY, route('rules: [{matches: [{path: {type: RegularExpression, value: "/\\x7f"}}]}]'))
    accepted = next(each for each in parent(found)["conditions"] if each["type"] == "Accepted")
    assert "rules[0].matches[0].path.type: RegularExpression is not supported" in accepted["message"]


def test_only_objects_that_others_name_matter_when_they_change() -> None:
    """A cluster has thousands of Services, Secrets and Namespaces."""
    objects = moment(BASE, GATEWAY, route("rules: [{backendRefs: [{name: orders}, {name: absent}]}]"))
    translate(objects, SHARED, frozenset(), CLOSED, keep, NOW)
    named = {Kind.SERVICE: ["infra/gateway", "shop/orders", "shop/absent"], Kind.NAMESPACE: ["/shop"]}
    others = {Kind.SERVICE: ["stock/parts", "infra/orders"], Kind.NAMESPACE: ["/stock"], Kind.SECRET: ["infra/good"]}
    for expected, cases in ((True, named), (False, others), (True, {Kind.HTTP_ROUTE: ["shop/new"]})):
        for kind, names in cases.items():
            for name in names:
                namespace, _, own = name.partition("/")
                assert objects.depend_on(kind, (namespace, own)) is expected, (kind, name)


def test_an_object_that_cannot_be_read_is_left_out_alone() -> None:
    broken = "HTTP_ROUTE: [{metadata: {namespace: shop, name: broken}, spec: {parentRefs: [{}]}}]"
    found = made(GATEWAY, broken, route("rules: [{backendRefs: [{name: orders}]}]"))
    assert [each.name for each in found.routes] == ["shop/orders"]


def test_what_other_controllers_say_of_a_route_stays() -> None:
    other = {"controllerName": "example.com/other", "parentRef": {"name": "edge"}, "conditions": []}
    old = {"controllerName": "meshq.io/gateway", "parentRef": {"name": "gone"}, "conditions": []}
    text = route("rules: []") + f"    status: {{parents: [{other}, {old}]}}\n"
    assert [each["parentRef"]["name"] for each in status(made(text), "HTTP_ROUTE")["parents"]] == ["edge"]


# --- Ingress ---------------------------------------------------------------------------------------------------------------

INGRESS = """
INGRESS:
  - metadata: {namespace: shop, name: web, uid: 1}
    spec:
      ingressClassName: meshq
      defaultBackend: {service: {name: outside, port: {number: 80}}}
      tls: [{hosts: ["*.example"], secretName: good}, {hosts: [b.test], secretName: absent}]
      rules:
        - host: shop.example
          http: {paths: [{path: /orders, pathType: Exact, backend: {service: {name: orders, port: {number: 80}}}}]}
        - host: b.test
          http: {paths: [{path: /v2, pathType: Prefix, backend: {resource: {apiGroup: meshq.io, kind: Service, name: orders@2}}}]}
  - metadata: {namespace: shop, name: not-ours}
    spec: {ingressClassName: nginx, defaultBackend: {service: {name: orders}}}
"""


def test_an_ingress_becomes_listeners_and_routes_of_its_hosts() -> None:
    found = made(INGRESS)
    ports = {(each.port, each.hostname, each.tls is not None) for each in found.listeners}
    assert ports == {
        (8080, "", False),
        (8080, "shop.example", False),
        (8443, "shop.example", True),
        (8080, "b.test", False),
    }
    requests = [("/orders", "shop.example"), ("/orders/7", "shop.example"), ("/v2/a", "b.test"), ("/v2", "other.test")]
    assert [outcome(found, *each) for each in requests] == ["orders", "outside", "orders@2", "outside"]
    assert status(found, "INGRESS") == {"loadBalancer": {"ingress": [{"ip": "203.0.113.7"}]}}
    assert [each.message.partition(":")[0] for each in found.warned] == [
        "outside is outside the mesh, which never had an instance of it",
        "there is no Secret absent of the type kubernetes.io/tls in shop",
    ]


def test_an_ingress_without_an_address_needs_no_status() -> None:
    """It would be written again after each change of any object."""
    pending = BASE.replace("status: {loadBalancer: {ingress: [{ip: 203.0.113.7}]}}", "")
    assert [each for each in made(pending, INGRESS).statuses if each.kind is Kind.INGRESS] == []


def test_a_gateway_keeps_its_hosts_from_ingresses() -> None:
    found = made(GATEWAY, INGRESS)
    assert "port 80: infra/edge/http has this port and hostname: give another hostname" in [
        each.message for each in found.warned
    ]
    assert [outcome(found, "/v2", host) for host in ("b.test", "other.test")] == ["orders@2", 404]


def test_a_new_gateway_takes_no_port_from_an_old_ingress() -> None:
    ingress = INGRESS.replace("name: web,", "name: web, creationTimestamp: '2026-01-02T00:00:00Z',")
    gateway = GATEWAY.replace("name: edge,", "name: edge, creationTimestamp: '2026-01-03T00:00:00Z',")
    found = made(gateway.replace("protocol: HTTP", "protocol: HTTPS"), ingress)
    assert {each.hostnames for each in found.routes} == {(), ("shop.example",), ("b.test",)}
    assert said(status(found, "GATEWAY")["listeners"][0]["conditions"])["Conflicted"] == ("True", "ProtocolConflict")


def test_selectors() -> None:
    labels = {"team": "shop"}
    for expression, fits in (
        ("{key: team, operator: In, values: [shop]}", True),
        ("{key: team, operator: NotIn, values: [shop]}", False),
        ("{key: team, operator: Exists}", True),
        ("{key: team, operator: DoesNotExist}", False),
    ):
        assert selects({"matchExpressions": [yaml.safe_load(expression)]}, labels) is fits


# --- unsupported configuration ---------------------------------------------------------------------------------------

NGINX = "nginx.ingress.kubernetes.io/"
LOGIN = {NGINX + "auth-url": "http://login.auth/check"}
TLS = [{"secretName": "good"}]
TO_ORDERS = "backendRefs: [{name: orders}]"


def ingress(
    name: str,
    path: str = "/",
    annotations: Mapping[str, str] | None = None,
    *,
    kind: str = "Prefix",
    host: str = "shop.example",
    **spec: Any,
) -> str:
    paths = [{"path": path, "pathType": kind, "backend": {"service": {"name": "orders"}}}]
    spec = {"ingressClassName": "meshq", "rules": [{"host": host, "http": {"paths": paths}}], **spec}
    metadata = {"namespace": "shop", "name": name, "annotations": annotations}
    return json.dumps({"INGRESS": [{"metadata": metadata, "spec": spec}]})


@pytest.mark.parametrize(
    "annotation",
    [
        NGINX + "whitelist-source-range=192.0.2.0/24",
        NGINX + "rewrite-target=/public",
        "traefik.ingress.kubernetes.io/router.entrypoints=internal",
        "alb.ingress.kubernetes.io/scheme=internal",
        "konghq.com/plugins=login",
        "route.openshift.io/termination=passthrough",
        "unknown.example/guard=on",
        "unknown.example/sourceIPs=office",
        "unknown.example/from=10.0.0.0/8",
        "custom/auth-url=http://login",
        "auth-type=basic",
    ],
)
def test_ingress_with_unknown_annotation_rejects_its_paths_and_reports_it(annotation: str) -> None:
    key, value = annotation.split("=")
    found = made(ingress("site"), ingress("staff", "/admin", {key: value}), ingress("login", "/admin/login"))
    assert [outcome(found, path) for path in ("/", "/admin/users", "/admin/login")] == ["orders", 500, "orders"]
    assert [(name_of(each.of)[1], key in each.message) for each in found.warned] == [("staff", True)]


def test_harmless_annotations_are_served_and_reported_unless_their_tool_is_known() -> None:
    known = ("meta.helm.sh/release-name", "checksum/secret", "corp.example/auth")
    unknown = ("internal.example.ca/build-id", "example.com/author", "note", "security.example.com/owner")
    tuning = {NGINX + "proxy-read-timeout": "60", NGINX + "whitelist-source-range": "0.0.0.0/0,::/0"}
    settings = SHARED.model_copy(update={"ignored_annotations": ("corp.example/*",)})
    found = made(ingress("site", "/", dict.fromkeys(known + unknown, "x") | tuning), settings=settings)
    assert outcome(found, "/") == "orders"
    assert {each.message.split()[1] for each in found.warned} == {*unknown, *tuning}


def test_https_only_annotation_never_serves_plain_http() -> None:
    annotations = {NGINX + "force-ssl-redirect": "true"}
    found = made(ingress("site", "/", annotations, tls=TLS))
    assert (outcome(found, "/"), outcome(found, "/", port=8443), found.warned) == (308, "orders", [])
    without_tls = made(ingress("site", "/", annotations))
    assert (outcome(without_tls, "/"), "force-ssl-redirect" in reports(without_tls)) == (500, True)


def test_client_certificate_annotation_rejects_every_ingress_of_the_host() -> None:
    partners = ingress("partners", "/partners", {NGINX + "auth-tls-verify-client": "on"})
    found = made(partners, ingress("api", "/api"), ingress("other", host="b.test"))
    assert (outcome(found, "/api"), outcome(found, "/", "b.test")) == (500, "orders")
    assert {name_of(each.of)[1] for each in found.warned} == {"api", "partners"}


@pytest.mark.parametrize("host", ["shop.example", "*.example", ""])
def test_rejected_ingress_path_is_not_served_by_the_https_listener_of_another_ingress(host: str) -> None:
    found = made(ingress("site", host=host, tls=TLS), ingress("staff", "/admin", LOGIN))
    assert (outcome(found, "/", port=8443), outcome(found, "/admin", port=8443)) == ("orders", 500)


def test_default_backend_does_not_take_the_requests_of_another_ingress() -> None:
    older = ingress("a", "/public", defaultBackend={"service": {"name": "orders"}})
    assert outcome(made(older, ingress("b", "/", LOGIN)), "/admin") == 500


@pytest.mark.parametrize(
    ("path", "kind", "annotations", "target"),
    [
        ("/api/v[0-9]+/admin(/|$)(.*)", "ImplementationSpecific", {}, "/api/v1/admin"),
        ("/api/*/admin", "ImplementationSpecific", {}, "/api/v1/admin"),
        ("/api/v1/admin/*", "Prefix", {}, "/api/v1/admin/users"),
        ("/api/(v1|v2)/admin", "Prefix", {NGINX + "use-regex": "true"}, "/api/v1/admin"),
        ("/api/v1/admin", "ImplementationSpecific", LOGIN, "/api/v1/admin.php"),
    ],
)
def test_ingress_path_pattern_is_rejected_and_reported(path: str, kind: str, annotations: Any, target: str) -> None:
    found = made(ingress("api", "/api/v1"), ingress("staff", path, annotations, kind=kind))
    assert (outcome(found, target), outcome(found, "/api/v1/items")) == (500, "orders")
    assert {name_of(each.of)[1] for each in found.warned} == {"staff"}


@pytest.mark.parametrize("entry", [{"secretName": "absent"}, {"hosts": ["shop.example"]}])
def test_ingress_host_without_certificate_is_not_served_by_a_wildcard(entry: Any) -> None:
    found = made(ingress("all", host="*.example", tls=TLS), ingress("site", tls=[entry]))
    assert (outcome(found, "/"), outcome(found, "/", port=8443), len(found.warned)) == ("orders", 404, 1)


def test_ingress_tls_host_without_rule_is_reported() -> None:
    assert "tls host b.test" in reports(made(ingress("site", tls=[{"hosts": ["b.test"], "secretName": "good"}])))


def test_ingress_class_is_selected_by_controller_or_annotation_and_its_parameters_reject() -> None:
    legacy = made(ingress("site", "/", {"kubernetes.io/ingress.class": "meshq"}, ingressClassName=None))
    assert (outcome(legacy, "/"), legacy.warned) == ("orders", [])
    inner = "INGRESS_CLASS: [{metadata: {name: inner}, spec: {controller: meshq.io/gateway, parameters: {name: a}}}]"
    found = made(inner, ingress("site", ingressClassName="inner"))
    assert (outcome(found, "/"), "IngressClass inner" in reports(found)) == (500, True)


@pytest.mark.parametrize(("key", "expected"), [("konghq.com/plugins", 500), ("unknown.example/x", "orders")])
def test_only_ingress_controller_annotations_on_a_service_reject(key: str, expected: object) -> None:
    service = f"SERVICE: [{{metadata: {{namespace: shop, name: orders, annotations: {{{key}: a}}}}, spec: {{}}}}]"
    for found in (made(service, ingress("site")), made(service, GATEWAY, route(f"rules: [{{{TO_ORDERS}}}]"))):
        assert (outcome(found, "/"), key in reports(found)) == (expected, expected == 500)


@pytest.mark.parametrize(
    ("match", "target", "others"),
    [
        ("path: {type: RegularExpression, value: '/api/v[0-9]+/admin/.*'}", "/api/v1/ADMIN/users", "orders"),
        ("path: {type: RegularExpression, value: '/api/(?!public).*'}", "/api/v1/admin", 500),
        ("path: {type: RegularExpression, value: '/api/v1/a%20b'}", "/api/v1/a b", 500),
        ("path: {type: Glob, value: '/**/admin'}", "/api/v1/admin", 500),
        ("path: {value: /api}, queryParams: [{type: RegularExpression, name: q, value: a}]", "/api?q=a", "orders"),
        ("path: {value: /api/v1}, headers: [{type: RegularExpression, name: Role, value: a+}]", "/api/v1", "orders"),
        ("path: {value: /api/v1/admin}, cookies: [{name: a}]", "/api/v1/admin", "orders"),
        ("path: {value: /api/v1/admin}, headers: [{name: Role}]", "/api/v1/admin", "orders"),
    ],
)  # fmt: skip
def test_unsupported_match_rejects_its_requests_despite_a_longer_prefix(
    match: str, target: str, others: object
) -> None:
    rules = f"[{{matches: [{{path: {{value: /api/v1}}}}], {TO_ORDERS}}}, {{matches: [{{{match}}}], {TO_ORDERS}}}]"
    found = made(GATEWAY, route(f"rules: {rules}"))
    assert (outcome(found, target, role="a"), outcome(found, "/api/v1/items?q=b", role="b")) == (500, others)
    assert said(parent(found)["conditions"])["PartiallyInvalid"] == ("True", "UnsupportedValue")


def test_rejecting_pattern_does_not_backtrack() -> None:
    found = made(GATEWAY, route("rules: [{matches: [{path: {type: RegularExpression, value: '/(a+)+$'}}]}]"))
    assert outcome(found, f"/{'a' * 5000}!") == 404


@pytest.mark.parametrize(
    ("rule", "spec", "annotations", "name"),
    [
        (f"{TO_ORDERS}, auth: {{}}", "", "", "rules[0].auth"),
        ("backendRefs: [{name: orders, auth: {}}]", "", "", "backendRefs[0].auth"),
        ("backendRefs: [{}]", "", "", "rules[0] cannot be read"),
        (TO_ORDERS, "auth: {}", "", "spec.auth"),
        (TO_ORDERS, "", "konghq.com/plugins: login", "konghq.com/plugins"),
    ],
)
def test_unknown_route_setting_does_not_fall_through_to_another_route(
    rule: str, spec: str, annotations: str, name: str
) -> None:
    staff = route(f"rules: [{{matches: [{{path: {{value: /admin}}}}], {rule}}}]\n      {spec}", "staff")
    staff = staff.replace("generation: 2", f"annotations: {{{annotations}}}")
    found = made(GATEWAY, route(f"rules: [{{{TO_ORDERS}}}]"), staff)
    assert (outcome(found, "/"), outcome(found, "/admin"), name in reports(found)) == ("orders", 500, True)


@pytest.mark.parametrize(
    ("listener", "name"),
    [
        ("protocol: HTTPS, tls: {certificateRefs: [{name: absent}]}", "no Secret absent"),
        ("protocol: HTTPS, tls: {certificateRefs: [{name: good}], options: {a.example/mtls: x}}", "a.example/mtls"),
        ("protocol: HTTPS, tls: {certificateRefs: [{name: good}], frontendValidation: {}}", "frontendValidation"),
        ("protocol: TLS, tls: {mode: Passthrough}", "TLS is not supported"),
    ],
)
def test_invalid_listener_keeps_its_host_from_other_listeners(listener: str, name: str) -> None:
    gateway = f"{GATEWAY}        - {{name: staff, port: 443, hostname: shop.example, {listener}}}\n"
    found = made(gateway, ingress("all", host="*.example", tls=TLS), ingress("newer", tls=TLS))
    assert [outcome(found, "/", host, 8443) for host in ("shop.example", "a.example")] == [404, "orders"]
    assert name in reports(found)


@pytest.mark.parametrize(
    ("old", "new", "expected", "name"),
    [
        ("generation: 3", "annotations: {konghq.com/plugins: a}", 404, "konghq.com/plugins"),
        ("meshq.io/gateway}", "meshq.io/gateway, parametersRef: {name: a}}", 404, "parametersRef"),
        ("  listeners:", "  auth: {}\n      listeners:", 404, "spec.auth"),
        ("  listeners:", "  addresses: [{value: 10.0.0.1}]\n      listeners:", 404, "addresses of Service"),
        ("  listeners:", "  infrastructure: {annotations: {a.io/internal: x}}\n      listeners:", 404, "a.io/internal"),
        ("  listeners:", "  allowedListeners: {namespaces: {from: All}}\n      listeners:", "orders", "allowedL"),
    ],
)  # fmt: skip
def test_unsupported_gateway_setting_is_reported(old: str, new: str, expected: object, name: str) -> None:
    found = made(BASE.replace(old, new), GATEWAY.replace(old, new), route(f"rules: [{{{TO_ORDERS}}}]"))
    assert (outcome(found, "/"), name in reports(found)) == (expected, True)


# --- the statuses ----------------------------------------------------------------------------------------------------------


class Quiet:
    """A meshq.gateway.kube.controller.KubernetesApi that is empty, never changes, and takes everything."""

    async def objects(self, path: str) -> tuple[list[Any], str]:
        return [], "1"

    async def changes(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        await asyncio.Event().wait()
        yield "", {}

    async def apply(self, path: str, wanted: Any) -> None: ...

    async def delete(self, path: str) -> None: ...

    async def set_status(self, path: str, version: str, status: Any) -> None: ...

    async def warn(self, ingress: Any, message: str) -> None: ...


class Refusing(Quiet):
    """It has two classes, and refuses the status of the first."""

    def __init__(self) -> None:
        self.refused = 0
        self.told = False

    async def objects(self, path: str) -> tuple[list[Any], str]:
        spec = {"controllerName": "meshq.io/gateway"}
        classes = [{"metadata": {"name": name, "resourceVersion": "1"}, "spec": spec} for name in ("first", "second")]
        return classes if path == Kind.GATEWAY_CLASS.value else [], "1"

    async def set_status(self, path: str, version: str, status: Any) -> None:
        if path.endswith("/first"):
            self.refused += 1
            raise ClusterFault("the Kubernetes API refuses")
        self.told = True


class Secured(Quiet):
    """It has one Ingress with a certificate."""

    async def objects(self, path: str) -> tuple[list[Any], str]:
        metadata = {"namespace": "infra", "name": "gateway", "uid": "1", "resourceVersion": "1"}
        found = {
            Kind.SERVICE: {"type": "LoadBalancer", "ports": [{"port": 443, "targetPort": 8443}]},
            Kind.SECRET: {},
            Kind.INGRESS: {
                "ingressClassName": "meshq",
                "tls": [{"hosts": ["shop.example"], "secretName": "gateway"}],
                "rules": [{"host": "shop.example"}],
            },
        }
        return [{"metadata": metadata, "spec": spec} for kind, spec in found.items() if kind.value == path], "1"


def test_a_refused_status_keeps_nobody_busy_nor_others_from_theirs(caplog: pytest.LogCaptureFixture) -> None:
    async def use(sources: Sources) -> None:
        """Takes every configuration."""

    async def scene() -> None:
        cluster = Refusing()
        file = Sources(Path("gateway.yaml"), config.parse("kubernetes: {service: infra/gateway}"))
        follower = Follower(cluster, clock, file, use, lambda cert, key: True)
        await follower.read()
        follower.start(
            lambda: ReplicaState(frozenset({str(clock.monotonic())}), {}, writes=True)
        )  # there is always news
        await pass_time(600)
        await follower.close()
        assert cluster.told
        assert 10 < cluster.refused < 20
        assert len(caplog.messages) == 1

    clock = ManualClock()
    run(clock, scene())


def test_events_are_recreated_after_kubernetes_has_deleted_them() -> None:
    messages: list[str] = []

    class RecordingApi(Secured):
        async def warn(self, ingress: Any, message: str) -> None:
            messages.append(message)

    async def use(sources: Sources) -> None:
        """Accepts every configuration."""

    async def scenario() -> None:
        file = Sources(Path("gateway.yaml"), config.parse("kubernetes: {service: infra/gateway}"))
        follower = Follower(RecordingApi(), clock, file, use, lambda cert, key: True)
        await follower.read()
        follower.start(lambda: ReplicaState(frozenset(), {}, writes=True))
        await pass_time(700)
        await follower.close()

    clock = ManualClock()
    run(clock, scenario())
    assert len(messages) == 2 * len(set(messages)) > 0


def test_follower_applies_the_reserved_host_of_an_invalid_listener() -> None:
    objects = yaml.safe_load(f"{BASE}{GATEWAY}        - {{name: staff, port: 443, hostname: a.test, protocol: TLS}}")
    applied: list[Sources] = []

    class StaticApi(Quiet):
        async def objects(self, path: str) -> tuple[list[Any], str]:
            return objects.get(Kind(path).name, []), "1"

    async def use(sources: Sources) -> None:
        applied.append(sources)

    file = Sources(Path("gateway.yaml"), config.parse("kubernetes: {service: infra/gateway}"))
    clock = ManualClock()
    run(clock, Follower(StaticApi(), clock, file, use, lambda cert, key: True).read())
    assert (8443, "a.test") in applied[0].reserved_hosts


class Growing(Quiet):
    """It gets a Gateway as soon as somebody watches."""

    def __init__(self) -> None:
        self._found: dict[str, list[Any]] = {}
        for kind, objects in yaml.safe_load(BASE + GATEWAY).items():
            for each in objects:
                each["metadata"]["resourceVersion"] = "1"
            self._found[Kind[kind].value] = objects
        self.told = asyncio.Queue[Any]()
        """The statuses of the Gateway."""

    async def objects(self, path: str) -> tuple[list[Any], str]:
        return [] if path == Kind.GATEWAY.value else self._found.get(path, []), "1"

    async def changes(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        if path == Kind.GATEWAY.value:
            yield "ADDED", self._found[path][0]
        await asyncio.Event().wait()

    async def set_status(self, path: str, version: str, status: Any) -> None:
        if "/gateways/" in path:
            self.told.put_nowait(status)


def test_a_listener_whose_port_cannot_be_opened_is_never_called_programmed() -> None:
    closed: dict[int, str] = {}

    async def use(sources: Sources) -> None:
        closed.update((each.port, f"cannot listen on {each.port}") for each in sources.config.listeners)

    async def scene() -> None:
        cluster = Growing()
        file = Sources(Path("gateway.yaml"), config.parse("kubernetes: {service: infra/gateway}"))
        follower = Follower(cluster, SystemClock(), file, use, lambda cert, key: True)
        await follower.read()
        follower.start(lambda: ReplicaState(frozenset(), dict(closed), writes=True))
        try:
            (listener,) = (await within(cluster.told.get()))["listeners"]
        finally:
            await follower.close()
        conditions = said(listener["conditions"])
        assert (conditions["Accepted"], conditions["Programmed"][0]) == (("False", "PortUnavailable"), "False")

    asyncio.run(scene())


def test_changed_file_is_applied_without_a_change_of_objects(tmp_path: Path) -> None:
    limits = asyncio.Queue[int]()

    def sources(waiting: int) -> Sources:
        text = f"{{kubernetes: {{service: infra/gateway}}, limits: {{waiting: {waiting}}}}}"
        return Sources(tmp_path / "gateway.yaml", config.parse(text))

    async def use(sources: Sources) -> None:
        limits.put_nowait(sources.config.limits.waiting)

    async def scene() -> None:
        follower = Follower(Quiet(), SystemClock(), sources(10), use, lambda cert, key: True)
        await follower.read()
        follower.start(lambda: ReplicaState(frozenset(), {}, writes=False))
        follower.use_file(sources(20))
        try:
            assert [await within(limits.get()) for _ in range(2)] == [10, 20]
        finally:
            await follower.close()

    asyncio.run(scene())


def test_a_gateway_that_ends_waits_for_the_files_that_are_being_written() -> None:
    entered, ending = threading.Event(), threading.Event()
    found: list[bool] = []

    def fits(cert: Path, key: Path) -> bool:
        entered.set()
        ending.wait(PATIENCE)
        found.append(cert.exists())
        return True

    async def use(sources: Sources) -> None:
        """Takes every configuration."""

    async def scene() -> None:
        file = Sources(Path("gateway.yaml"), config.parse("kubernetes: {service: infra/gateway}"))
        reading = asyncio.create_task(Follower(Secured(), SystemClock(), file, use, fits).read())
        await asyncio.to_thread(entered.wait, PATIENCE)
        reading.cancel()
        await asyncio.wait({reading}, timeout=0.1)  # where it does not wait, it is over by then
        ending.set()
        await asyncio.wait({reading})

    asyncio.run(scene())
    assert found == [True]
