"""Detects clients that reach the app without the mesh. Their requests cannot wake it from zero replicas."""

from collections.abc import Collection

from meshq_sidecar.capture.rules import iter_tcp_sockets, parse_endpoint, send_to_rules

ADD_MONITOR, IS_VISITED = b"meshq:m\n", b"meshq:?\n"
MAX_MONITORS = 64


class DirectTraffic:
    """Asks the capture rules for new connections, and reads the pod's TCP sockets for open ones.

    In a pod without rules, it sees a closed connection only if the app has closed it first (TIME_WAIT).
    A host that connects to the sidecar's admin port, as the kubelet and Prometheus do, does not count as a client.
    """

    def __init__(self, admin_port: int) -> None:
        self._admin_port = f"{admin_port:04X}"
        self._monitors: set[str] = set()

    def is_present(self, app_ports: Collection[int]) -> bool:
        clients = set[str]()
        peers = {f"{port:04X}": clients for port in app_ports} | {self._admin_port: set()}
        for local, remote, _ in iter_tcp_sockets():
            if (port := local[-4:]) in peers and not remote.endswith(":0000") and remote[:-5] != local[:-5]:
                peers[port].add(remote[:-5])
        for address in set(map(_parse_address, peers[self._admin_port])) - self._monitors:
            if len(self._monitors) < MAX_MONITORS:
                self._monitors.add(address)
                send_to_rules(ADD_MONITOR, (address, 1))
        has_clients = not self._monitors.issuperset(map(_parse_address, clients))
        return has_clients or any(send_to_rules(IS_VISITED, ("127.0.0.1", port)) for port in app_ports)


def _parse_address(text: str) -> str:
    return parse_endpoint(f"{text}:0")[0]
