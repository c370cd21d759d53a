"""The gateway's file: what is taken and what is refused, and what its filters do to paths, URLs and fields."""

from collections import Counter

import pytest

from meshq.core.http import header
from meshq.gateway import config
from meshq.gateway.config import GatewayFile, HttpRoute, PathModifier, Redirect
from meshq.gateway.forwarded_headers import Peer, introduce, within
from meshq.gateway.matching import RouteTable, normal_path
from meshq.gateway.rules import PreparedRule, location, new_path, taken_off
from meshq.settings import BadSettings
from tests.support import ROOT

HTTP_ROUTE = """
routes:
  - hostnames: ["*.example.com", example.com]
    rules:
      - name: canary
        matches:
          - path: {type: PathPrefix, value: /login}
            headers: [{type: Exact, name: version, value: two}]
            queryParams: [{type: Exact, name: great, value: example}]
            method: GET
          - path: {type: Exact, value: /logout}
        filters:
          - type: RequestHeaderModifier
            requestHeaderModifier: {set: [{name: my-header, value: foo}], add: [], remove: [x-request-id]}
          - type: ResponseHeaderModifier
            responseHeaderModifier: {add: [{name: x, value: "1"}]}
          - type: RequestMirror
            requestMirror: {backendRef: {name: shadow}, fraction: {numerator: 5, denominator: 1000}}
          - type: URLRewrite
            urlRewrite: {hostname: internal.example, path: {type: ReplaceFullPath, replaceFullPath: /x}}
        backendRefs:
          - {name: orders@1, weight: 90}
          - {name: orders@2, weight: 10, filters: [{requestHeaderModifier: {add: [{name: canary, value: "1"}]}}]}
        timeouts: {request: 10s, backendRequest: 2s}
      - filters:
          - type: RequestRedirect
            requestRedirect: {scheme: https, port: 8443, statusCode: 301}
"""


def faults(text: str) -> list[str]:
    with pytest.raises(BadSettings) as bad:
        config.parse(text)
    return [str(fault) for fault in bad.value.faults]


def test_quoted_numbers_and_yaml_1_1_booleans_are_accepted() -> None:
    (listener,) = config.parse("listeners: [{port: '8443', http2: on}]" + HTTP_ROUTE).listeners
    assert (listener.port, listener.http2) == (8443, True)


def test_the_rules_of_an_httproute_are_taken_as_they_are() -> None:
    first, second = config.parse(HTTP_ROUTE).routes[0].rules
    assert first.timeouts.ms == 2000
    assert [str(each.name) for each in first.backend_refs or ()] == ["orders@1", "orders@2"]
    assert second.filters[0].kind == "request_redirect"


def test_faults_say_where_they_are_and_what_to_do() -> None:
    name, key = faults("routes:\n  - name: shop\n    rules:\n      - {backendRefs: [Orders], mod: wait}\n")
    assert name.startswith(
        "line 4: routes[0] (shop).rules[0].backendRefs[0].name: 'Orders' is not a service name: up to"
    )
    assert key == "line 4: routes[0] (shop).rules[0].mod: no such key; did you mean mode?"


@pytest.mark.parametrize(
    ("rule", "said"),
    [
        ("{matches: [{path: /a}]}", "name the services"),
        ("{backendRefs: [a], matches: [{path: a}]}", "is not a path such as /orders"),
        ("{backendRefs: [a], matches: [{path: /a/../b}]}", "is not a path such as /orders"),
        ("{backendRefs: [a], matches: [{path: {type: RegularExpression, value: /a}}]}", "RegularExpression is not"),
        ("{backendRefs: [a], matches: [{method: get}]}", "is not a method such as POST"),
        ("{backendRefs: [a], timeouts: {request: 2}}", "2 has no unit"),
        ("{backendRefs: [{name: a, weight: true}]}", "give a whole number"),
        ("{backendRefs: [a], mode: later}", "give 'wait' or 'async'"),
        ("{backendRefs: [a], filters: [{requestRedirect: {}}]}", "leave out backendRefs"),
        ("{backendRefs: [a], access: {networks: []}}", "access.networks: is empty"),
        ("{backendRefs: [a], access: {clients: }}", "access.clients: is empty"),
        ("{backendRefs: [{name: a, filters: [{requestHeaderModifier: {}}, {requestHeaderModifier: {}}]}]}", "twice"),
        (
            "{backendRefs: [a], filters: [{requestMirror: {backendRef: b, percent: 1, fraction: {numerator: 1}}}]}",
            "either",
        ),
        ("{backendRefs: [a], filters: [{}]}", "give one filter in each item"),
        ("{backendRefs: [a], filters: [{cors: {allowOrigins: ['https://*a.example']}}]}", "or https://*.shop.example"),
        ("{backendRefs: [a], filters: [{urlRewrite: {path: {}}}]}", "give either replaceFullPath or"),
        ("{backendRefs: [a], filters: [{requestHeaderModifier: {remove: [Meshq-Caller]}}]}", "is not a header that"),
        ("{backendRefs: [a], filters: [{requestHeaderModifier: {remove: [Connection]}}]}", "is not a header that"),
        ("{backendRefs: [a], filters: [{requestHeaderModifier: {set: [{name: Host, value: x}]}}]}", "use urlRewrite"),
        (
            "{backendRefs: [a], matches: [{path: {type: Exact, value: /a}}], filters: [{urlRewrite: {path: {replacePrefixMatch: /}}}]}",
            "needs a PathPrefix",
        ),
    ],
)
def test_what_a_rule_may_not_say(rule: str, said: str) -> None:
    (fault,) = faults(f"routes: [{{rules: [{rule}]}}]")
    assert said in fault


