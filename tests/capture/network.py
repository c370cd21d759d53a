"""A Kubernetes node and its pods, made of network namespaces. The machine's own network is not changed."""

import ctypes
import os
import socket
import socketserver
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.support.processes.pods import environment
from tests.support.servers.processes import ServerProcess, is_listening, wait_for
from tests.support.servers.requirements import MissingRequirementError

TIMEOUT_SECONDS = 120

_libc = ctypes.CDLL(None, use_errno=True)


class Addresses(NamedTuple):
    """The addresses of a cluster with one address family. A number completes each prefix."""

    node_ip: str
    pod_prefix: str
    service_prefix: str


IPV4 = Addresses("10.244.0.1", "10.244.1.", "10.96.0.")
IPV6 = Addresses("fd00:244::1", "fd00:244:1::", "fd00:96::")


def format_host(ip: str) -> str:
    return f"[{ip}]" if ":" in ip else ip


def get_own_cgroup() -> Path:
    """Return this process's cgroup in the cgroup v2 hierarchy."""
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    mount_point = next((fields[1] for fields in mounts if fields[2] == "cgroup2" and "rw" in fields[3].split(",")), "")
    if not mount_point:
        raise MissingRequirementError("needs a writable cgroup v2 hierarchy")
    _, _, path = Path("/proc/self/cgroup").read_text().rpartition("0::/")
    return Path(mount_point, path.strip())


class Host(ExitStack):
    """A network namespace with one IP address. Leaving the context stops its processes and servers.

    Args:
        ip: The host's address.
        folder: The working directory of its processes, which also receives their logs.
        cgroup: The cgroup of its processes, if they need one of their own.
    """

    def __init__(self, ip: str, folder: Path, cgroup: Path | None = None) -> None:
        super().__init__()
        self.ip = ip
        self.folder = folder
        self.cgroup = cgroup
        folder.mkdir()
        script = "ip link set lo up && echo ready && exec sleep infinity"
        holder = ServerProcess(["unshare", "--net", "sh", "-c", script], folder / "namespace.log")
        holder.start()
        self.callback(holder.kill)
        wait_for(lambda: holder.has_logged("ready"), TIMEOUT_SECONDS, "a network namespace")
        self.pid = holder.pid
        self._namespace = Path(f"/proc/{self.pid}/ns/net")
        self._nsenter = ["nsenter", f"--net={self._namespace}"]
        if cgroup is not None:
            self._nsenter += ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(cgroup)]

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
                with in_cgroup(self.cgroup):
                    yield
            finally:
                assert _libc.setns(original.fileno(), 0) == 0

    def wait_for_port(self, port: int) -> None:
        with self.inside():
            wait_for(lambda: is_listening(port, self.ip), TIMEOUT_SECONDS, f"port {port} of {self.folder}")

    def serve(self, port: int, handler: Callable[..., object]) -> None:
        """Call a `socketserver` handler in a new thread for each connection to `port`."""
        server_class = _Ipv6Server if ":" in self.ip else socketserver.ThreadingTCPServer
        with self.inside():
            server = self.enter_context(server_class((self.ip, port), handler))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)


class _Ipv6Server(socketserver.ThreadingTCPServer):
    address_family = socket.AF_INET6


@contextmanager
def in_cgroup(cgroup: Path | None) -> Iterator[None]:
    """Move this process to the cgroup, if there is one, until the end of the block."""
    if cgroup is None:
        yield
        return
    original = get_own_cgroup()
    (cgroup / "cgroup.procs").write_text(str(os.getpid()))
    try:
        yield
    finally:
        (original / "cgroup.procs").write_text(str(os.getpid()))


class Node(Host):
    """Routes between the pods, and translates cluster IPs as kube-proxy does."""

    def __init__(self, folder: Path, addresses: Addresses = IPV4) -> None:
        super().__init__(addresses.node_ip, folder)
        self.addresses = addresses
        self._family = "ip6" if addresses is IPV6 else "ip"
        self._backends: dict[str, Host | None] = {}
        self.run("ip", "address", "add", self.ip, "dev", "lo", *self._address_flags)
        self.run("tee", "/proc/sys/net/ipv4/ip_forward", stdin="1")
        if addresses is IPV6:
            self.run("tee", "/proc/sys/net/ipv6/conf/all/forwarding", stdin="1")
            self.run("tee", "/proc/sys/net/ipv6/conf/default/accept_dad", stdin="0")

    @property
    def _address_flags(self) -> list[str]:
        """Duplicate address detection would delay the use of an IPv6 address."""
        return ["nodad"] if self.addresses is IPV6 else []

    def create_container_cgroup(self) -> Path | None:
        """Return the cgroup for a new pod's processes. With kube-proxy, they need none."""
        return None

    def attach(self, pod: Host) -> None:
        link = f"pod{pod.pid}"
        flags = " ".join(self._address_flags)
        node_side = f"""
            link add {link} up type veth peer name eth0 netns {pod.pid}
            address add {self.ip} peer {pod.ip} dev {link} {flags}
        """
        pod_side = f"""
            link set eth0 up
            address add {pod.ip} peer {self.ip} dev eth0 {flags}
            route replace {self.ip} dev eth0
            route add default via {self.ip}
        """
        self.run("ip", "-batch", "-", stdin=node_side)
        pod.run("ip", "-batch", "-", stdin=pod_side)

    def set_backend(self, cluster_ip: str, pod: Host | None) -> None:
        """Lead the connections to a cluster IP to the pod. Without one, they fail."""
        self._backends[cluster_ip] = pod
        family = self._family
        lines = [
            f"add table {family} node",
            f"flush table {family} node",
            f"add chain {family} node services {{ type nat hook prerouting priority dstnat; }}",
        ]
        for ip, backend in self._backends.items():
            if backend is not None:
                lines.append(f"add rule {family} node services {family} daddr {ip} dnat to {backend.ip}")
        self.run("nft", "--file", "-", stdin="\n".join(lines))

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
