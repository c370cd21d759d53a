"""A failed connection stays in the pod's conntrack table, where a later one with the same ports inherits its NAT."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshq.core.registry.capture import CAPTURE_PORT
from meshq.http.sockets import SIDECAR_PRIORITY, SO_PRIORITY
from meshq_sidecar.capture import rules
from tests.capture.network import TIMEOUT_SECONDS, Host
from tests.e2e.sidecar.namespaces import in_namespaces
from tests.support import ROOT

pytestmark = [pytest.mark.long, pytest.mark.needs_root, pytest.mark.needs_program("nft")]

SERVICE = ("127.0.0.2", 8080)


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[Host]:
    """A pod with the capture rules. Nothing listens at `SERVICE`, so a connection that escapes them is refused."""
    in_namespaces("true")  # skips the test in a container that forbids namespaces
    with Host("127.0.0.1", tmp_path / "pod") as host, host.inside(), socket.create_server(("127.0.0.1", CAPTURE_PORT)):
        host.run("nft", "--file", str(ROOT / "sidecar" / "capture.nft"))
        yield host


@contextmanager
def outage(pod: Host) -> Iterator[None]:
    pod.run("nft", "add table inet outage; add chain inet outage input { type filter hook input priority 0; }")
    pod.run("nft", "add rule inet outage input drop")
    yield
    pod.run("nft", "delete table inet outage")


@pytest.mark.parametrize("port_range", ["40000 40063", "40001 40064"])
def test_app_is_captured_after_direct_connections_have_failed(pod: Host, port_range: str) -> None:
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(port_range)
    assert rules.send_to_rules(rules.ADD, SERVICE)
    with outage(pod):
        for _ in range(100):
            assert not asyncio.run(rules.can_connect(SERVICE, timeout=0.001))

    for _ in range(16):
        socket.create_connection(SERVICE, TIMEOUT_SECONDS).close()


def test_direct_connection_avoids_reserved_ports_and_lets_the_app_listen(pod: Host) -> None:
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("40000 40015")
    Path("/proc/sys/net/ipv4/ip_local_reserved_ports").write_text("40001,40005-40015")
    with socket.create_server(SERVICE) as service:
        assert asyncio.run(rules.can_connect(SERVICE, TIMEOUT_SECONDS))
        connection, (_, source_port) = service.accept()
        connection.close()

    assert source_port == 40003
    socket.create_server(("", source_port)).close()


def test_destination_fails_closed_if_the_app_reuses_the_port_of_a_failed_connection(pod: Host) -> None:
    assert rules.send_to_rules(rules.ADD_CLOSED, SERVICE)
    with outage(pod), socket.socket() as direct:
        direct.setsockopt(socket.SOL_SOCKET, SO_PRIORITY, SIDECAR_PRIORITY)
        direct.settimeout(0.1)
        assert direct.connect_ex(SERVICE) != 0
        source = direct.getsockname()

    with pytest.raises(TimeoutError):
        socket.create_connection(SERVICE, timeout=0.1, source_address=source)
