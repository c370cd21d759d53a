"""Schema of the gateway configuration file: listeners and routes. See docs/gateway.md for the keys.

The keys follow the Kubernetes Gateway API (HTTPRoute v1), so its documentation applies and its objects translate into
this model. A backend is a mesh address. `mode`, `maxBody`, `access` and the top-level keys are meshq extensions.
"""

import ipaddress
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from meshq.core.http import has_control_chars, is_valid_path, split_headers
from meshq.core.protocol.call import MAX_TIMEOUT_MS
from meshq.core.selectors import Address
from meshq.formats import yaml_file
from meshq.formats.model import StrictModel
from meshq.formats.types import ADDRESS, Port, ServiceAddress, Size, Text, duration, integer, matching, parsed_by
from meshq.formats.yaml_file import YamlDocument
from meshq.gateway.matching import MatchConditions, normalize_path
from meshq.settings import InvalidSettingsError

MINIMAL_EXAMPLE = """\
routes:
  - rules:
      - backendRefs: [orders]
"""
DEFAULT_STATUS_PATH = "/.meshq/requests/"

_HOSTNAME = re.compile(r"(\*\.)?[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*", re.ASCII)


def _validate_hostname(text: str) -> str:
    if len(text) > 253 or _HOSTNAME.fullmatch(text) is None:
        raise ValueError(f"{text[:80]!r} is not a lower-case hostname such as shop.example or *.shop.example")
    return text


def _validate_exact_hostname(text: str) -> str:
    if text.startswith("*"):
        raise ValueError("must be an exact hostname, without *")
    return _validate_hostname(text)


def _validate_path(text: str) -> str:
    if not is_valid_path(text.encode()) or "?" in text or normalize_path(text.encode()) is None:
        raise ValueError(f"{text[:80]!r} is not a path such as /orders, without . or .. segments")
    return text


def _validate_replacement(text: str) -> str:
    return text and _validate_path(text)


def _validate_header_name(text: str) -> str:
    """Accept only headers that a filter may change: those that are forwarded to the app, except Host."""
    name = text.encode()
    if (
        not re.fullmatch(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,256}", text, re.ASCII)
        or not split_headers([(name, b"")]).headers
    ):
        raise ValueError(f"{text[:80]!r} is not a header that a gateway may set")
    if text.lower() == "host":
        raise ValueError("use urlRewrite with a hostname to change Host")
    return text


def _validate_header_value(text: str) -> str:
    if not text.isascii() or has_control_chars(text.encode()):
        raise ValueError("must be printable ASCII")
    return text.strip()


def _parse_network(text: str) -> "ipaddress.IPv4Network | ipaddress.IPv6Network":
    try:
        return ipaddress.ip_network(text)
    except ValueError:
        raise ValueError(f"{text[:80]!r} is not an address or a network such as 10.0.0.0/8") from None


def _reject_regex_type(value: Any) -> Any:
    if value == "RegularExpression":
        raise ValueError("RegularExpression is not supported, because matching a crafted request could take minutes")
    return value


def _string_shorthand(model: type[StrictModel], key: str) -> BeforeValidator:
    """Return a validator that accepts a plain string as shorthand for `{key: string}`."""
    return BeforeValidator(lambda value: {key: value} if isinstance(value, str) else value, str | model)


