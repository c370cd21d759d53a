"""Mesh DNS of real sidecars, asked as people ask (dig, Debian's bind9-dnsutils), by dnspython and by the system's own resolver."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.resolver
import pytest

from tests.e2e.sidecar.namespaces import in_namespaces
from tests.support.processes.pods import PATIENCE, ProcessMesh, ask, mesh
from tests.support.servers.processes import LOOPBACK, free_port
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisDatabases
from tests.support.servers.requirements import require_program

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]


def dig(port: int, *words: str) -> str:
    """What dig prints, without its comments on the way there and back."""
    command = [require_program("dig"), f"@{LOOPBACK}", "-p", str(port), "+tries=1", "+time=20", *words]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE).stdout


def short(port: int, *words: str) -> list[str]:
    return dig(port, "+short", *words).splitlines()


class Services:
    def __init__(self, found: ProcessMesh) -> None:
        self.mesh = found
        self.old = found.pod("orders", service_version="1.4.0")
        self.new = found.pod("orders", service_version="2.3.1")
        self.host_port = free_port()
        self.shop = found.sidecar("shop", host_ports=str(self.host_port), dns_capture="1")
        for sidecar in (self.old.sidecar, self.new.sidecar, self.shop):
            sidecar.wait_ready()
        self.shop.wait(lambda: len(self.ready()) == 2, "both in the picture")

    @property
    def port(self) -> int:
        return self.shop.dns_port

    def ready(self) -> list[dict[str, str]]:
        return [each for each in self.shop.instances("orders") if each["state"] == "ready"]

    def pod(self, version: str) -> dict[str, str]:
        (found,) = [each for each in self.ready() if each["version"] == version]
        return found


@pytest.fixture(scope="module")
def services(
    rabbitmq: Cluster, redis_server: RedisDatabases, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Services]:
    vhost = rabbitmq.new_vhost()
    with mesh(rabbitmq.url(vhost), redis_server.new_database(), tmp_path_factory.mktemp("mesh")) as found:
        yield Services(found)
    rabbitmq.delete_vhost(vhost)


# --- dig --------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [(), ("+tcp",), ("+noedns",), ("+bufsize=512",), ("+nocookie",), ("+dnssec",)])
def test_dig_finds_services(services: Services, options: tuple[str, ...]) -> None:
    for name in ("orders.mesh", "v1.orders.mesh", "V2.Orders.Mesh", "shop.mesh"):
        said = dig(services.port, *options, name, "A")
        assert "status: NOERROR" in said
        assert re.search(rf"^{name}\.\s+5\s+IN\s+A\s+127\.0\.0\.1$", said, re.MULTILINE)
        assert re.search(r"flags: qr aa rd( ad)? ra;", said)


def test_dig_finds_v6_where_the_sidecar_listens_there(services: Services) -> None:
    listens = (
        f"[::1]:{services.port}"
        in subprocess.run([require_program("ss"), "-uln"], capture_output=True, text=True, check=True).stdout
    )
    said = dig(services.port, "orders.mesh", "AAAA")
    assert "status: NOERROR" in said
    assert ("::1" in short(services.port, "orders.mesh", "AAAA")) is listens
    assert ("SOA" in said) is not listens


def test_dig_is_told_what_is_not_there(services: Services) -> None:
    for name in ("unknown.mesh", "v9.orders.mesh", "nobody.orders.mesh"):
        said = dig(services.port, name)
        assert "status: NXDOMAIN" in said
        assert re.search(r"^mesh\.\s+1\s+IN\s+SOA\s", said, re.MULTILINE)
    said = dig(services.port, "orders.mesh", "MX")
    assert "status: NOERROR" in said
    assert "ANSWER: 0" in said


def test_dig_finds_the_way_to_a_service(services: Services) -> None:
    assert short(services.port, "_http._tcp.orders.mesh", "SRV") == [f"0 0 {services.host_port} orders.mesh."]
    assert short(services.port, "_http._tcp.v1.orders.mesh", "SRV") == [f"0 0 {services.host_port} v1.orders.mesh."]


def test_dig_finds_instances(services: Services) -> None:
    pod = services.pod("2.3.1")
    name = f"{pod['id']}.orders.mesh"
    host, _, _ = pod["address"].rpartition(":")
    kind, address = ("AAAA", host.strip("[]")) if "[" in host else ("A", host)
    assert short(services.port, name, kind) == [address]
    assert short(services.port, name, "TXT") == [f'"instance={pod["id"]}" "version=2.3.1" "state=ready"']
    assert len(short(services.port, "orders.mesh", "TXT")) == 2
    assert f"{name}." in short(services.port, "-x", address)
    said = short(services.port, f"_http._tcp.{name}", "SRV")
    assert said == [f"0 0 {services.new.app.port} {name}."]
    assert f"{pod['id']}._http._tcp.orders.mesh." in short(services.port, "_http._tcp.orders.mesh", "PTR")


def test_dig_gets_next_to_nothing_for_any(services: Services) -> None:
    assert short(services.port, "orders.mesh", "ANY", "+notcp") == ['"RFC8482" ""']


def test_dig_is_refused_other_classes_and_versions(services: Services) -> None:
    assert "status: REFUSED" in dig(services.port, "version.bind", "TXT", "CH")
    assert "status: BADVERS" in dig(services.port, "+edns=9", "+noednsnegotiation", "orders.mesh")
    assert "status: NOTIMP" in dig(services.port, "+opcode=STATUS", "orders.mesh")


# --- dnspython --------------------------------------------------------------------------------------------------------------------


def resolver(port: int) -> dns.resolver.Resolver:
    found = dns.resolver.Resolver(configure=False)
    found.nameservers, found.port = [LOOPBACK], port
    return found


@pytest.mark.parametrize("tcp", [False, True])
def test_a_resolver_library_finds_them_too(services: Services, tcp: bool) -> None:
    found = resolver(services.port)
    assert [r.address for r in found.resolve("orders.mesh", "A", tcp=tcp)] == [LOOPBACK]
    (srv,) = found.resolve("_http._tcp.orders.mesh", "SRV", tcp=tcp)
    assert (srv.target.to_text(), srv.port) == ("orders.mesh.", services.host_port)
    states = {b"version=1.4.0", b"version=2.3.1", b"state=ready"}
    texts = [set(r.strings) & states for r in found.resolve("orders.mesh", "TXT", tcp=tcp)]
    assert {frozenset(text) for text in texts} == {frozenset({v, b"state=ready"}) for v in states - {b"state=ready"}}
    with pytest.raises(dns.resolver.NXDOMAIN):
        found.resolve("unknown.mesh", "A", tcp=tcp)
    with pytest.raises(dns.resolver.NoAnswer):
        found.resolve("orders.mesh", "MX", tcp=tcp)


def test_queries_are_counted(services: Services) -> None:
    before = services.shop.metric("dns_queries_total", result="unknown")
    short(services.port, "nobody.mesh")
    assert services.shop.metric("dns_queries_total", result="unknown") == before + 1
    about = json.loads(ask(services.shop.port, "/v1/self").body)["dns"]
    assert (about["port"], about["capture"] is not None) == (services.port, True)


# --- by Host ----------------------------------------------------------------------------------------------------------------------


def test_host_ports_take_names_of_services(services: Services) -> None:
    for host, version in (("orders.mesh", "2.3.1"), ("v1.orders.mesh:80", "1.4.0"), ("orders", "2.3.1")):
        answer = ask(services.host_port, "/", headers={"Host": host})
        assert answer.status == 200
        assert answer.headers["Meshq-Served-By"].split("/")[1] == version
    assert ask(services.host_port, "http://v1.orders.mesh/").status == 200
    for host in ("localhost", LOOPBACK, "evil.example", "unknown", "kubernetes.default.svc.cluster.local"):
        answer = ask(services.host_port, "/v1/self", headers={"Host": host})
        assert (answer.status, answer.code) == (421, "misdirected")
    passed_on = {"Host": "orders.mesh", "Origin": "http://shop.example"}
    assert ask(services.host_port, "/", headers=passed_on).status == 200


# --- a whole pod ------------------------------------------------------------------------------------------------------------------


def test_an_app_in_a_pod_needs_nothing_but_names(tmp_path: Path) -> None:
    ended = in_namespaces(sys.executable, "-m", "tests.e2e.sidecar.dns_pod", str(tmp_path))
    assert ended.returncode == 0, ended.stderr + (tmp_path / "pair.log").read_text()
    found = json.loads(ended.stdout)
    assert found == {
        "get http://left/": "200",
        "get http://orders/": "200",
        "get http://orders.shop/": "200",
        "get http://orders.shop.svc/": "200",
        "get http://orders.shop.svc.cluster.local:8080/": "200",
        "get http://v1.orders.mesh/": "200",
        "get http://v7.orders.mesh/": "gaierror",
        "look up orders": "127.0.0.1",
        "look up legacy": "192.0.2.2",
        "look up orders.other": "192.0.2.3",
        "look up outside.example": "192.0.2.4",
        "look up v1.orders.mesh": "127.0.0.1",
        "look up nobody.mesh": "none",
        "look up nobody.example": "none",
        "a stranger's host": "421 misdirected",
        "the sidecar's own API": "421 misdirected",
        "by proxy": "200",
        "by proxy, a stranger": "421 misdirected",
    }


def test_a_port_for_which_the_user_has_no_right() -> None:
    settings = {
        "MESHQ_SERVICE": "app", "MESHQ_SERVICE_VERSION": "1.0.0", "MESHQ_BROKER_URL": "embedded:",
        "MESHQ_REGISTRY_URL": "embedded:", "MESHQ_HOST_PORTS": "80",
    }  # fmt: skip
    given = [f"{name}={value}" for name, value in settings.items()]
    ended = in_namespaces(
        "sh", "-c", 'ip link set lo up && exec setpriv --bounding-set=-net_bind_service env "$@"',
        "sh", *given, sys.executable, "-m", "meshq_sidecar",
    )  # fmt: skip
    assert ended.returncode == 64, ended.stderr
    assert "net.ipv4.ip_unprivileged_port_start" in ended.stderr
    assert "MESHQ_HOST_PORTS" in ended.stderr
