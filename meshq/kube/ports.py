"""Lists a pod's ports, infers their protocols, and selects the ports to which the sidecar delivers calls."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

HTTP = "HTTP"
GRPC = "gRPC"
HTTP2 = "HTTP/2"
DATA_STORE_PORTS = {
    1433: "SQL Server",
    1521: "Oracle",
    1883: "MQTT",
    2181: "ZooKeeper",
    3306: "MySQL",
    4222: "NATS",
    5432: "PostgreSQL",
    5672: "AMQP",
    6379: "Redis",
    9042: "Cassandra",
    9092: "Kafka",
    11211: "Memcached",
    26257: "CockroachDB",
    27017: "MongoDB",
}
"""The default ports of databases and message brokers. The chart's webhook configuration lists the same numbers."""
_PROTOCOL_BY_NUMBER = {
    **DATA_STORE_PORTS,
    22: "SSH",
    25: "SMTP",
    53: "DNS",
    80: HTTP,
    443: "TLS",
    8000: HTTP,
    8080: HTTP,
    8443: "TLS",
    50051: GRPC,
}
_PROTOCOL_BY_NAME = {
    "grpc-?web": HTTP,
    "https|grpcs|tls|ssl|wss|websecure": "TLS",
    "grpc": GRPC,
    "http2|h2c": HTTP2,
    r"http[\w.]*|ws|web\w*": HTTP,
    "postgres|mariadb|mongo|amqps": "a database or broker protocol",
    **{protocol.lower(): protocol for protocol in DATA_STORE_PORTS.values()},
}
"""Maps a pattern for one word of a port name or an `appProtocol` to its protocol. The first match applies."""
_DATA_STORE_PROTOCOLS = frozenset(_PROTOCOL_BY_NAME.values()) - {HTTP, GRPC, "TLS", HTTP2}
MAX_EXAMINED_ITEMS = 32
"""The number of containers, of selecting Services, and of the ports of each, that detection considers.

Its time grows with their product, and all tenants share the webhook and `meshq signals`.
"""
_INTERNAL_NAME = re.compile(
    r"metrics|prom(etheus)?\b|exporter|monitoring|telemetry|stats|jmx|pprof|debug|memberlist|gossip|peer"
)


class Port(NamedTuple):
    """A port on which a pod listens."""

    number: int
    name: str = ""
    protocol: str = ""
    """`HTTP` (HTTP/1.1) or `GRPC`, both without TLS, another protocol's name for display, or "" if it is unknown."""
    is_internal: bool = False
    """Whether the port serves only metrics, debugging tools or the workload's other pods."""

    @property
    def is_unsupported(self) -> bool:
        """Whether the port is known to use a protocol that meshq cannot carry."""
        return self.protocol not in (HTTP, GRPC, "")

    def __str__(self) -> str:
        return f"port {self.number} ({self.name})" if self.name else f"port {self.number}"


def list_container_ports(containers: Sequence[Mapping[str, Any]]) -> list[Port]:
    """Return the ports that the containers declare."""
    return [
        describe_port(containers, entry["containerPort"], {"protocol": entry.get("protocol")})
        for entry in _iter_port_entries(containers)
    ]