def test_contradictions_between_listeners() -> None:
    tls = "tls: {cert: a, key: b}"
    found = faults(
        f"listeners: [{{port: 1}}, {{port: 1}}, {{port: 2, {tls}}}, {{port: 2, hostname: a.b}}]\nroutes: [{{listeners: [web], rules: [{{backendRefs: [a]}}]}}]"
    )
    assert [text.partition(": ")[2] for text in found] == [
        "listeners[1]: another listener has port 1 and the same hostname",
        "listeners[3]: all listeners of port 2 need tls, or none",
        "routes[0].listeners: there is no listener with the name 'web'",
    ]
    found = faults(
        f"listeners: [{{port: 2, {tls}}}, {{port: 2, hostname: a.b, proxyProtocol: true, tls: {{cert: a, key: b, clientCa: c}}}}]\n"
        "routes: [{rules: [{backendRefs: [a]}]}]"
    )
    assert [text.partition(": ")[2] for text in found] == [
        "listeners[1]: all listeners of port 2 need the same clientCa",
        "listeners[1]: all listeners of port 2 need proxyProtocol, or none",
        "listeners[1]: proxyProtocol is believed only from trustedProxies: name the addresses of the load balancers there",
    ]


def test_who_may_speak_http2() -> None:
    tls = "tls: {cert: a, key: b}"
    rest = "\nroutes: [{rules: [{backendRefs: [a]}]}]"
    listeners = (
        f"listeners: [{{port: 1}}, {{port: 2, {tls}}}, {{port: 3, http2: true}}, {{port: 4, {tls}, http2: false}}]"
    )
    assert [each.takes_http2 for each in config.parse(listeners + rest).listeners] == [False, True, True, False]
    (fault,) = faults(f"listeners: [{{port: 2, {tls}}}, {{port: 2, hostname: a.b, {tls}, http2: false}}]" + rest)
    assert fault.endswith("listeners[1]: all listeners of port 2 need the same http2")


def test_the_page_explains_every_key() -> None:
    text, schema = (ROOT / "docs" / "gateway.md").read_text(), GatewayFile.model_json_schema()
    keys = {key for model in (schema, *schema["$defs"].values()) for key in model.get("properties", ())}
    assert len(keys) > 50
    assert [key for key in keys if key not in text] == []


def rule(text: str) -> PreparedRule:
    route: HttpRoute = config.parse(f"routes: [{{rules: [{text}]}}]").routes[0]
    return PreparedRule(route, route.rules[0])


def test_backends_get_their_share() -> None:
    prepared = rule("{backendRefs: [{name: a, weight: 1}, {name: b, weight: 0}, {name: c, weight: 3}]}")
    numbers = iter([0.0, 0.2, 0.25, 0.5, 0.9999999999999999])
    chosen = [prepared.choose(lambda: next(numbers)) for _ in range(5)]
    assert Counter(str(each.address) for each in chosen if each) == {"a": 2, "c": 3}
    assert rule("{backendRefs: []}").choose(lambda: 0.5) is None


@pytest.mark.parametrize(
    ("path", "prefix", "replacement", "expected", "off"),
    [
        ("/foo/bar", "/foo", "/xyz", "/xyz/bar", ""),
        ("/foo/bar", "/foo", "/xyz/", "/xyz/bar", ""),
        ("/foo/bar", "/foo", "", "/bar", "/foo"),
        ("/foo/bar", "/foo", "/", "/bar", "/foo"),
        ("/foo/", "/foo", "/", "/", "/foo"),
        ("/foo", "/foo", "/", "/", "/foo"),
        ("/foo/", "/foo", "/xyz", "/xyz/", ""),
        ("/foo", "/foo", "/xyz", "/xyz", ""),
        ("/a%20b", "", "/xyz", "/xyz/a%20b", ""),
        ("//%66oo//bar%2F", "/foo", "/", "//bar%2F", "/foo"),
        ("/a%20b/c", "/a b", "/", "/c", "/a%20b"),
    ],
)
def test_a_prefix_is_replaced_as_the_gateway_api_says(
    path: str, prefix: str, replacement: str, expected: str, off: str
) -> None:
    change = PathModifier.model_validate({"replacePrefixMatch": replacement})
    assert new_path(change, path.encode(), prefix.encode()) == expected.encode()
    assert taken_off(change, prefix.encode()) == off.encode()