Hostname = Annotated[Text, AfterValidator(_validate_hostname)]
ExactHostname = Annotated[Text, AfterValidator(_validate_exact_hostname)]
HttpToken = Annotated[Text, matching(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+", "the name of a method or a header")]
UrlPath = Annotated[Text, AfterValidator(_validate_path)]
PathReplacement = Annotated[Text, AfterValidator(_validate_replacement)]
HeaderName = Annotated[Text, AfterValidator(_validate_header_name)]
HeaderValue = Annotated[Text, AfterValidator(_validate_header_value)]
DurationMs = Annotated[int, duration("24h")]
FilePath = Annotated[Path, parsed_by(Path, "number")]
Network = Annotated[ipaddress.IPv4Network | ipaddress.IPv6Network, parsed_by(_parse_network, examples=["10.0.0.0/8"])]


# --- Request matching -------------------------------------------------------------------------------------------------


class PathMatch(StrictModel):
    """A condition on the request path."""

    type: Annotated[Literal["PathPrefix", "Exact"], BeforeValidator(_reject_regex_type)] = "PathPrefix"
    """`PathPrefix` matches the path and its subpaths; `Exact` matches only the path itself."""
    value: UrlPath = "/"
    """The path, such as `/orders`."""


class ValueMatch(StrictModel):
    """The value that a header or a query parameter must have."""

    type: Annotated[Literal["Exact"], BeforeValidator(_reject_regex_type)] = "Exact"
    """The kind of comparison. Regular expressions are not supported."""
    name: Annotated[Text, Field(min_length=1)]
    """The name of the header or query parameter."""
    value: Text
    """The required value."""


class Match(StrictModel):
    """Conditions on a request. All of them must be met."""

    path: Annotated[PathMatch, _string_shorthand(PathMatch, "value")] = PathMatch()
    """A path prefix such as `/orders`, or `{type: Exact, value: /orders}`."""
    method: Annotated[str, matching("[A-Z]{1,32}", "a method such as POST")] = ""
    """The HTTP method, such as `POST`."""
    headers: tuple[ValueMatch, ...] = ()
    """The headers that the request must have."""
    query_params: tuple[ValueMatch, ...] = ()
    """The query parameters that the request must have."""


# --- Filters, backends and rules --------------------------------------------------------------------------------------


class HttpHeader(StrictModel):
    """A header name and value."""

    name: HeaderName
    """The header name."""
    value: HeaderValue
    """The header value."""


class HeaderModifier(StrictModel):
    """Changes to the headers of a request or response."""

    set: tuple[HttpHeader, ...] = ()
    """Headers to set, replacing existing values."""
    add: tuple[HttpHeader, ...] = ()
    """Headers to add to existing values."""
    remove: tuple[HeaderName, ...] = ()
    """The names of headers to remove."""


class PathModifier(StrictModel):
    """A replacement for the whole path or for its matched prefix."""

    type: Literal["ReplaceFullPath", "ReplacePrefixMatch"] | None = None
    """Optional. If set, it must name the replacement key that is used."""
    replace_full_path: UrlPath | None = None
    """Replaces the whole path."""
    replace_prefix_match: PathReplacement | None = None
    """Replaces the prefix that the rule matched."""

    @model_validator(mode="after")
    def _check_single_modifier(self) -> Self:
        set_keys = [key for key in ("replace_full_path", "replace_prefix_match") if getattr(self, key) is not None]
        if len(set_keys) != 1:
            raise ValueError("set exactly one of replaceFullPath and replacePrefixMatch")
        if self.type is not None and self.type.lower() != set_keys[0].replace("_", ""):
            raise ValueError(f"type {self.type} does not match the replacement key that is set")
        return self


class Redirect(StrictModel):
    """An HTTP redirect."""

    scheme: Literal["http", "https"] | None = None
    """The scheme of the new URL. Default: the request's scheme."""
    hostname: ExactHostname = ""
    """The host of the new URL. Default: the request's host."""
    path: PathModifier | None = None
    """The path of the new URL. Default: the request's path."""
    port: Port | None = None
    """The port of the new URL."""
    status_code: Literal[301, 302, 303, 307, 308] = 302
    """The status code of the redirect."""


class Rewrite(StrictModel):
    """Changes to the host and path of a forwarded request."""

    hostname: ExactHostname = ""
    """The Host header that the app receives."""
    path: PathModifier | None = None
    """The path that the app receives."""


class Fraction(StrictModel):
    """The fraction of requests to mirror."""

    numerator: Annotated[int, integer(0)]
    """The number of requests that are mirrored out of every `denominator`."""
    denominator: Annotated[int, integer(1)] = 100
    """The denominator of the fraction."""


class MirrorRef(StrictModel):
    """The service that receives mirrored requests."""

    name: ServiceAddress
    """The address of the service, such as `orders@3`."""


class RequestMirror(StrictModel):
    """Traffic mirroring: sends copies of requests to another service and discards its responses."""

    backend_ref: Annotated[MirrorRef, _string_shorthand(MirrorRef, "name")]
    """The service that receives the copies."""
    percent: Annotated[int, integer(0, 100)] | None = None
    """The percentage of requests to mirror. Default: all."""
    fraction: Fraction | None = None
    """The fraction of requests to mirror, for finer control than `percent`."""

    @model_validator(mode="after")
    def _check_percent_or_fraction(self) -> Self:
        if self.percent is not None and self.fraction is not None:
            raise ValueError("set either percent or fraction, not both")
        return self

    @property
    def ratio(self) -> float:
        """The share of requests to mirror, where 1.0 means all."""
        if self.fraction is not None:
            return self.fraction.numerator / self.fraction.denominator
        return 1.0 if self.percent is None else self.percent / 100


def _validate_origin(text: str) -> str:
    if text != "*" and not re.fullmatch(r"https?://(\*\.)?[A-Za-z0-9.:\[\]-]+", text, re.ASCII):
        raise ValueError(f"{text[:80]!r} is not *, https://shop.example or https://*.shop.example")
    return text


class Cors(StrictModel):
    """A cross-origin resource sharing (CORS) policy."""

    allow_origins: Annotated[tuple[Annotated[Text, AfterValidator(_validate_origin)], ...], Field(min_length=1)]
    """The allowed origins: `https://shop.example`, `https://*.shop.example` or `*`."""
    allow_credentials: bool = False
    """Whether browsers may send cookies and credentials. Do not combine it with the origin `*`."""
    allow_methods: tuple[HttpToken, ...] = ("GET", "HEAD", "POST")
    """The allowed methods. Default: GET, HEAD and POST."""
    allow_headers: tuple[HttpToken, ...] = ()
    """The allowed request headers."""
    expose_headers: tuple[HttpToken, ...] = ()
    """The response headers that scripts may read."""
    max_age: Annotated[int, integer(1)] = 5
    """How long browsers may cache a preflight response, in seconds."""


class BackendFilter(StrictModel):
    """A header filter: a mapping with one filter key and, optionally, HTTPRoute's redundant `type`."""

    type: Text = ""
    """Optional. If set, it must name the filter that is used."""
    request_header_modifier: HeaderModifier | None = None
    """Changes the request headers."""
    response_header_modifier: HeaderModifier | None = None
    """Changes the response headers."""

    @model_validator(mode="after")
    def _check_single_filter(self) -> Self:
        if len(self._get_set_filters()) != 1:
            raise ValueError("each list item must contain exactly one filter")
        if self.type and self.type.lower() != self.kind.replace("_", ""):
            raise ValueError(f"type {self.type[:80]} does not match the filter that is set")
        return self

    def _get_set_filters(self) -> list[str]:
        return [name for name in type(self).model_fields if name != "type" and getattr(self, name) is not None]

    @property
    def kind(self) -> str:
        """The field name of the one filter that is set, such as `url_rewrite`."""
        return self._get_set_filters()[0]


class Filter(BackendFilter):
    """A filter of a rule: a mapping with one filter key and, optionally, HTTPRoute's redundant `type`."""

    request_redirect: Redirect | None = None
    """Responds with a redirect instead of forwarding the request."""
    url_rewrite: Rewrite | None = None
    """Changes the host or path before forwarding."""
    request_mirror: RequestMirror | None = None
    """Sends copies of requests to another service."""
    cors: Cors | None = None
    """Allows cross-origin requests from browsers."""


def _validate_unique_filters(filters: Sequence[BackendFilter]) -> Sequence[BackendFilter]:
    kinds = [rule_filter.kind for rule_filter in filters if rule_filter.kind != "request_mirror"]
    if len(set(kinds)) < len(kinds):
        raise ValueError("the same filter is listed twice: merge the two entries")
    return filters


class BackendRef(StrictModel):
    """A service to which requests are forwarded."""

    # The name is None only for an unresolved Kubernetes backend. Its requests get a 500 response, as the Gateway API
    # requires for a Service that does not exist.
    name: Annotated[Address | None, ADDRESS]
    """The address of the service, such as `orders` or `orders@^2.1`."""
    weight: Annotated[int, integer(0, 1_000_000)] = 1
    """The backend's share of the requests, relative to the other weights."""
    filters: Annotated[tuple[BackendFilter, ...], AfterValidator(_validate_unique_filters)] = ()
    """Header filters for this backend only."""


class Timeouts(StrictModel):
    """Time limits for the response."""

    request: DurationMs | None = None
    """The time limit for the response, including time in the queue. Default: the route policy's, or 30s."""
    backend_request: DurationMs | None = None
    """Same as `request`. If both are set, the shorter one applies."""

    @property
    def effective_ms(self) -> int | None:
        """The shorter of the two timeouts, or None if neither is set.

        Both limit the same call, because the gateway makes only one. A timeout of 0 means the maximum.
        """
        timeouts = [
            timeout or MAX_TIMEOUT_MS for timeout in (self.request, self.backend_request) if timeout is not None
        ]
        return min(timeouts, default=None)


class RateLimit(StrictModel):
    """A rate limit: a number of requests per period."""

    requests: Annotated[int, integer(1)]
    """The number of requests allowed in each period."""
    per: Annotated[int, duration("24h", allow_zero=False)]
    """The period, such as `1m`."""


class ClientRateLimit(RateLimit):
    """A rate limit for each client."""

    claim: Text = "sub"
    """Tokens with the same value for this claim count as one client."""


def _validate_jwks_source(text: str) -> str:
    if "://" in text and not text.startswith("https://"):
        raise ValueError("must be an https URL or a file path")
    return text


class TokenRules(StrictModel):
    """Requirements for bearer tokens (JWT)."""

    issuer: Text
    """The required `iss` claim."""
    audiences: tuple[Text, ...] = ()
    """The accepted values of the `aud` claim. Default: any."""
    jwks: Annotated[Text, AfterValidator(_validate_jwks_source)]
    """The https URL or file path of the issuer's public keys (JWKS)."""
    claims: dict[Text, HeaderName] = Field(default_factory=dict)
    """The claims to pass to the app, each with its header name: `{sub: X-User}`."""


class AccessRules(StrictModel):
    """Access control: IP allow list, authentication and rate limits."""

    networks: tuple[Network, ...] = ()
    """The allowed client addresses and networks. Other clients get 403."""
    clients: FilePath | None = None
    """A file of API keys, with a line `name: key` for each client. Requests without valid credentials get 401."""
    tokens: TokenRules | None = None
    """Accepts bearer tokens (JWT) from this issuer. Requests without valid credentials get 401."""
    rate: ClientRateLimit | None = None
    """The rate limit for each authenticated client or, if no authentication is required, for each address."""
    address_rate: RateLimit | None = None
    """The rate limit for each client address, applied before authentication."""

    @model_validator(mode="after")
    def _check_claim_has_tokens(self) -> Self:
        if self.tokens is None and self.rate is not None and "claim" in self.rate.model_fields_set:
            raise ValueError("rate.claim refers to a token claim, so tokens must be set too")
        return self

    @property
    def files(self) -> list[Path]:
        """The API key file and JWKS file that this section references."""
        keys = [] if self.tokens is None or "://" in self.tokens.jwks else [Path(self.tokens.jwks)]
        return keys if self.clients is None else [self.clients, *keys]


class ResponseMode(Enum):
    """Whether the gateway waits for the app's response or returns 202 with a status URL."""

    WAIT = "wait"
    ASYNC = "async"


class Rule(StrictModel):
    """A routing rule: which requests it matches and how they are handled."""

    name: Text = ""
    """The name of the rule in metrics."""
    matches: Annotated[tuple[Match, ...], Field(min_length=1)] = (Match(),)
    """The rule applies to requests that match any entry. Default: all requests."""
    filters: Annotated[tuple[Filter, ...], AfterValidator(_validate_unique_filters)] = ()
    """Changes to the request and the response."""
    backend_refs: tuple[Annotated[BackendRef, _string_shorthand(BackendRef, "name")], ...] | None = None
    """The services to forward requests to: `[orders]`, or `[{name: orders@1, weight: 90}]`."""
    timeouts: Timeouts = Timeouts()
    """Time limits for the response."""
    mode: ResponseMode = ResponseMode.WAIT
    """`wait` returns the app's response; `async` returns 202 and a status URL."""
    access: AccessRules | None = None
    """Access control for this rule. Replaces the route's `access`."""
    max_body: Size | None = None
    """The maximum request body size, such as `64KiB`. It cannot exceed MESHQ_MAX_BODY."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        kinds = {rule_filter.kind for rule_filter in self.filters}
        redirects, rewrites = "request_redirect" in kinds, "url_rewrite" in kinds
        if redirects and (rewrites or self.backend_refs):
            raise ValueError("requestRedirect cannot be combined with backendRefs or urlRewrite: remove them")
        if not redirects and self.backend_refs is None:
            raise ValueError("list the services to forward requests to, as in backendRefs: [orders]")
        if any(match.path.type == "Exact" for match in self.matches) and any(self._iter_prefix_replacements()):
            raise ValueError("replacePrefixMatch requires every match to have the path type PathPrefix")
        return self

    def _iter_prefix_replacements(self) -> Iterator[bool]:
        for rule_filter in self.filters:
            modifier = rule_filter.request_redirect or rule_filter.url_rewrite
            if modifier is not None and modifier.path is not None:
                yield modifier.path.replace_prefix_match is not None


class RejectingRule(Rule):
    """Placeholder for a Kubernetes rule that the gateway cannot apply. Matching requests get a 500 response.

    Without it, a broader rule would serve those requests and bypass the original rule's checks.
    """

    backend_refs: tuple[BackendRef, ...] = ()
    conditions: tuple[MatchConditions, ...]
    """Used instead of `matches`, which cannot represent an invalid match."""


class HttpRoute(StrictModel):
    """A route: a list of rules for a set of hostnames."""

    name: Text = ""
    """The name of the route in metrics and error responses."""
    hostnames: tuple[Hostname, ...] = ()
    """The hosts of the route, such as `shop.example` or `*.shop.example`. Default: all."""
    access: AccessRules = AccessRules()
    """Access control for the route's rules. Default: no restrictions."""
    listeners: tuple[Text, ...] = ()
    """The names of the listeners that serve the route. Default: all."""
    rules: Annotated[tuple[Rule, ...], Field(min_length=1)]
    """The rules that map requests to services."""


# --- Listeners and top-level keys -------------------------------------------------------------------------------------


class Certificate(StrictModel):
    """The TLS files of a listener."""

    cert: FilePath
    """The certificate chain: a PEM file, relative to this file."""
    key: FilePath
    """The private key: a PEM file, relative to this file."""
    client_ca: FilePath | None = None
    """A CA certificate file. Clients must present a certificate signed by this CA (mutual TLS)."""

    @property
    def files(self) -> list[Path]:
        return [self.cert, self.key, *([] if self.client_ca is None else [self.client_ca])]


class Listener(StrictModel):
    """A port and hostname on which the gateway accepts requests."""

    name: Text = ""
    """The name by which routes refer to the listener."""
    port: Port
    """The TCP port. Listeners with different hostnames may share one."""
    hostname: Hostname = ""
    """The host of the listener, such as `shop.example` or `*.shop.example`. Default: all other hosts."""
    tls: Certificate | None = None
    """Serves HTTPS with this certificate."""
    proxy_protocol: bool = False
    """Whether each connection begins with a PROXY protocol header. Requires `trustedProxies`."""
    http2: bool | None = None
    """Whether clients may use HTTP/2. Default: true with `tls`, otherwise false."""

    @property
    def is_http2_enabled(self) -> bool:
        """Whether HTTP/2 is on. By default it is on with TLS (ALPN) and off in cleartext (prior knowledge)."""
        return self.tls is not None if self.http2 is None else self.http2


class GatewayLimits(StrictModel):
    """Limits for the whole gateway."""

    waiting: Annotated[int, integer(2, 1_000_000)] = 10_000
    """The maximum number of pending requests (those that are waiting for a response)."""


class KubernetesSettings(StrictModel):
    """Settings for reading listeners and routes from Kubernetes objects."""

    service: Annotated[Text, matching("[a-z0-9-]+/[a-z0-9-]+", "the gateway's Service as namespace/name")]
    """The gateway's Service, as `namespace/name`."""
    service_per_gateway: bool = False
    """Whether each Gateway gets its own Service."""
    ignored_annotations: tuple[Text, ...] = ()
    """Annotations of other ingress controllers that the gateway may ignore."""


class GatewayFile(StrictModel):
    """The configuration of `meshq gateway`: its listeners, and the routes that map requests to services."""

    kubernetes: KubernetesSettings | None = None
    """Reads listeners and routes from Kubernetes objects instead of this file."""
    listeners: Annotated[tuple[Listener, ...], Field(min_length=1)] = (Listener(port=8080),)
    """The ports to listen on. Default: port 8080."""
    routes: Annotated[tuple[HttpRoute, ...], Field(min_length=1)] = ()
    """The routes. Required unless `kubernetes` is set."""
    trusted_proxies: tuple[Network, ...] = ()
    """The addresses of load balancers whose forwarding headers are trusted."""
    limits: GatewayLimits = GatewayLimits()
    """Limits for the whole gateway."""
    status_path: Annotated[UrlPath, matching(".*/", "a path that ends with /")] = DEFAULT_STATUS_PATH
    """The path prefix of the status URLs of `mode: async`."""

    @property
    def access_rules(self) -> list[AccessRules]:
        """The access rules of all routes and rules."""
        sections = (
            section for route in self.routes for section in (route.access, *(rule.access for rule in route.rules))
        )
        return [section for section in sections if section is not None]

    @property
    def identity_headers(self) -> frozenset[bytes]:
        """The lower-case names of the headers that pass client names and token claims to apps."""
        names = {
            name
            for section in self.access_rules
            if section.tokens is not None
            for name in section.tokens.claims.values()
        }
        if any(section.clients is not None for section in self.access_rules):
            names.add("X-Forwarded-User")
        return frozenset(name.lower().encode() for name in names)


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """A gateway configuration and the path of the file that it was loaded from."""

    file: Path
    config: GatewayFile
    reserved_hosts: frozenset[tuple[int, str]] = frozenset()
    """(port, hostname) pairs that must not fall through to a broader listener, even if their own is invalid."""

    @property
    def files(self) -> list[Path]:
        """The configuration file and every file that it references."""
        referenced = [
            file for listener in self.config.listeners if listener.tls is not None for file in listener.tls.files
        ]
        referenced += [file for access in self.config.access_rules for file in access.files]
        return [self.file, *map(self.resolve_path, dict.fromkeys(referenced))]

    def resolve_path(self, file: Path) -> Path:
        """Resolve a path relative to the directory of the configuration file."""
        return self.file.parent / file


def load_config(path: Path) -> LoadedConfig:
    """Read and validate a gateway configuration file.

    Raises:
        InvalidSettingsError: The file is unreadable or invalid. The exception lists the errors.
    """
    return LoadedConfig(path, parse_config(yaml_file.read_config_file(path, MINIMAL_EXAMPLE)))


def parse_config(text: str) -> GatewayFile:
    """Parse and validate the YAML text of a gateway configuration.

    Raises:
        InvalidSettingsError: The configuration is invalid. The exception lists the errors.
    """
    document = YamlDocument(text, "listeners: and routes:")
    config = document.validate(GatewayFile, document.get(), strict=False)
    errors = [
        document.error_at(location, message)
        for location, message in (*_find_empty_values(document.get()), *_find_conflicts(config))
    ]
    if errors:
        raise InvalidSettingsError(errors)
    return config


def _find_empty_values(value: object, location: yaml_file.Location = ()) -> Iterator[tuple[yaml_file.Location, str]]:
    """Yield an error for each empty value that could silently remove a restriction.

    Such values typically come from a template with an unset variable.
    """
    if value is None or (value == [] and location[-1] in ("networks", "audiences", "hostnames", "listeners")):
        yield location, "is empty: set a value, or remove the key"
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _find_empty_values(item, (*location, key))


def _find_conflicts(config: GatewayFile) -> Iterator[tuple[yaml_file.Location, str]]:
    """Yield an error for each conflict between settings that are valid on their own."""
    if config.kubernetes is None and not config.routes:
        yield ("routes",), "is required"
    if config.kubernetes is not None and config.model_fields_set & {"listeners", "routes"}:
        yield ("kubernetes",), "listeners and routes come from Kubernetes, so remove them from the file"
    first_index: dict[tuple[int, str], int] = {}
    first_by_port = {entry.port: entry for entry in reversed(config.listeners)}
    for index, listener in enumerate(config.listeners):
        location = ("listeners", index)
        if first_index.setdefault((listener.port, listener.hostname), index) != index:
            yield location, f"another listener has port {listener.port} and the same hostname"
        other = first_by_port[listener.port]
        if (listener.tls is None) is not (other.tls is None):
            yield location, f"either all listeners on port {listener.port} must set tls, or none"
        elif listener.tls is not None and other.tls is not None and listener.tls.client_ca != other.tls.client_ca:
            # Otherwise a client could pass the handshake for one host and then request another.
            yield location, f"all listeners on port {listener.port} must have the same clientCa"
        if listener.proxy_protocol is not other.proxy_protocol:
            yield location, f"either all listeners on port {listener.port} must set proxyProtocol, or none"
        if listener.http2 is not other.http2:
            yield location, f"all listeners on port {listener.port} must have the same http2 setting"
        if listener.proxy_protocol and not config.trusted_proxies:
            yield (
                location,
                "proxyProtocol requires trustedProxies: list the load balancers' addresses there",
            )
    names = {entry.name for entry in config.listeners if entry.name}
    for index, route in enumerate(config.routes):
        for name in route.listeners:
            if name not in names:
                yield ("routes", index, "listeners"), f"there is no listener with the name {name[:80]!r}"
        for rule_index, rule in enumerate(route.rules):
            for key in _find_keys_ignored_by_redirect(rule):
                message = "has no effect, because requestRedirect responds before it applies: remove it"
                yield ("routes", index, "rules", rule_index, key), message


def _find_keys_ignored_by_redirect(rule: Rule) -> list[str]:
    """Return the keys that a redirect rule sets although they apply only to forwarded requests."""
    if not any(rule_filter.request_redirect for rule_filter in rule.filters):
        return []
    is_set = {
        "access": rule.access not in (None, AccessRules()),
        "maxBody": rule.max_body is not None,
        "mode": rule.mode is ResponseMode.ASYNC,
        "timeouts": rule.timeouts.effective_ms is not None,
    }
    return [key for key, value in is_set.items() if value]
