"""Tests of resolv.conf parsing and Kubernetes Service name matching."""

import pytest

from meshq.dns.resolv import (
    ClusterZone,
    ResolvConf,
    detect_cluster_zone,
    filter_upstream_servers,
    parse_cluster_name,
    parse_resolv_conf,
)

POD_RESOLV_CONF = """\
# written by the kubelet
search shop.svc.cluster.local svc.cluster.local cluster.local eu-west-1.compute.internal
nameserver 127.0.0.1
nameserver 10.96.0.10
options ndots:5
"""


def test_pod_resolv_conf_yields_servers_and_cluster_zone() -> None:
    conf = parse_resolv_conf(POD_RESOLV_CONF)
    assert conf.servers == ("127.0.0.1", "10.96.0.10")
    assert detect_cluster_zone(conf.search_domains) == ClusterZone("shop", "cluster.local")


@pytest.mark.parametrize(
    ("text", "servers", "search"),
    [
        ("", (), ()),
        ("nameserver", (), ()),
        ("nameserver host.example", (), ()),
        ("; nameserver 10.0.0.1\n#nameserver 10.0.0.2\n", (), ()),
        ("nameserver\t10.0.0.1   # comment\r\nnameserver fe80::1%eth0", ("10.0.0.1", "fe80::1%eth0"), ()),
        ("nameserver 1.1.1.1\n" * 5, ("1.1.1.1",) * 3, ()),
        ("search a.example\ndomain B.Example.", (), ("b.example",)),
        ("search .", (), ()),
        ("\0\udcff nonsense", (), ()),
    ],
)
def test_unusual_resolv_conf_contents_are_tolerated(
    text: str, servers: tuple[str, ...], search: tuple[str, ...]
) -> None:
    assert parse_resolv_conf(text) == ResolvConf(servers, search)


def test_own_address_is_excluded_from_upstream_servers() -> None:
    servers = ("127.0.0.1", "::1", "0.0.0.0", "::ffff:127.0.0.1", "127.0.0.53", "10.96.0.10")
    assert filter_upstream_servers(servers, 53) == ("127.0.0.53", "10.96.0.10")
    # the sidecar is not on port 53, so these are other servers
    assert filter_upstream_servers(servers, 3602) == servers


@pytest.mark.parametrize(
    ("search", "cluster"),
    [
        ((), ClusterZone(None)),
        (("example.com",), ClusterZone(None)),
        (("svc.cluster.local", "cluster.local"), ClusterZone(None)),
        (("corp.example", "pay.svc.k8s.example"), ClusterZone("pay", "k8s.example")),
    ],
)
def test_cluster_zone_is_detected_from_search_list(search: tuple[str, ...], cluster: ClusterZone) -> None:
    assert detect_cluster_zone(search) == cluster


@pytest.mark.parametrize(
    ("name", "service"),
    [
        ("orders", "orders"),
        ("orders.shop", "orders"),
        ("orders.shop.svc", "orders"),
        ("orders.shop.svc.cluster.local", "orders"),
        ("orders.other", None),
        ("orders.other.svc.cluster.local", None),
        ("orders.com", None),
        ("orders.shop.svc.cluster.local.example", None),
        ("orders.shop.pod.cluster.local", None),
        ("v2.orders.shop.svc.cluster.local", None),
        ("svc.cluster.local", None),
        ("", None),
    ],
)
def test_kubernetes_dns_name_maps_to_service_only_in_pod_namespace(name: str, service: str | None) -> None:
    assert parse_cluster_name(name, ClusterZone("shop")) == service


@pytest.mark.parametrize(
    ("name", "service"),
    [
        ("orders", "orders"),
        ("orders.com", None),
        ("orders.any.svc", "orders"),
        ("orders.any.svc.cluster.local", "orders"),
        ("orders.any.svc.k8s.example", None),
    ],
)
def test_only_unambiguous_kubernetes_names_match_when_pod_namespace_is_unknown(name: str, service: str | None) -> None:
    assert parse_cluster_name(name, ClusterZone(None)) == service
