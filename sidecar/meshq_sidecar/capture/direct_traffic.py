"""Detects clients that reach the app without the mesh. Their requests cannot wake it from zero replicas."""

from collections.abc import Collection

from meshq_sidecar.capture.rules import iter_tcp_sockets, parse_address, send_to_rules

ADD_MONITOR = b"meshq:m\n"
IS_VISITED = b"meshq:?\n"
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
        monitors = set[str]()
        peers_by_port = {f"{port:04X}": clients for port in app_ports} | {self._admin_port: monitors}
        for local, remote, _ in iter_tcp_sockets():
            local_host, local_port = local.split(":")
            remote_host, remote_port = remote.split(":")
            if local_port in peers_by_port and remote_port != "0000" and remote_host != local_host:
                peers_by_port[local_port].add(remote_host)
        for address in set(map(parse_address, monitors)) - self._monitors:
            if len(self._monitors) < MAX_MONITORS:
                self._monitors.add(address)
                send_to_rules(ADD_MONITOR, (address, 1))
        has_clients = not self._monitors.issuperset(map(parse_address, clients))
        return has_clients or any(send_to_rules(IS_VISITED, ("127.0.0.1", port)) for port in app_ports)
