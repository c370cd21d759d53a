"""The mesh's names, from a picture of it."""

from dataclasses import replace

import dns.name
import pytest
from dns.message import Message
from dns.rdatatype import RdataType as Kind

from meshq.core.registry.instances import EMPTY, State
from meshq.dns.names import MOST_RECORDS, NEGATIVE_TTL, Names
from meshq.dns.resolv import ClusterZone, Zone
from tests.support.dns_servers import instance, picture, rcode, texts

ZONE = Zone("mesh", 3600, v6=True)
SEEN = picture(
    instance("orders", "orders-a", "2.3.1", http="10.0.0.7:8080"),
    instance("orders", "orders-b", "1.4.0", State.UNHEALTHY, address="[fd00::7]:3600"),
    instance("orders", "orders-c", "2.3.0", State.DOWN, address="10.0.0.9:3600"),
    instance("host", "host-a", address="pod-7:3600"),
    billing=(1,),
)


def ask(name: str, kind: Kind = Kind.A, zone: Zone = ZONE) -> Message:
    found = Names(zone, SEEN).answer(dns.name.from_text(name), kind)
    assert found is not None
    return found


def assert_absent(answer: Message, status: str, zone: str = "mesh") -> None:
    assert (rcode(answer), answer.answer) == (status, [])
    (soa,) = answer.authority
    assert soa.to_text() == f"{zone}. {NEGATIVE_TTL} IN SOA {zone}. hostmaster.{zone}. 7 3600 600 86400 {NEGATIVE_TTL}"


@pytest.mark.parametrize("name", ["orders.mesh", "v2.orders.mesh", "v1.orders.mesh", "billing.mesh", "v1.billing.mesh"])
def test_a_service_is_on_loopback_whatever_its_instances_do(name: str) -> None:
    assert texts(ask(name)) == ["127.0.0.1"]
    assert texts(ask(name, Kind.AAAA)) == ["::1"]


def test_without_a_sidecar_on_v6_there_is_no_such_address() -> None:
    assert_absent(ask("orders.mesh", Kind.AAAA, ZONE._replace(v6=False)), "NOERROR")


@pytest.mark.parametrize(
    "name",
    [
        "unknown.mesh", "v3.orders.mesh", "v2.billing.mesh", "orders-c.orders.mesh", "nobody.orders.mesh", "x.v2.orders.mesh",
        "reply.mesh", "a_b.mesh", "_http._tcp.unknown.mesh", "_tcp.unknown.mesh", "_udp.orders.mesh", "_http.orders.mesh",
        "orders-b._http._tcp.orders.mesh", "_http._tcp.mesh", "orders\\046mesh.mesh", "\\255.mesh", "orders:80.mesh", "\\..mesh",
    ],
)  # fmt: skip
def test_what_is_not_there(name: str) -> None:
    for kind in (Kind.A, Kind.TXT, Kind.ANY, Kind.SRV):
        assert_absent(ask(name, kind), "NXDOMAIN")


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
def test_a_name_that_has_no_such_record(name: str, kind: Kind) -> None:
    assert_absent(ask(name, kind), "NOERROR")


def test_the_zone_has_an_authority() -> None:
    assert texts(ask("mesh", Kind.SOA)) == ["mesh. hostmaster.mesh. 7 3600 600 86400 1"]


def test_an_instance_is_where_it_says() -> None:
    assert texts(ask("orders-a.orders.mesh")) == ["10.0.0.7"]
    assert texts(ask("orders-b.orders.mesh", Kind.AAAA)) == ["fd00::7"]


def test_the_way_to_a_service_is_the_mesh() -> None:
    for host in ("orders.mesh", "v2.orders.mesh"):
        answer = ask(f"_http._tcp.{host}", Kind.SRV)
        assert texts(answer) == [f"0 0 3600 {host}."]
        assert [rrset.to_text() for rrset in answer.additional] == [
            f"{host}. 5 IN A 127.0.0.1",
            f"{host}. 5 IN AAAA ::1",
        ]


def test_the_way_to_one_instance_is_its_own_endpoint() -> None:
    assert texts(ask("_http._tcp.orders.mesh", Kind.PTR)) == ["orders-a._http._tcp.orders.mesh."]
    for name in ("orders-a._http._tcp.orders.mesh", "_http._tcp.orders-a.orders.mesh"):
        answer = ask(name, Kind.SRV)
        assert texts(answer) == ["0 0 8080 orders-a.orders.mesh."]
        assert [rrset.to_text() for rrset in answer.additional] == ["orders-a.orders.mesh. 5 IN A 10.0.0.7"]


