"""Tests of resolving mesh names from a registry snapshot."""

from dataclasses import replace

import dns.name
import pytest
from dns.message import Message
from dns.rdatatype import RdataType as Kind

from meshq.core.registry.instances import EMPTY_SNAPSHOT, InstanceState
from meshq.dns.names import MAX_RECORDS_PER_ANSWER, NEGATIVE_TTL_SECONDS, MeshResolver
from meshq.dns.resolv import UnreadServiceError, Zone
from tests.support.dns_servers import make_instance, make_snapshot, rcode, record_texts

ZONE = Zone("mesh", 3600, has_ipv6=True)
SNAPSHOT = make_snapshot(
    make_instance("orders", "orders-a", "2.3.1", http="10.0.0.7:8080"),
    make_instance("orders", "orders-b", "1.4.0", InstanceState.UNHEALTHY, address="[fd00::7]:3600"),
    make_instance("orders", "orders-c", "2.3.0", InstanceState.DOWN, address="10.0.0.9:3600"),
    make_instance("host", "host-a", address="pod-7:3600"),
    billing=(1,),
)


def resolve(name: str, kind: Kind = Kind.A, zone: Zone = ZONE) -> Message:
    response = MeshResolver(zone, SNAPSHOT).resolve(dns.name.from_text(name), kind)
    assert response is not None
    return response


def assert_negative_response(response: Message, status: str, zone: str = "mesh") -> None:
    assert (rcode(response), response.answer) == (status, [])
    (soa,) = response.authority
    assert (
        soa.to_text()
        == f"{zone}. {NEGATIVE_TTL_SECONDS} IN SOA {zone}. hostmaster.{zone}. 7 3600 600 86400 {NEGATIVE_TTL_SECONDS}"
    )


@pytest.mark.parametrize("name", ["orders.mesh", "v2.orders.mesh", "v1.orders.mesh", "billing.mesh", "v1.billing.mesh"])
def test_service_name_resolves_to_loopback_even_without_ready_instances(name: str) -> None:
    assert record_texts(resolve(name)) == ["127.0.0.1"]
    assert record_texts(resolve(name, Kind.AAAA)) == ["::1"]


def test_aaaa_query_returns_no_records_without_ipv6() -> None:
    assert_negative_response(resolve("orders.mesh", Kind.AAAA, ZONE._replace(has_ipv6=False)), "NOERROR")


@pytest.mark.parametrize(
    "name",
    [
        "unknown.mesh", "v3.orders.mesh", "v2.billing.mesh", "orders-c.orders.mesh", "nobody.orders.mesh", "x.v2.orders.mesh",
        "reply.mesh", "a_b.mesh", "_http._tcp.unknown.mesh", "_tcp.unknown.mesh", "_udp.orders.mesh", "_http.orders.mesh",
        "orders-b._http._tcp.orders.mesh", "_http._tcp.mesh", "orders\\046mesh.mesh", "\\255.mesh", "orders:80.mesh", "\\..mesh",
    ],
)  # fmt: skip
def test_unknown_mesh_name_returns_nxdomain(name: str) -> None:
    for kind in (Kind.A, Kind.TXT, Kind.ANY, Kind.SRV):
        assert_negative_response(resolve(name, kind), "NXDOMAIN")


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("orders.mesh", Kind.SRV),
        ("orders.mesh", Kind.MX),
        ("mesh", Kind.A),
        ("_tcp.orders.mesh", Kind.SRV),
        ("_http._tcp.orders.mesh", Kind.A),
        ("_http._tcp.orders-b.orders.mesh", Kind.SRV),
        ("orders-a.orders.mesh", Kind.AAAA),
        ("host-a.host.mesh", Kind.A),
    ],
)
def test_existing_name_without_requested_type_returns_no_records(name: str, kind: Kind) -> None:
    assert_negative_response(resolve(name, kind), "NOERROR")


def test_zone_apex_has_soa_record() -> None:
    assert record_texts(resolve("mesh", Kind.SOA)) == ["mesh. hostmaster.mesh. 7 3600 600 86400 1"]


def test_instance_name_resolves_to_registered_address() -> None:
    assert record_texts(resolve("orders-a.orders.mesh")) == ["10.0.0.7"]
    assert record_texts(resolve("orders-b.orders.mesh", Kind.AAAA)) == ["fd00::7"]


def test_service_srv_record_points_to_local_sidecar() -> None:
    for host in ("orders.mesh", "v2.orders.mesh"):
        response = resolve(f"_http._tcp.{host}", Kind.SRV)
        assert record_texts(response) == [f"0 0 3600 {host}."]
        assert [rrset.to_text() for rrset in response.additional] == [
            f"{host}. 5 IN A 127.0.0.1",
            f"{host}. 5 IN AAAA ::1",
        ]


def test_instance_srv_record_points_to_instance_endpoint() -> None:
    assert record_texts(resolve("_http._tcp.orders.mesh", Kind.PTR)) == ["orders-a._http._tcp.orders.mesh."]
    for name in ("orders-a._http._tcp.orders.mesh", "_http._tcp.orders-a.orders.mesh"):
        response = resolve(name, Kind.SRV)
        assert record_texts(response) == ["0 0 8080 orders-a.orders.mesh."]
        assert [rrset.to_text() for rrset in response.additional] == ["orders-a.orders.mesh. 5 IN A 10.0.0.7"]


