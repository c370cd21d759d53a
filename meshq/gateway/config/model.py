"""Top-level schema of the gateway configuration: listeners, limits and Kubernetes settings."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field

from meshq.core.selectors import Address
from meshq.gateway.config.access import AccessRules
from meshq.gateway.config.fields import FilePath, Hostname, Network, ServicePort, UrlPath
from meshq.gateway.config.routes import HttpRoute
from meshq.policies.model import StrictModel
from meshq.policies.types import Port, Size, Text, duration, integer, matching_pattern

DEFAULT_STATUS_PATH = "/.meshq/requests/"


class Certificate(StrictModel):
    """The TLS files of a listener."""

    cert: FilePath
    """The PEM file with the certificate chain. A relative path starts at the configuration file's directory."""
    key: FilePath
    """The PEM file with the private key. A relative path starts at the configuration file's directory."""
    client_ca: FilePath | None = None
    """A CA certificate file. Clients must present a certificate signed by this CA (mutual TLS)."""

    @property
    def files(self) -> list[Path]:
        return [file for file in (self.cert, self.key, self.client_ca) if file is not None]


class Listener(StrictModel):
    """A port and hostname on which the gateway accepts requests."""

    name: Text = ""
    """The name by which routes refer to the listener."""
    port: Port
    """The TCP port. Listeners with different hostnames may share a port."""
    hostname: Hostname = ""
    """The hostname to serve, such as `shop.example` or `*.shop.example`.

    By default, the listener serves every hostname that no other listener on its port matches.
    """
    tls: Certificate | None = None
    """The certificate and key for HTTPS. If omitted, the listener serves plain HTTP."""
    proxy_protocol: bool = False
    """Whether each connection begins with a PROXY protocol header. Requires `trustedProxies`."""
    http2: bool | None = None
    """Whether clients may use HTTP/2. Default: true with `tls`, otherwise false."""

    @property
    def is_http2_enabled(self) -> bool:
        """Whether the listener serves HTTP/2. Unless `http2` is set, only TLS listeners do."""
        if self.http2 is not None:
            return self.http2
        return self.tls is not None


class GatewayLimits(StrictModel):
    """Limits for the whole gateway."""

    waiting: Annotated[int, integer(2, 1_000_000)] = 10_000
    """The maximum number of pending requests: those that are waiting for a response, open streams and WebSockets."""
    max_body: Size | None = None
    """The maximum request body size for rules without `maxBody`, up to MESHQ_MAX_STREAM_BODY. Default: MESHQ_MAX_BODY.

    A body above MESHQ_MAX_BODY is streamed.
    """
    live_uploads: Annotated[int, integer(0, 1_000_000)] | None = None
    """How many slowly arriving request bodies are streamed to one service at a time. Further ones are buffered.

    One client may use half of them. Default: 8, or half of the service's concurrency limit if that is less.
    """
    header_timeout: Annotated[int, duration("24h", allow_zero=False)] | None = None
    """The time allowed for each of the PROXY header, the TLS handshake and a request's headers. Default: 60s."""
    body_timeout: Annotated[int, duration("24h", allow_zero=False)] | None = None
    """The longest pause in a request body before the response begins. A longer one receives 408. Default: 60s."""
    min_upload_rate: Size | None = None
    """The minimum rate of a request body, as a size per second, averaged over 5 s. Default: no minimum."""
    send_timeout: Annotated[int, duration("24h", allow_zero=False)] | None = None
    """How long a client may stop reading its response. Default: 60s, and MESHQ_STREAM_IDLE_TIMEOUT for a stream."""
    idle_timeout: Annotated[int, duration("24h", allow_zero=False)] | None = None
    """How long a connection stays open between requests. Default: 60s, and 16m for `trustedProxies`.

    It must exceed the load balancer's idle timeout, or a request can race with the close and fail with 502.
    """


