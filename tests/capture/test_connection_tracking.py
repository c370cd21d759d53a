"""A failed connection stays in the pod's conntrack table, where a later one with the same ports inherits its NAT."""

import asyncio
import select
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from meshq.core.registry.capture import CAPTURE_PORT, Endpoint
from meshq.http.sockets import get_original_destination
from meshq_sidecar.capture import rules
from tests.capture.network import IPV4, IPV6, TIMEOUT_SECONDS, Addresses, Host, Node
from tests.e2e.sidecar.namespaces import in_namespaces
from tests.support import ROOT
from tests.support.servers.processes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs_root, pytest.mark.needs_program("nft")]

FIN_WAIT2 = "05"
PROXY_PORT = 15001
SYN_INTERVAL_SECONDS = 1.0
OTHER_MESH_RULES = f"""
    add table inet other
    add chain inet other output {{ type nat hook output priority -100; }}
    add rule inet other output oif != lo meta l4proto tcp redirect to :{PROXY_PORT}
"""


@pytest.fixture(params=[IPV4, IPV6], ids=["IPv4", "IPv6"])
def addresses(request: pytest.FixtureRequest) -> Addresses:
    return request.param


@pytest.fixture
def service(addresses: Addresses) -> Endpoint:
    """A port of the node. Nothing listens there, so a connection that is not redirected is refused."""
    return addresses.node_ip, 8080


@pytest.fixture
def pod(addresses: Addresses, tmp_path: Path) -> Iterator[Host]:
    """A pod with the capture rules, in which the test's sockets are created."""
    in_namespaces("true")  # skips the test in a container that forbids namespaces
    with Node(tmp_path / "node", addresses) as node, Host(f"{addresses.pod_prefix}2", tmp_path / "pod") as host:
        node.attach(host)
        host.run("nft", "--file", str(ROOT / "sidecar" / "capture.nft"))
        with host.inside(), listen(addresses, CAPTURE_PORT):
            yield host


def listen(addresses: Addresses, port: int) -> socket.socket:
    if addresses is IPV6:
        return socket.create_server(("::1", port), family=socket.AF_INET6)
    return socket.create_server(("127.0.0.1", port))


@contextmanager
def outage(pod: Host, service: Endpoint) -> Iterator[None]:
    """Drop the service's resets before conntrack sees them."""
    # Resolves the node's link-layer address, so that no SYN waits for it until after the outage.
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(service, TIMEOUT_SECONDS)
    pod.run("nft", "add table inet outage; add chain inet outage input { type filter hook prerouting priority raw; }")
    pod.run("nft", "add rule inet outage input meta l4proto tcp drop")
    yield
    pod.run("nft", "delete table inet outage")


def test_app_that_binds_is_captured_after_direct_connections_have_failed(pod: Host, service: Endpoint) -> None:
    ports = range(40000, 40008)
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"{ports[0]} {ports[-1]}")  # also for IPv6

    async def fail_from_every_port() -> None:
        assert not any(await asyncio.gather(*(rules.can_connect(service, timeout=0.001) for _ in ports)))

    with outage(pod, service):
        assert rules.send_to_rules(rules.ADD, service)
        asyncio.run(fail_from_every_port())

    for port in ports:
        socket.create_connection(service, TIMEOUT_SECONDS, source_address=("", port)).close()


def test_direct_connection_follows_the_redirect_of_another_mesh_and_closes_cleanly(
    pod: Host, addresses: Addresses, service: Endpoint
) -> None:
    pod.run("nft", "--file", "-", stdin=OTHER_MESH_RULES)
    assert rules.send_to_rules(rules.ADD, service)
    with listen(addresses, PROXY_PORT) as proxy:
        assert asyncio.run(rules.can_connect(service, TIMEOUT_SECONDS))
        connection, _ = proxy.accept()

    def list_states() -> list[str]:
        return [each.state for each in rules.iter_tcp_sockets()]

    with connection:
        assert get_original_destination(connection) == service
        # From this state on, the kernel responds for the sidecar's closed socket, possibly without its priority.
        wait_for(lambda: FIN_WAIT2 in list_states(), TIMEOUT_SECONDS, "the ACK of the sidecar's FIN")
        connection.shutdown(socket.SHUT_WR)
        wait_for(lambda: set(list_states()).isdisjoint(rules.CLOSED_BY_PEER), TIMEOUT_SECONDS, "the last ACK")
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0


def test_destination_fails_closed_if_the_app_reuses_the_port_of_its_failed_connection(
    pod: Host, service: Endpoint
) -> None:
    source = (pod.ip, 40000)
    with outage(pod, service), pytest.raises(TimeoutError):
        socket.create_connection(service, timeout=0.1, source_address=source)
    assert rules.send_to_rules(rules.ADD_CLOSED, service)

    # A direct connection would be refused. Depending on its version, the kernel either reuses the conntrack entry, and
    # the rules drop the SYN, or replaces the entry, and they redirect it to the sidecar.
    with suppress(TimeoutError):
        socket.create_connection(service, timeout=0.1, source_address=source).close()


def test_destination_fails_closed_for_a_connection_that_is_still_repeating_its_syn(
    pod: Host, service: Endpoint
) -> None:
    """A repeated SYN keeps its conntrack entry on every kernel, so it skips the NAT chains."""
    with socket.socket(socket.AF_INET6 if ":" in pod.ip else socket.AF_INET) as client:
        client.setblocking(False)
        with outage(pod, service):
            client.connect_ex(service)
            assert rules.send_to_rules(rules.ADD_CLOSED, service)

        _, ended, _ = select.select([], [client], [], 2 * SYN_INTERVAL_SECONDS)
        assert not ended, "the service refused the connection, so the SYN reached it"
