"""The file's rules, prepared for serving: how each changes a request, and where it sends it."""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from urllib.parse import quote

from meshq.core.http import Headers
from meshq.core.selectors import Address
from meshq.gateway.access import AccessGuard, AccessGuards
from meshq.gateway.config import (
    AccessRules,
    AnswerMode,
    BackendFilter,
    HeaderModifier,
    HttpRoute,
    Match,
    PathModifier,
    Redirect,
    RejectingRule,
    Rule,
    Sources,
)
from meshq.gateway.cors import PreparedCors
from meshq.gateway.forwarded_headers import split_port, within
from meshq.gateway.matching import Conditions, RouteTable, behind, fold_path, normal_path
from meshq.settings import BadSettings, SettingFault


@dataclass(frozen=True, slots=True)
class HeaderChange:
    gone: frozenset[bytes] = frozenset()
    """Lower-case names."""
    new: tuple[tuple[bytes, bytes], ...] = ()

    def apply(self, headers: Headers) -> Headers:
        if self.gone:
            headers = [field for field in headers if field[0].lower() not in self.gone]
        return [*headers, *self.new] if self.new else headers


def _changes(filters: Sequence[BackendFilter]) -> tuple[HeaderChange, HeaderChange]:
    """The header changes for the request and for the response."""
    request = next((each.request_header_modifier for each in filters if each.request_header_modifier), None)
    response = next((each.response_header_modifier for each in filters if each.response_header_modifier), None)
    return _change(request), _change(response)


def _change(modifier: HeaderModifier | None) -> HeaderChange:
    if modifier is None:
        return HeaderChange()
    gone = {name.lower().encode() for name in (*modifier.remove, *(field.name for field in modifier.set))}
    new = tuple((field.name.encode(), field.value.encode()) for field in (*modifier.set, *modifier.add))
    return HeaderChange(frozenset(gone), new)


@dataclass(frozen=True, slots=True)
class Backend:
    address: Address
    request: HeaderChange
    response: HeaderChange


class PreparedRule:
    """Without a `guard`, everybody may use the rule."""

    def __init__(self, route: HttpRoute, rule: Rule, guard: AccessGuard | None = None) -> None:
        self.guard = guard
        self.name = "/".join(name for name in (route.name, rule.name) if name) or "gateway"
        """For metrics."""
        access = route.access if rule.access is None else rule.access
        self.restriction: AccessRules | Rule | None = None if access == AccessRules() else access
        """What limits access: the access rules, or the rule itself if it rejects every request."""
        self.durable = rule.mode is AnswerMode.ASYNC
        self.timeout_ms = rule.timeouts.ms
        self.max_body = rule.max_body
        self.request, self.response = _changes(rule.filters)
        self.redirect = next((each.request_redirect for each in rule.filters if each.request_redirect), None)
        if self.redirect is None and not rule.backend_refs:
            self.restriction = rule
        self.rewrite = next((each.url_rewrite for each in rule.filters if each.url_rewrite), None)
        cors = next((each.cors for each in rule.filters if each.cors), None)
        self.cors = None if cors is None else PreparedCors(cors)
        self.mirrors = [each.request_mirror for each in rule.filters if each.request_mirror]
        weighted = [each for each in rule.backend_refs or () if each.weight]
        self._backends = [
            None if each.name is None else Backend(each.name, *_changes(each.filters)) for each in weighted
        ]
        self._weights = list(accumulate(each.weight for each in weighted))

    def choose(self, chance: Callable[[], float]) -> Backend | None:
        """Picks a backend by weight; None if there is none or it is unresolved. `chance` returns 0 to 1."""
        if len(self._backends) < 2:
            return self._backends[0] if self._backends else None
        place = bisect_right(self._weights, chance() * self._weights[-1])
        return self._backends[min(place, len(self._backends) - 1)]


def new_path(change: PathModifier | None, path: bytes, prefix: bytes) -> bytes:
    """Applies the filter to `path`. `prefix` is the prefix that the rule matched."""
    if change is None:
        return path
    if change.replace_full_path is not None:
        return change.replace_full_path.encode()
    assert change.replace_prefix_match is not None
    changed = change.replace_prefix_match.rstrip("/").encode() + behind(path, prefix)
    return changed if changed.startswith(b"/") else b"/" + changed


def taken_off(change: PathModifier | None, prefix: bytes) -> bytes:
    """The prefix for X-Forwarded-Prefix if the filter only strips it, so that the app can build links for its clients.

    It is spelled as in the rule, not as the client sent it: behind `//;@evil.example/shop`, the app's `/login` would
    link to another host.
    """
    if change is None or change.replace_prefix_match is None or change.replace_prefix_match.strip("/"):
        return b""
    return quote(prefix, "/!$&'()*+,:=@").encode()