def test_texts_tell_version_and_state() -> None:
    first = '"instance=orders-a" "version=2.3.1" "state=ready"'
    second = '"instance=orders-b" "version=1.4.0" "state=unhealthy"'
    assert texts(ask("orders.mesh", Kind.TXT)) == [first, second]
    assert texts(ask("_http._tcp.orders.mesh", Kind.TXT)) == [first, second]
    assert texts(ask("v1.orders.mesh", Kind.TXT)) == [second]
    assert texts(ask("orders-a.orders.mesh", Kind.TXT)) == [first]
    assert texts(ask("orders-a._http._tcp.orders.mesh", Kind.TXT)) == [first]
    assert_absent(ask("billing.mesh", Kind.TXT), "NOERROR")


def test_an_address_has_names() -> None:
    assert texts(ask("7.0.0.10.in-addr.arpa", Kind.PTR)) == ["orders-a.orders.mesh."]
    nibbles = ".".join(reversed("fd000000000000000000000000000007"))
    assert texts(ask(f"{nibbles}.ip6.arpa", Kind.PTR)) == ["orders-b.orders.mesh."]
    assert texts(ask("1.0.0.127.in-addr.arpa", Kind.PTR)) == ["localhost."]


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
def test_what_is_not_ours(name: str, kind: Kind) -> None:
    assert Names(ZONE, SEEN).answer(dns.name.from_text(name), kind) is None


def test_any_is_answered_with_next_to_nothing() -> None:
    answer = ask("orders.mesh", Kind.ANY)
    assert [rrset.to_text() for rrset in answer.answer] == ['orders.mesh. 5 IN HINFO "RFC8482" ""']


def test_localhost_needs_nobody() -> None:
    assert texts(ask("localhost")) == ["127.0.0.1"]
    assert texts(ask("v2.orders.localhost", Kind.AAAA)) == ["::1"]
    assert_absent(ask("localhost", Kind.TXT), "NOERROR", "localhost")


def test_before_the_first_picture() -> None:
    names = Names(ZONE._replace(cluster=ClusterZone("shop")), EMPTY)
    early = names.answer(dns.name.from_text("orders.mesh"), Kind.A)
    assert early is not None
    assert (rcode(early), early.authority) == ("SERVFAIL", [])
    # The registry itself is looked up by such a name.
    assert names.answer(dns.name.from_text("orders.shop.svc.cluster.local"), Kind.A) is None
    stale = Names(ZONE, replace(SEEN, stale=True))
    assert stale.answer(dns.name.from_text("orders.mesh"), Kind.A) is not None


class TestCapture:
    ZONE = ZONE._replace(cluster=ClusterZone("shop"), spared=frozenset({"host"}))
    FORMS = ("{}", "{}.shop", "{}.shop.svc", "{}.shop.svc.cluster.local")

    @pytest.mark.parametrize("form", FORMS)
    def test_the_clusters_names_of_the_meshs_services(self, form: str) -> None:
        name = form.format("orders")
        assert texts(ask(name, Kind.A, self.ZONE)) == ["127.0.0.1"]
        assert texts(ask(name, Kind.AAAA, self.ZONE)) == ["::1"]
        assert_absent(ask(name, Kind.TXT, self.ZONE), "NOERROR", name)
        assert self.ZONE.captured(name, SEEN) == "orders"

    @pytest.mark.parametrize("service", ["unknown", "host", "kubernetes"])
    @pytest.mark.parametrize("form", FORMS)
    def test_others_are_left_to_the_cluster(self, service: str, form: str) -> None:
        name = form.format(service)
        assert Names(self.ZONE, SEEN).answer(dns.name.from_text(name), Kind.A) is None
        assert self.ZONE.captured(name, SEEN) is None

    def test_a_dot_inside_a_label_separates_nothing(self) -> None:
        assert Names(self.ZONE, SEEN).answer(dns.name.from_text("orders\\046shop"), Kind.A) is None


def test_an_answer_has_an_end() -> None:
    crowd = picture(*(instance("orders", f"orders-{n:04}", http=f"10.0.{n // 250}.1:80") for n in range(1000)))
    for name, kind in (
        ("orders.mesh", Kind.TXT),
        ("_http._tcp.orders.mesh", Kind.PTR),
        ("1.0.0.10.in-addr.arpa", Kind.PTR),
    ):
        answer = Names(ZONE, crowd).answer(dns.name.from_text(name), kind)
        assert answer is not None
        assert len(texts(answer)) == MOST_RECORDS
