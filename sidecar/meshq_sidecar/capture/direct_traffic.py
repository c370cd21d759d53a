"""Detects clients that reach the app without the mesh. Their requests cannot wake it from zero replicas."""

from collections.abc import Collection

from meshq_sidecar.capture.rules import iter_tcp_sockets, parse_address, send_to_rules

ADD_MONITOR = b"meshq:m\n"
"""The command that makes the rules ignore the connections from a host (see `rules.send_to_rules`)."""
IS_VISITED = b"meshq:?\n"
"""A query, which the rules acknowledge only if another host has connected to the port in the last minute."""
MAX_MONITORS = 64
_ANY_PORT = 1
"""The port for `ADD_MONITOR`, which uses only the address."""
_LISTENING_REMOTE_PORT = "0000"


class DirectTraffic:
    """Asks the capture rules for new connections, and reads the pod's TCP sockets for open ones.

    In a pod without rules, it sees a closed connection only if the app has closed it first (TIME_WAIT).
    A host that connects to the sidecar's admin port, as the kubelet and Prometheus do, is a *monitor*, not a client.
    """

    def __init__(self, admin_port: int) -> None:
        self._admin_port = f"{admin_port:04X}"
        self._monitors: set[str] = set()

    def is_present(self, app_ports: Collection[int]) -> bool:
        """Return whether the app has or recently had a direct client. Also report new monitors to the rules."""
        clients, monitors = self._list_peers(app_ports)
        for address in monitors - self._monitors:
            if len(self._monitors) < MAX_MONITORS:
                self._monitors.add(address)
                send_to_rules(ADD_MONITOR, (address, _ANY_PORT))
        if clients - self._monitors:
            return True
        return any(send_to_rules(IS_VISITED, ("127.0.0.1", port)) for port in app_ports)

    def _list_peers(self, app_ports: Collection[int]) -> tuple[set[str], set[str]]:
        """Return the addresses of the other hosts that are connected to the app, and of those on the admin port."""
        hex_app_ports = {f"{port:04X}" for port in app_ports}
        clients = set[str]()
        monitors = set[str]()
        for tcp_socket in iter_tcp_sockets():
            local_host, local_port = tcp_socket.local.split(":")
            remote_host, remote_port = tcp_socket.remote.split(":")
            if remote_port == _LISTENING_REMOTE_PORT or remote_host == local_host:
                continue
            if local_port == self._admin_port:
                monitors.add(remote_host)
            elif local_port in hex_app_ports:
                clients.add(remote_host)
        return set(map(parse_address, clients)), set(map(parse_address, monitors))