def list_named_ports(containers: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Return the number of each port name by which a Service can refer to the containers."""
    entries = reversed(list(_iter_port_entries(containers)))  # of two ports with one name, the first applies
    return {str(entry["name"]): entry["containerPort"] for entry in entries if entry.get("name")}


def list_endpoint_ports(spec: Mapping[str, Any]) -> dict[str, int]:
    """Return the number of each named TCP port in a pod's spec, as Kubernetes resolves a Service's `targetPort`.

    `MAX_EXAMINED_ITEMS` does not apply, because an overlooked port would hide an endpoint.
    """
    sidecars = [each for each in spec.get("initContainers") or () if each.get("restartPolicy") == "Always"]
    numbers: dict[str, int] = {}
    for container in (*spec["containers"], *sidecars):
        for entry in container.get("ports") or ():
            if entry.get("name") and entry.get("protocol", "TCP") == "TCP":
                numbers.setdefault(entry["name"], entry["containerPort"])
    return numbers


def list_known_ports(containers: Sequence[Mapping[str, Any]]) -> list[Port]:
    """Return the ports that the containers declare or probe."""
    numbers = {entry["containerPort"] for entry in _iter_port_entries(containers)}
    numbers |= {number for number, _ in _iter_probed_ports(containers) if number}
    return [describe_port(containers, number, service_port={}) for number in sorted(numbers)[:MAX_EXAMINED_ITEMS]]


def list_target_ports(service: Mapping[str, Any], containers: Sequence[Mapping[str, Any]]) -> list[Port]:
    """Return the pod's ports to which a Service forwards. As in Kubernetes, only named ports must be declared."""
    ports = []
    for entry in _iter_mappings(service["spec"].get("ports")):
        number = _resolve_port(entry.get("targetPort") or entry.get("port"), containers)
        if number:
            ports.append(describe_port(containers, number, entry))
    return ports


def describe_port(containers: Sequence[Mapping[str, Any]], number: int, service_port: Mapping[str, Any]) -> Port:
    """Infer a port's protocol from its `appProtocol`, its probes, its names or its number, in that order.

    Args:
        containers: The pod's containers.
        number: The pod's port.
        service_port: The entry of a Service's `ports` that forwards to the port; empty if there is none.
    """
    entries = [entry for entry in _iter_port_entries(containers) if entry["containerPort"] == number]
    names = [str(entry["name"]) for entry in (*entries, service_port) if entry.get("name")]
    protocol = _infer_protocol(containers, number, names, service_port)
    if not names:
        return Port(number, protocol=protocol)
    # Some charts call the main port `http-metrics`. An exporter with such a port is never the first container.
    is_main_port = "http-metrics" in names and find_readiness_probe(containers[:1], number, "httpGet") is not None
    is_internal = not is_main_port and all(_INTERNAL_NAME.search(name) for name in names)
    return Port(number, names[0], protocol, is_internal)


def _infer_protocol(
    containers: Sequence[Mapping[str, Any]], number: int, names: list[str], service_port: Mapping[str, Any]
) -> str:
    transport = service_port.get("protocol") or "TCP"
    if transport != "TCP":
        return str(transport)

    app_protocol = str(service_port.get("appProtocol") or "")
    guesses = [_parse_protocol(app_protocol) or app_protocol]
    guesses += [protocol for probed, protocol in _iter_probed_ports(containers) if probed == number]
    guesses += [_parse_protocol(name) for name in names]
    guesses.append(_PROTOCOL_BY_NUMBER.get(number, ""))

    protocol = next((guess for guess in guesses if guess), "")
    if protocol == HTTP2 and GRPC in guesses:  # `kubernetes.io/h2c` is the standard `appProtocol` for gRPC
        protocol = GRPC
    if protocol == GRPC and number in DATA_STORE_PORTS:  # CockroachDB serves SQL on its port `grpc`
        return DATA_STORE_PORTS[number]
    return protocol


def select_app_ports(ports: Sequence[Port]) -> list[Port]:
    """Return the ports that are equally likely to be the app's port, in their original order. gRPC ranks last."""
    candidates = _deduplicate(port for port in ports if not port.is_unsupported and not port.is_internal)
    http_ports = [port for port in candidates if port.protocol == HTTP]
    if http_ports:
        return _prefer_name(http_ports, "http")
    if any(port.protocol in _DATA_STORE_PROTOCOLS for port in ports):
        return []  # a data store's other ports are for replication and clustering
    return [port for port in candidates if port.protocol != GRPC] or select_grpc_ports(candidates)


def select_grpc_ports(ports: Sequence[Port]) -> list[Port]:
    """Return the ports that are equally likely to be the app's gRPC port, in their original order."""
    candidates = _deduplicate(port for port in ports if port.protocol == GRPC and not port.is_internal)
    return _prefer_name(candidates, "grpc")


def _deduplicate(ports: Iterable[Port]) -> list[Port]:
    ports_by_number = {port.number: port for port in ports}
    return list(ports_by_number.values())


def _prefer_name(ports: list[Port], name: str) -> list[Port]:
    """Return the ports with this name, or all ports if none has it."""
    return [port for port in ports if port.name == name] or ports


def find_readiness_probe(containers: Sequence[Mapping[str, Any]], number: int, kind: str) -> Mapping[str, Any] | None:
    """Return the readiness probe that uses the port without TLS. `kind` is `httpGet`, `grpc` or `tcpSocket`."""
    for container in containers:
        probe: Mapping[str, Any] = container.get("readinessProbe") or {}
        request = probe.get(kind) or {}
        if _resolve_port(request.get("port"), [container]) == number and request.get("scheme", HTTP) == HTTP:
            return probe
    return None


def _parse_protocol(name: str) -> str:
    if not name:  # most ports have no `appProtocol`, and need not compile the patterns
        return ""
    for word, protocol in _PROTOCOL_BY_NAME.items():
        if re.search(rf"\b({word})\b", name, re.IGNORECASE):
            return protocol
    return ""


def _iter_probed_ports(containers: Sequence[Mapping[str, Any]]) -> Iterator[tuple[int | None, str]]:
    """Yield the port and the protocol of each HTTP or gRPC probe."""
    for container in containers:
        probes = [container.get(name) for name in ("readinessProbe", "livenessProbe", "startupProbe")]
        for probe in _iter_mappings(probes):
            request = probe.get("httpGet") or probe.get("grpc") or {}
            if probe.get("grpc"):
                protocol = GRPC
            elif request.get("scheme") == "HTTPS":
                protocol = "TLS"
            else:
                protocol = HTTP
            yield _resolve_port(request.get("port"), [container]), protocol


def _resolve_port(reference: object, containers: Sequence[Mapping[str, Any]]) -> int | None:
    """Return the number of a port that is given by number or by name, or None if no container has that name."""
    if reference is None or isinstance(reference, int):
        return reference
    entries = _iter_port_entries(containers)
    return next((entry["containerPort"] for entry in entries if entry.get("name") == reference), None)


def _iter_port_entries(containers: Iterable[Mapping[str, Any]]) -> Iterator[Mapping[str, Any]]:
    for container in containers:
        for entry in _iter_mappings(container.get("ports")):
            if type(entry.get("containerPort")) is int:  # `isinstance` would accept a bool
                yield entry


def _iter_mappings(items: object) -> Iterator[Mapping[str, Any]]:
    """Yield the mappings in a list. `meshq inject` reads manifests that Kubernetes has not validated yet."""
    if isinstance(items, list):
        yield from (item for item in items[:MAX_EXAMINED_ITEMS] if isinstance(item, dict))