class KubernetesSettings(StrictModel):
    """Settings for reading listeners and routes from Kubernetes objects."""

    service: Annotated[Text, matching_pattern("[a-z0-9-]+/[a-z0-9-]+", "the gateway's Service as namespace/name")]
    """The Kubernetes Service that exposes the gateway, as `namespace/name`."""
    secret_namespaces: tuple[Annotated[Text, matching_pattern("[a-z0-9-]+", "a namespace")], ...] = ()
    """The namespaces whose Secrets the gateway reads, for certificates and policies. Default: none."""
    service_per_gateway: bool = False
    """Whether to create a separate Kubernetes Service, with its own address, for each Gateway object."""
    proxy_protocol: bool = False
    """Whether each connection, on every listener, begins with a PROXY protocol header. Requires `trustedProxies`."""
    ignored_annotations: tuple[Text, ...] = ()
    """Annotations of other ingress controllers that the gateway may ignore."""
    selectorless_services: tuple[
        Annotated[Text, matching_pattern("[a-z0-9*-]+/[a-z0-9*-]+", "namespace/name")], ...
    ] = ()
    """The Services without a selector that may be backends, as `namespace/name`. `*` matches any characters.

    Anyone who can edit the endpoints of such a Service can make the gateway connect to other hosts.
    """
    http_jwks_urls: tuple[Annotated[Text, matching_pattern("http://.+", "an http URL")], ...] = ()
    """The plain HTTP URLs that a GatewayPolicy may use as `jwks`. Otherwise a policy could send requests to any pod."""


class GatewayFile(StrictModel):
    """The configuration of `meshq gateway`: its listeners, and the routes that map requests to services."""

    kubernetes: KubernetesSettings | None = None
    """If set, listeners and routes are read from Kubernetes objects instead of from this file."""
    listeners: Annotated[tuple[Listener, ...], Field(min_length=1)] = (Listener(port=8080),)
    """The ports to listen on. Default: port 8080."""
    routes: Annotated[tuple[HttpRoute, ...], Field(min_length=1)] = ()
    """The routes that map requests to services. Required unless `kubernetes` is set."""
    trusted_proxies: tuple[Network, ...] = ()
    """The addresses of load balancers whose forwarding headers are trusted."""
    limits: GatewayLimits = GatewayLimits()
    """Limits that apply across all routes."""
    status_path: Annotated[UrlPath, matching_pattern(".*/", "a path that ends with /")] = DEFAULT_STATUS_PATH
    """The path prefix of the URLs at which clients fetch the results of `mode: async` requests."""

    @property
    def access_rules(self) -> list[AccessRules]:
        """Every `access` section in the configuration, at both route and rule level."""
        return [section for route in self.routes for section in route.access_rules]

    @property
    def backends(self) -> list[Address | ServicePort | None]:
        """Every backend in the configuration, including mirrors and authorization servers."""
        rules = [rule for route in self.routes for rule in route.rules]
        backends = [ref.name for rule in rules for ref in rule.backend_refs or ()]
        backends += [
            item.request_mirror.backend_ref.name for rule in rules for item in rule.filters if item.request_mirror
        ]
        backends += [access.external_auth.backend_ref.name for access in self.access_rules if access.external_auth]
        return backends


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """A gateway configuration and the path of the file that it was loaded from."""

    file: Path
    config: GatewayFile
    reserved_hosts: frozenset[tuple[int, str]] = frozenset()
    """(port, hostname) pairs whose requests no wildcard listener may serve, even if their own listener is invalid."""
    identity_headers: frozenset[tuple[str, bytes]] = frozenset()
    """(namespace, lower-case name) of the headers that clients must not set, even if their GatewayPolicy is invalid."""

    @property
    def files(self) -> list[Path]:
        """The configuration file and every file that it references."""
        referenced_files = [
            file for listener in self.config.listeners if listener.tls is not None for file in listener.tls.files
        ]
        referenced_files += [file for access in self.config.access_rules for file in access.files]
        return [self.file, *map(self.resolve_path, dict.fromkeys(referenced_files))]

    def resolve_path(self, file: Path) -> Path:
        """Resolve a path relative to the directory of the configuration file."""
        return self.file.parent / file
