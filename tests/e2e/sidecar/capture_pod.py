"""Acts as an unmodified app in a pod with the real capture rules. Usage: `in_namespaces(python -m ... FOLDER)`.

Another network namespace has the cluster IPs, and responds there as a Service without the mesh would. The sidecars of
the app and of `orders` run without capabilities, on the embedded broker. Prints who responded to each probe, as JSON.
"""

import asyncio
import json
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from msgspec.structs import replace

from meshq.core.registry.capture import CaptureCaller, CaptureTable, ServicePort
from meshq.http.sockets import is_accepted
from meshq_sidecar.capture import rules
from meshq_sidecar.capture.uncounted_traffic import UncountedTraffic
from tests.support import ROOT
from tests.support.processes import embedded_mesh
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, environment
from tests.support.servers.processes import ServerProcess, wait_for

V4, V6, OTHER = "10.96.0.7", "fd00:96::7", "10.96.0.8"
POD_IP = "10.96.0.1"
POD_IPS = (POD_IP, "10.97.0.0", "fd00:96::1")
ORDERS = ServicePort(
    name="orders",
    port=8080,
    reason="",
    service="orders_shop",
    addresses=(V4, V6),
    target_port="8080",
    ready=frozenset(["orders-1"]),
)
UNREACHABLE = replace(ORDERS, port=7070, service="billing_shop")
STRICT = replace(ORDERS, port=6060, is_strict=True)
URLS = {
    "IPv4": f"http://{V4}:8080/",
    "IPv6": f"http://[{V6}]:8080/",
    "IPv4-mapped": f"http://[::ffff:{V4}]:8080/",
    "passthrough": f"http://[{V6}]:7070/",
    "strict": f"http://{V4}:6060/",
    "other port": f"http://{V4}:9090/",
    "other address": f"http://{OTHER}:8080/",
}
SERVICE = """
import socket, threading
def serve(port):
    with socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True) as server:
        while True:
            with server.accept()[0] as client:
                client.recv(4096)
                client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n")
for port in (6060, 7070, 8080, 9090):
    threading.Thread(target=serve, args=(port,)).start()
"""


class DualStackServer(HTTPServer):
    address_family = socket.AF_INET6