@pytest.mark.parametrize(
    ("redirect", "host", "proto", "expected"),
    [
        ({}, "a.example:8080", "http", "http://a.example:8080/x?y"),
        ({"scheme": "https"}, "a.example:8080", "http", "https://a.example/x?y"),
        ({"scheme": "https", "port": 8443}, "a.example", "http", "https://a.example:8443/x?y"),
        ({"hostname": "b.example"}, "a.example:443", "https", "https://b.example/x?y"),
        ({"port": 80}, "[::1]", "http", "http://[::1]/x?y"),
    ],
)
def test_where_a_redirect_leads(redirect: dict[str, object], host: str, proto: str, expected: str) -> None:
    made = location(Redirect.model_validate(redirect), host.encode(), proto.encode(), b"/x", b"?y")
    assert made == expected.encode()


def test_paths_are_compared_as_apps_read_them() -> None:
    for path in (b"/admin", b"//admin", b"/%61dmin", b"/%2Fadmin", b"/admin;x=1", b"/\\admin"):
        assert normal_path(path) == b"/admin"
    for path in (b"/a/..", b"/a/%2e%2E/b", b"/./a", b"/a/..;x=1/b", b"/a%5c..%5cb"):
        assert normal_path(path) is None
    assert normal_path(b"/.well-known/..a") == b"/.well-known/..a"


@pytest.mark.parametrize(
    ("named", "host", "misdirected"),
    [
        ("a.example", "a.example", False),
        ("a.example", "b.example", True),
        ("a.example", "elsewhere", True),
        ("elsewhere", "a.example", True),
        ("elsewhere", "nowhere", False),
        ("x.wild.example", "y.wild.example", False),
        ("x.wild.example", "one.wild.example", True),
    ],
)
def test_a_connection_is_for_the_hosts_of_its_listener(named: str, host: str, misdirected: bool) -> None:
    hosts = ("a.example", "b.example", "*.wild.example", "one.wild.example")
    some = RouteTable[int]({443: {host: {} for host in hosts}})
    table = RouteTable[int]({443: {host: {} for host in (*hosts, "")}})
    assert table.is_misdirected(443, named, host) is misdirected
    known = {"elsewhere", "nowhere"}
    assert some.is_misdirected(443, named, host) is (misdirected and host not in known), "then no route takes it"
    assert not table.is_misdirected(80, named, host)


def test_only_trusted_proxies_speak_for_clients() -> None:
    trusts = within(
        config.parse("trustedProxies: [10.0.0.0/8]\nroutes: [{rules: [{backendRefs: []}]}]").trusted_proxies
    )
    sent = [
        (b"X-Forwarded-For", b"6.6.6.6, 1.2.3.4"),
        (b"x-forwarded-for", b"10.0.0.2"),
        (b"X-Forwarded-Proto", b"https"),
        (b"X-Forwarded-Prefix", b"/shop"),
        (b"X_Forwarded_For", b"7.7.7.7"),
        (b"X.Forwarded.For", b"7.7.7.7"),
        (b"Client-Cert", b":Zm9yZ2Vk:"),
        (b"Accept", b"*/*"),
    ]
    believed = introduce(sent, Peer("10.0.0.1", secure=False), b"a.example", trusts)
    assert (believed.client, believed.proto) == ("1.2.3.4", b"https")
    fields = {name.lower(): value for name, value in believed.headers}
    assert fields[b"x-forwarded-for"] == b"6.6.6.6, 1.2.3.4, 10.0.0.2, 10.0.0.1"
    assert fields[b"x-forwarded-port"] == b"443"
    assert fields[b"x-forwarded-prefix"] == b"/shop"
    assert fields[b"client-cert"] == b":Zm9yZ2Vk:"
    assert b"x_forwarded_for" not in fields
    shown = Peer("10.0.0.1", secure=True, certificate=b":cHJveHk=:")
    of_nobody = introduce([(b"X-Forwarded-For", b"1.2.3.4")], shown, b"a.example", trusts)
    assert header(of_nobody.headers, b"client-cert") is None, "the proxy's own certificate is not its client's"
    assert header(introduce([], shown, b"a.example", trusts).headers, b"client-cert") == shown.certificate
    stranger = introduce(sent, Peer("2001:db8::1", secure=True), b"a.example:8443", trusts)
    assert stranger.client == "2001:db8::1"
    assert stranger.headers == [
        (b"Accept", b"*/*"),
        (b"X-Forwarded-For", b"2001:db8::1"),
        (b"X-Forwarded-Host", b"a.example:8443"),
        (b"X-Forwarded-Port", b"8443"),
        (b"X-Forwarded-Proto", b"https"),
        (b"Forwarded", b'for="[2001:db8::1]";host="a.example:8443";proto=https'),
    ]
