"""Tests of resolv.conf parsing."""

import pytest

from meshq.dns.resolv import filter_upstream_servers, parse_nameservers


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        ("search shop.svc.cluster.local\nnameserver 127.0.0.1\nnameserver 10.96.0.10\n", ("127.0.0.1", "10.96.0.10")),
        ("nameserver", ()),
        ("nameserver host.example", ()),
        ("; nameserver 10.0.0.1\n#nameserver 10.0.0.2\n", ()),
        ("nameserver\t10.0.0.1   # comment\r\nnameserver fe80::1%eth0", ("10.0.0.1", "fe80::1%eth0")),
        ("nameserver 1.1.1.1\n" * 5, ("1.1.1.1",) * 3),
        ("\0\udcff nonsense", ()),
    ],
)
def test_valid_nameservers_are_read(text: str, servers: tuple[str, ...]) -> None:
    assert parse_nameservers(text) == servers


def test_own_address_is_excluded_from_upstream_servers() -> None:
    servers = ("127.0.0.1", "::1", "0.0.0.0", "::ffff:127.0.0.1", "127.0.0.53", "10.96.0.10")
    assert filter_upstream_servers(servers, 53) == ("127.0.0.53", "10.96.0.10")
    # the sidecar is not on port 53, so these are other servers
    assert filter_upstream_servers(servers, 3602) == servers