class App(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(
            403 if self.client_address[0].removeprefix("::ffff:") in (*POD_IPS, "127.0.0.1", "::1") else 200
        )
        self.end_headers()


def get(url: str | urllib.request.Request) -> str:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
            return "mesh" if "Meshq-Served-By" in response.headers else "direct"
    except urllib.error.HTTPError as error:
        return str(error.headers["Meshq-Error"])
    except OSError as error:
        return type(getattr(error, "reason", error)).__name__


def wait_for_route(route: str) -> dict[str, str]:
    wait_for(
        lambda: get(URLS["IPv4"]) == get(URLS["IPv6"]) == route, WAIT_TIMEOUT_SECONDS, f"a {route} call", poll=0.02
    )
    return {name: get(url) for name, url in URLS.items()}


def start_cluster_network(stack: ExitStack) -> list[str]:
    """Return the prefix of a command that runs in that network."""
    server = subprocess.Popen(["unshare", "--net", sys.executable, "-c", SERVICE])
    stack.callback(server.kill)
    network, own = Path(f"/proc/{server.pid}/ns/net"), Path("/proc/self/ns/net").readlink()
    wait_for(lambda: network.readlink() != own, WAIT_TIMEOUT_SECONDS, "another network", poll=0.02)
    pod = f"link set lo up\nlink add eth0 type veth peer name pod netns {server.pid}\nlink set eth0 up\n"
    pod += f"addr add {POD_IP}/24 dev eth0\naddr add fd00:96::1/64 dev eth0 nodad\n"
    pod += "addr add 10.97.0.0/24 dev eth0\n"  # its neighbour is a broadcast address, as any `.0` is before Linux 5.14
    cluster = (
        f"link set pod up\naddr add {V4}/24 dev pod\naddr add {OTHER}/24 dev pod\naddr add {V6}/64 dev pod nodad\n"
    )
    enter = ["nsenter", f"--net={network}"]
    subprocess.run(["ip", "-batch", "-"], input=pod, text=True, check=True)
    subprocess.run([*enter, "ip", "-batch", "-"], input=cluster, text=True, check=True)
    return enter


def detect_uncounted_traffic(enter: list[str]) -> list[bool]:
    """Return what is detected after the sidecar's calls, a host's two probes, and another's test and request."""
    traffic = UncountedTraffic(3701)

    def connect(source: str, port: int, then: str) -> bool:
        code = f"import socket; s = socket.create_connection(('{POD_IP}', {port}), None, ('{source}', 0)); {then}"
        subprocess.run([*enter, sys.executable, "-S", "-c", code], check=True)
        return traffic.check([8080])

    probe = r"s.send(b'GET /livez HTTP/1.0\r\n\r\n'); s.makefile().read()"
    return [
        traffic.check([8080]),
        connect(V4, 3701, probe),
        connect(V4, 8080, probe),
        connect(OTHER, 8080, "s.close()"),
        connect(OTHER, 8080, probe),
    ]


def provoke_reset(enter: list[str]) -> None:
    """Make the capture port reset another host's connection. These sidecars listen only on loopback."""
    wait_for(lambda: rules.send_to_rules(rules.ADD_INBOUND, (POD_IP, 5050)), WAIT_TIMEOUT_SECONDS, "a redirect")
    code = f"import socket; s = socket.socket(); s.bind(('{OTHER}', 0)); s.setblocking(False); "
    code += f"s.connect_ex(('{POD_IP}', 5050))"
    subprocess.run([*enter, sys.executable, "-S", "-c", code], check=True)


async def connect_as_sidecar(pod_ip: str) -> tuple[str, bool | None, bool | None]:
    """Return the client address that a server sees, and `is_accepted` before and after its `accept`."""
    family = socket.AF_INET6 if ":" in pod_ip else socket.AF_INET
    with socket.create_server((pod_ip, 4040), family=family) as server:
        transport, _ = await rules.connect_directly((pod_ip, 4040), WAIT_TIMEOUT_SECONDS, asyncio.Protocol)
        client = transport.get_extra_info("socket")
        was_accepted = is_accepted(client)
        connection, address = server.accept()
        with connection, closing(transport):
            return address[0], was_accepted, is_accepted(client)


def main(folder: Path) -> None:
    with ExitStack() as stack:
        enter = start_cluster_network(stack)
        subprocess.run(["nft", "-f", ROOT / "sidecar/capture.nft"], check=True)
        threading.Thread(target=DualStackServer(("::", 8080), App).serve_forever, daemon=True).start()
        settings = {
            "MESHQ_APP_PORT": "8080",
            "MESHQ_PORT": "3700",
            "MESHQ_ADMIN_PORT": "3701",
            "MESHQ_DNS_PORT": "3702",
        }
        settings["MESHQ_POD_IPS"] = f"fd00:96::1,{POD_IP}"
        settings["MESHQ_CAPTURE"] = "disabled"  # so that it does not listen for direct connections
        command = embedded_mesh.command(
            {"MESHQ_SERVICE": "app", "MESHQ_NAMESPACE": "shop"},
            {"MESHQ_SERVICE": "orders", "MESHQ_NAMESPACE": "shop", "MESHQ_INSTANCE": "orders-1", **settings},
            capture=CaptureTable(ports=(ORDERS, UNREACHABLE, STRICT), callers=(CaptureCaller(service="app_shop"),)),
        )
        sidecars = ServerProcess(["setpriv", "--bounding-set=-all", *command], folder / "log", environment({}))
        results: dict[str, object] = {"before": wait_for_route("direct")}
        results["sources"] = [asyncio.run(connect_as_sidecar(pod_ip)) for pod_ip in POD_IPS]
        sidecars.start()
        stack.callback(sidecars.stop)
        results["running"] = wait_for_route("mesh")
        results["explicit"] = get(urllib.request.Request("http://127.0.0.1:3600/", headers={"Host": "orders.mesh"}))
        results["own port"] = get("http://127.0.0.1:3603/")
        results["direct traffic"] = detect_uncounted_traffic(enter)
        provoke_reset(enter)
        results["after a remote reset"] = get(URLS["IPv4"])
        sidecars.kill()
        with ThreadPoolExecutor(len(URLS)) as pool:  # all of them meet the closed port
            results["killed"] = dict(zip(URLS, pool.map(get, URLS.values()), strict=True))
        sidecars.start()
        results["restarted"] = wait_for_route("mesh")
        sidecars.stop()
        results["stopped"] = wait_for_route("direct")
        print(json.dumps(results))


if __name__ == "__main__":
    socket.setdefaulttimeout(WAIT_TIMEOUT_SECONDS)
    main(Path(sys.argv[1]))