def location(redirect: Redirect, host: bytes, proto: bytes, path: bytes, query: bytes) -> bytes:
    """The URL of a redirect. `query` includes its `?`. The request's port is kept unless the redirect sets a port or a
    scheme: 8080 would be wrong for https.
    """
    name, port = split_port(host)
    scheme = proto if redirect.scheme is None else redirect.scheme.encode()
    if redirect.port is not None:
        port = b"%d" % redirect.port
    elif redirect.scheme is not None:
        port = b""
    if redirect.hostname:
        name = redirect.hostname.encode()
    if port and port != {b"http": b"80", b"https": b"443"}.get(scheme):
        name += b":" + port
    return b"%b://%b%b%b" % (scheme, name, path, query)


@dataclass(frozen=True, slots=True)
class Rules:
    """One version of the file, prepared for serving."""

    table: RouteTable[PreparedRule]
    trusts: Callable[[str], bool]
    """Whether an address is that of a trusted proxy."""
    status_path: bytes
    limits: Mapping[str, AccessGuard]
    """The guards of `mode: async` rules that have an address rate, by AccessGuard.mark."""
    guards: tuple[AccessGuard, ...] = ()
    """The guards of `mode: async` rules, one for each way of authenticating clients."""
    services: frozenset[str] = frozenset()
    """The services that routes name."""
    lenient_table: RouteTable[PreparedRule] | None = None
    """`table` for lookups by `lenient_path`. None if all rules have the same restriction, so that none can be bypassed.
    """


_RulesByPort = dict[int, dict[str, dict[str, list[tuple[Conditions, PreparedRule]]]]]
"""Port -> hostname of the listener -> hostname of the route -> rules."""


def prepare(sources: Sources, guards: AccessGuards) -> Rules:
    """Raises BadSettings."""
    config, claimed = sources.config, sources.config.claimed
    faults: list[SettingFault] = []

    def guard(access: AccessRules, place: str, name: str) -> AccessGuard | None:
        try:
            return guards.make(access, place, sources.file.parent, claimed, name)
        except (OSError, ValueError) as error:
            faults.append(SettingFault(f"{place}.access", str(error)))
            return None

    asking: dict[str, AccessGuard] = {}
    limits: dict[str, AccessGuard] = {}
    ports: _RulesByPort = {}
    for port, hostname in (*((each.port, each.hostname) for each in config.listeners), *sources.reserved_hosts):
        ports.setdefault(port, {})[hostname] = {}
    restrictions: list[AccessRules | Rule | None] = []
    for number, route in enumerate(config.routes):
        place, rules = f"routes[{number}]", []
        shared = guard(route.access, place, route.name)
        for index, rule in enumerate(route.rules):
            own = shared if rule.access is None else guard(rule.access, f"{place}.rules[{index}]", rule.name)
            prepared = PreparedRule(route, rule, own)
            if own is not None and prepared.durable:
                if own.asks:
                    asking[own.asks] = own
                if own.mark:
                    limits[own.mark] = own
            restrictions.append(prepared.restriction)
            matches = rule.conditions if isinstance(rule, RejectingRule) else map(_conditions, rule.matches)
            rules += [(conditions, prepared) for conditions in matches]
        for listener in config.listeners:
            if not route.listeners or listener.name in route.listeners:
                hosts = ports[listener.port][listener.hostname]
                for hostname in route.hostnames or ("",):
                    hosts.setdefault(hostname, []).extend(rules)
    if faults:
        raise BadSettings(faults)
    status_path = config.status_path.encode()
    trusts = within(config.trusted_proxies)
    backends = (each for route in config.routes for rule in route.rules for each in rule.backend_refs or ())
    services = frozenset(each.name.service for each in backends if each.name is not None)
    lenient = _lenient_table(ports) if any(each != restrictions[0] for each in restrictions) else None
    return Rules(RouteTable(ports), trusts, status_path, limits, tuple(asking.values()), services, lenient)


def _lenient_table(ports: _RulesByPort) -> RouteTable[PreparedRule]:
    def fold(rules: Sequence[tuple[Conditions, PreparedRule]]) -> list[tuple[Conditions, PreparedRule]]:
        return [(conditions._replace(path=fold_path(conditions.path)), rule) for conditions, rule in rules]

    return RouteTable(
        {
            port: {name: {host: fold(rules) for host, rules in hosts.items()} for name, hosts in listeners.items()}
            for port, listeners in ports.items()
        }
    )


def _conditions(match: Match) -> Conditions:
    path = normal_path(match.path.value.encode())
    assert path is not None, "the file was checked"
    exact = match.path.type == "Exact"
    return Conditions(
        path if exact else path.rstrip(b"/"),
        exact,
        match.method.encode(),
        tuple((each.name.lower().encode(), each.value.encode()) for each in match.headers),
        tuple((each.name.encode(), each.value.encode()) for each in match.query_params),
    )