def test_txt_records_contain_version_and_state() -> None:
    first = '"instance=orders-a" "version=2.3.1" "state=ready"'
    second = '"instance=orders-b" "version=1.4.0" "state=unhealthy"'
    assert record_texts(resolve("orders.mesh", Kind.TXT)) == [first, second]
    assert record_texts(resolve("_http._tcp.orders.mesh", Kind.TXT)) == [first, second]
    assert record_texts(resolve("v1.orders.mesh", Kind.TXT)) == [second]
    assert record_texts(resolve("orders-a.orders.mesh", Kind.TXT)) == [first]
    assert record_texts(resolve("orders-a._http._tcp.orders.mesh", Kind.TXT)) == [first]
    assert_negative_response(resolve("billing.mesh", Kind.TXT), "NOERROR")


def test_reverse_lookup_returns_instance_name() -> None:
    assert record_texts(resolve("7.0.0.10.in-addr.arpa", Kind.PTR)) == ["orders-a.orders.mesh."]
    nibbles = ".".join(reversed("fd000000000000000000000000000007"))
    assert record_texts(resolve(f"{nibbles}.ip6.arpa", Kind.PTR)) == ["orders-b.orders.mesh."]
    assert record_texts(resolve("1.0.0.127.in-addr.arpa", Kind.PTR)) == ["localhost."]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("9.0.0.10.in-addr.arpa", Kind.PTR),  # down
        ("8.0.0.10.in-addr.arpa", Kind.PTR),
        ("0.0.10.in-addr.arpa", Kind.PTR),
        ("07.0.0.10.in-addr.arpa", Kind.PTR),
        ("256.0.0.10.in-addr.arpa", Kind.PTR),
        ("77" + ".0" * 29 + ".d.f.ip6.arpa", Kind.PTR),
        ("7.0.0.10.in-addr.arpa", Kind.A),
        ("x.0.0.10.in-addr.arpa", Kind.PTR),
        ("0.ip6.arpa", Kind.PTR),
        ("zz" + ".0" * 31 + ".ip6.arpa", Kind.PTR),
        ("z" + ".0" * 31 + ".ip6.arpa", Kind.PTR),
        ("arpa", Kind.PTR),
        ("example.com", Kind.A),
        ("orders.mesh.example", Kind.A),
        ("orders", Kind.A),
        ("orders.shop.svc.cluster.local", Kind.A),
        ("", Kind.A),
    ],
)
def test_non_mesh_name_is_not_resolved_locally(name: str, kind: Kind) -> None:
    assert MeshResolver(ZONE, SNAPSHOT).resolve(dns.name.from_text(name), kind) is None


def test_any_query_returns_minimal_hinfo_record() -> None:
    response = resolve("orders.mesh", Kind.ANY)
    assert [rrset.to_text() for rrset in response.answer] == ['orders.mesh. 5 IN HINFO "RFC8482" ""']


def test_localhost_is_resolved_locally() -> None:
    assert record_texts(resolve("localhost")) == ["127.0.0.1"]
    assert record_texts(resolve("v2.orders.localhost", Kind.AAAA)) == ["::1"]
    assert_negative_response(resolve("localhost", Kind.TXT), "NOERROR", "localhost")


def test_mesh_names_are_not_answered_before_first_snapshot() -> None:
    names = MeshResolver(ZONE, EMPTY_SNAPSHOT)
    with pytest.raises(UnreadServiceError):
        names.resolve(dns.name.from_text("orders.mesh"), Kind.A)
    # The registry itself is resolved by such a name.
    assert names.resolve(dns.name.from_text("orders.shop.svc.cluster.local"), Kind.A) is None
    stale = MeshResolver(ZONE, replace(SNAPSHOT, stale=True))
    assert stale.resolve(dns.name.from_text("orders.mesh"), Kind.A) is not None


def test_records_per_response_are_limited() -> None:
    large_snapshot = make_snapshot(
        *(make_instance("orders", f"orders-{n:04}", http=f"10.0.{n // 250}.1:80") for n in range(1000))
    )
    for name, kind in (
        ("orders.mesh", Kind.TXT),
        ("_http._tcp.orders.mesh", Kind.PTR),
        ("1.0.0.10.in-addr.arpa", Kind.PTR),
    ):
        response = MeshResolver(ZONE, large_snapshot).resolve(dns.name.from_text(name), kind)
        assert response is not None
        assert len(record_texts(response)) == MAX_RECORDS_PER_ANSWER


def test_srv_record_of_a_component_points_to_its_registered_host_name() -> None:
    resolver = MeshResolver(ZONE, make_snapshot(make_instance("ledger", "writer", http="Ledger.db.example:8123")))

    (name,) = record_texts(resolver.resolve(dns.name.from_text("_http._tcp.ledger.mesh"), Kind.PTR))
    response = resolver.resolve(dns.name.from_text(name), Kind.SRV)

    assert (record_texts(response), response.additional) == (["0 0 8123 ledger.db.example."], [])
