"""Envoy as the sidecar of a conventional mesh: one worker thread, mutual TLS, and no filter but the router."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

from benchmarks.measure import Host, wait_until
from tests.support import ROOT
from tests.support.servers.processes import LOOPBACK, free_port, is_listening

PROGRAM = ROOT / "build" / "peers" / "envoy" / "_bin" / "envoy"
_EXTENSIONS = "type.googleapis.com/envoy.extensions"

Role = Literal["client", "server", "plain"]
"""A proxy's end of a mutual TLS connection, or `plain` for a proxy without TLS."""


class Envoy(NamedTuple):
    port: int
    pid: int


@contextmanager
def running_envoy(upstream_ports: Sequence[int], certificates: Path, role: Role) -> Iterator[Envoy]:
    """Run a proxy that balances by least request. `certificates` is the folder of mutual.crt and mutual.key."""
    port = free_port()
    routes = [{"match": {"prefix": "/"}, "route": {"cluster": "app"}}]
    manager = {
        "@type": f"{_EXTENSIONS}.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "app",
        "route_config": {"virtual_hosts": [{"name": "app", "domains": ["*"], "routes": routes}]},
        "http_filters": [{"name": "router", "typed_config": {"@type": f"{_EXTENSIONS}.filters.http.router.v3.Router"}}],
    }
    filter_chain: dict[str, Any] = {"filters": [{"name": "http", "typed_config": manager}]}
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": _build_address(each)}} for each in upstream_ports]}]
    cluster: dict[str, Any] = {
        "name": "app",
        "lb_policy": "LEAST_REQUEST",
        "load_assignment": {"cluster_name": "app", "endpoints": endpoints},
    }
    if role == "client":
        cluster["transport_socket"] = _build_tls(certificates, "UpstreamTlsContext")
    elif role == "server":
        filter_chain["transport_socket"] = _build_tls(
            certificates, "DownstreamTlsContext", require_client_certificate=True
        )
    listener = {"address": _build_address(port), "filter_chains": [filter_chain]}
    config = json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}})
    options = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "error", "--config-yaml", config]
    with Host.start_process([str(PROGRAM), *options]) as process:
        wait_until(partial(is_listening, port), "Envoy")
        yield Envoy(port, process.pid)


def _build_address(port: int) -> dict[str, Any]:
    return {"socket_address": {"address": LOOPBACK, "port_value": port}}


def _build_tls(certificates: Path, context_type: str, **options: object) -> dict[str, Any]:
    certificate = {"filename": str(certificates / "mutual.crt")}
    key = {"filename": str(certificates / "mutual.key")}
    context = {
        "@type": f"{_EXTENSIONS}.transport_sockets.tls.v3.{context_type}",
        "common_tls_context": {
            "tls_certificates": [{"certificate_chain": certificate, "private_key": key}],
            "validation_context": {"trusted_ca": certificate},
        },
        **options,
    }
    return {"name": "tls", "typed_config": context}
