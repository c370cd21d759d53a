"""Probes DNS and HTTP as an unmodified app would, in a pod whose resolver is the sidecar.

Usage: `unshare --net --mount python -m tests.e2e.sidecar.dns_pod FOLDER`. The namespaces give the pod its own loopback
ports 53 and 80 and its own /etc/resolv.conf. They contain the sidecars of the app and of `orders`, on the embedded
broker, and a fake cluster resolver at 127.0.0.2.

Prints one JSON object that maps each probe to its result.
"""

import json
import socket
import sys
import threading
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import dns.message
import dns.rcode

from tests.e2e.sidecar import namespaces
from tests.support.dns_servers import LOOPBACK, FakeUpstream, respond_with_a_records
from tests.support.processes import embedded_mesh
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, AppProcess, environment
from tests.support.servers.processes import ServerProcess, wait_for

CLUSTER_DNS = "127.0.0.2"
RESOLV_CONF = f"""\
search shop.svc.cluster.local svc.cluster.local cluster.local
nameserver {LOOPBACK}
nameserver {CLUSTER_DNS}
options ndots:5
"""
CLUSTER_RECORDS = {
    "orders.shop.svc.cluster.local.": "192.0.2.1",
    "legacy.shop.svc.cluster.local.": "192.0.2.2",
    "orders.other.svc.cluster.local.": "192.0.2.3",
    "outside.example.": "192.0.2.4",
}


def main(folder: Path) -> int:
    namespaces.enter(folder, RESOLV_CONF)
    threading.Thread(target=serve_cluster_dns, daemon=True).start()
    with ExitStack() as stack:
        app = AppProcess(folder / "orders.journal", folder / "app.log").start().wait_ready()
        stack.callback(app.kill)
        pair = _create_sidecar_pair(folder, app.port)
        pair.start()
        stack.callback(pair.stop)
        wait_for(
            lambda: _status("http://orders.mesh/") == "200",
            WAIT_TIMEOUT_SECONDS,
            f"a call through {pair.log}",
            poll=0.05,
        )
        print(json.dumps(_run_probes()))
    return 0


def _run_probes() -> dict[str, str]:
    results = {f"get {url}": _status(url) for url in URLS}
    results |= {f"look up {name}": _address(name) for name in NAMES}
    results["a stranger's host"] = _status("http://127.0.0.1/", Host="evil.example")
    results["the sidecar's own API"] = _status("http://127.0.0.1/v1/self", Host="localhost")
    proxy = {"http": "http://localhost:3600"}
    results["by proxy"] = _status("http://orders.mesh/", proxy)
    results["by proxy, a stranger"] = _status("http://legacy.shop.svc.cluster.local/", proxy)
    return results


URLS = ("http://orders.mesh:8080/", "http://v1.orders.mesh/", "http://v7.orders.mesh/")
NAMES = ("orders", "legacy", "orders.other", "outside.example", "v1.orders.mesh", "nobody.mesh", "nobody.example")


def _status(url: str, proxy: dict[str, str] | None = None, **headers: str) -> str:
    """Send a GET using the system resolver, and return its status."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler(proxy or {}))
    try:
        with opener.open(urllib.request.Request(url, headers=headers), timeout=WAIT_TIMEOUT_SECONDS) as response:
            return str(response.status)
    except urllib.error.HTTPError as error:
        return f"{error.code} {error.headers.get('Meshq-Error', '')}"
    except OSError as error:
        return type(getattr(error, "reason", error)).__name__


def _address(name: str) -> str:
    try:
        return " ".join(sorted({str(found[4][0]) for found in socket.getaddrinfo(name, 80, socket.AF_INET)}))
    except socket.gaierror:
        return "none"


# --- the pod ----------------------------------------------------------------------------------------------------------------------


def _create_sidecar_pair(folder: Path, app_port: int) -> ServerProcess:
    pod = {
        "MESHQ_SERVICE": "app",
        "MESHQ_DNS_PORT": "53",
        "MESHQ_HOST_PORTS": "80,8080",
    }
    orders = {
        "MESHQ_SERVICE": "orders",
        "MESHQ_APP_PORT": str(app_port),
        "MESHQ_PORT": "3700",
        "MESHQ_ADMIN_PORT": "3701",
        "MESHQ_DNS_PORT": "3702",
    }
    return ServerProcess(embedded_mesh.command(orders, pod), folder / "pair.log", environment({}))


def serve_cluster_dns() -> None:
    upstream = FakeUpstream(_resolve_in_cluster)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp_socket:
        udp_socket.bind((CLUSTER_DNS, 53))
        while True:
            packet, client = udp_socket.recvfrom(4096)
            for response in upstream.handle_packet(packet, False):
                udp_socket.sendto(response, client)


def _resolve_in_cluster(query: dns.message.Message, tcp: bool) -> list[bytes]:
    address = CLUSTER_RECORDS.get(query.question[0].name.to_text().lower())
    if address is not None and query.question[0].rdtype == 1:
        return respond_with_a_records(query, tcp, texts=(address,))
    response = dns.message.make_response(query)
    response.set_rcode(dns.rcode.NOERROR if address else dns.rcode.NXDOMAIN)
    return [response.to_wire()]


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
