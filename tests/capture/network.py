"""A Kubernetes node and its pods, made of network namespaces. The machine's own network is not changed."""

import ctypes
import socket
import socketserver
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.support.processes.pods import environment
from tests.support.servers.processes import ServerProcess, is_listening, wait_for

TIMEOUT_SECONDS = 120
NODE_IP = "10.244.0.1"

_libc = ctypes.CDLL(None, use_errno=True)


class Host(ExitStack):
    """A network namespace with one IP address. Leaving the context stops its processes and servers.

    Args:
        ip: The host's address.
        folder: The working directory of its processes, which also receives their logs.
    """

    def __init__(self, ip: str, folder: Path) -> None:
        super().__init__()
        self.ip = ip
        self.folder = folder
        folder.mkdir()
        script = "ip link set lo up && echo ready && exec sleep infinity"
        holder = ServerProcess(["unshare", "--net", "sh", "-c", script], folder / "namespace.log")
        holder.start()
        self.callback(holder.kill)
        wait_for(lambda: holder.has_logged("ready"), TIMEOUT_SECONDS, "a network namespace")
        self.pid = holder.pid
        self._namespace = Path(f"/proc/{self.pid}/ns/net")
        self._nsenter = ("nsenter", f"--net={self._namespace}")

    def run(self, *command: str, stdin: str = "", env: Mapping[str, str] | None = None) -> str:
        """Run a command, which must succeed, and return its output."""
        process = subprocess.run(
            [*self._nsenter, *command],
            input=stdin,
            env=_build_environment(env),
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert process.returncode == 0, f"{command[0]} failed in {self.folder}: {process.stderr}"
        return process.stdout

    def start(self, *command: str, log: str, env: Mapping[str, str] | None = None) -> ServerProcess:
        process = ServerProcess([*self._nsenter, *command], self.folder / log, _build_environment(env), self.folder)
        process.start()
        self.callback(process.kill)
        return process

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Make the sockets that this thread creates belong to the host."""
        with Path("/proc/thread-self/ns/net").open() as original, self._namespace.open() as namespace:
            assert _libc.setns(namespace.fileno(), 0) == 0
            try:
                yield
            finally:
                assert _libc.setns(original.fileno(), 0) == 0

    def wait_for_port(self, port: int) -> None:
        with self.inside():
            wait_for(lambda: is_listening(port, self.ip), TIMEOUT_SECONDS, f"port {port} of {self.folder}")

    def serve(self, port: int, handler: Callable[..., object]) -> None:
        """Call a `socketserver` handler in a new thread for each connection to `port`."""
        with self.inside():
            server = self.enter_context(socketserver.ThreadingTCPServer((self.ip, port), handler))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)


class Node(Host):
    """Routes between the pods, and translates cluster IPs as kube-proxy does."""

    def __init__(self, folder: Path) -> None:
        super().__init__(NODE_IP, folder)
        self.run("ip", "address", "add", self.ip, "dev", "lo")
        self.run("tee", "/proc/sys/net/ipv4/ip_forward", stdin="1")
        self.run("nft", "add table ip node; add chain ip node services { type nat hook prerouting priority dstnat; }")

    def attach(self, pod: Host) -> None:
        link = f"pod{pod.pid}"
        node_side = f"""
            link add {link} up type veth peer name eth0 netns {pod.pid}
            address add {self.ip} peer {pod.ip} dev {link}
        """
        pod_side = f"""
            link set eth0 up
            address add {pod.ip} peer {self.ip} dev eth0
            route add default via {self.ip}
        """
        self.run("ip", "-batch", "-", stdin=node_side)
        pod.run("ip", "-batch", "-", stdin=pod_side)

    def add_cluster_ip(self, cluster_ip: str, pod: Host) -> None:
        self.run("nft", f"add rule ip node services ip daddr {cluster_ip} dnat to {pod.ip}")

    def expose(self, port: int, address: tuple[str, int]) -> None:
        """Relay one of the node's ports to a server in the machine's own network."""

        def relay(client: socket.socket, *_: object) -> None:
            with socket.create_connection(address) as server:
                upload = threading.Thread(target=_copy, args=(client, server), daemon=True)
                upload.start()
                _copy(server, client)
                upload.join()

        self.serve(port, relay)


def _copy(source: socket.socket, destination: socket.socket) -> None:
    with suppress(OSError):
        destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(2**18):
            destination.sendall(data)
    with suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)


def _build_environment(settings: Mapping[str, str] | None) -> dict[str, str]:
    """Omit the developer's proxies, credentials and CA bundles."""
    inherited = environment({})
    return {"PATH": inherited["PATH"], "PYTHONPATH": inherited["PYTHONPATH"], **(settings or {})}
