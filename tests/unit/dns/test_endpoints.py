"""Parsing the endpoints that an instance registers."""

import pytest

from meshq.dns.names import get_http_port, get_instance_ips
from tests.support.dns_servers import make_instance


@pytest.mark.parametrize(
    ("endpoint", "ips", "port"),
    [
        ("10.0.0.7:8080", ["10.0.0.7"], 8080),
        ("10.0.0.7", ["10.0.0.7"], None),
        ("http://10.0.0.7:8080/x", ["10.0.0.7"], 8080),
        ("[FD00::7]:80", ["fd00::7"], 80),
        ("fd00::7", ["fd00::7"], None),
        ("https://[fd00::7]/", ["fd00::7"], None),
        ("[::ffff:10.0.0.7]:80", ["10.0.0.7"], 80),
        ("127.0.0.1:80", ["127.0.0.1"], 80),
        ("pod-7:80", [], 80),
        ("db..example:80", [], None),
        ("0.0.0.0:80", [], None),
        ("224.0.0.1:80", [], None),
        ("fe80::1%eth0", [], None),
        ("http://[", [], None),
        ("[fd00::7", [], None),
        ("10.0.0.7:99999", [], None),
        ("", [], None),
    ],
)
def test_endpoint_is_parsed_into_ip_addresses_and_port(endpoint: str, ips: list[str], port: int | None) -> None:
    registered = make_instance("orders", "a", http=endpoint)
    assert get_instance_ips(registered) == ips
    assert get_http_port(registered) == port
    assert get_instance_ips(make_instance("orders", "a", address=endpoint)) == ips


def test_app_endpoints_take_precedence_over_sidecar_address_and_are_deduplicated() -> None:
    several = make_instance(
        "orders", "a", address="10.0.0.1:3600", http="10.0.0.7:80", grpc="10.0.0.7:81", more="[fd00::7]:1"
    )
    assert get_instance_ips(several) == ["10.0.0.7", "fd00::7"]
    assert get_instance_ips(make_instance("orders", "a", address="10.0.0.1:3600", http="pod:80")) == ["10.0.0.1"]
    assert get_http_port(make_instance("orders", "a", grpc="10.0.0.7:81")) is None
