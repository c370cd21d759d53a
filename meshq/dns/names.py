"""The mesh's names as DNS records, from a picture of the mesh.

    orders.mesh, v2.orders.mesh        A, AAAA: loopback, where this sidecar is; TXT: one record for each instance
    <instance>.orders.mesh             A, AAAA: the instance's own address; TXT: its own record
    _http._tcp.<service>               SRV: that name and the local port; PTR: the instances' endpoints (RFC 6763)
    <instance>._http._tcp.<service>    SRV: the instance's own name and port; TXT: its own record
    <address>.in-addr.arpa, .ip6.arpa  PTR: the instances with that address

The name of a known service exists in any state of its instances, because its queue takes calls. An instance's
own address is the one that it registered. It is for people, never for calls."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import product
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdata
import dns.rdtypes.IN.SRV
import dns.reversename
import dns.rrset
from dns.message import Message
from dns.name import Name
from dns.rcode import Rcode
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import AAAA, ANY, HINFO, PTR, SOA, SRV, TXT, A, RdataType

from meshq.core.ip import read_address
from meshq.core.names import BadName, parse_host
from meshq.core.registry.instances import Instance, Snapshot, State
from meshq.dns.resolv import LOOPBACK, Zone

TTL = 5
"""Seconds. The sidecar learns of every change within a second or two; a longer TTL would show instances that are gone.
"""
NEGATIVE_TTL = 1
"""Seconds for which a resolver may remember that a name is missing: a new service is called soon after it registers."""
MOST_RECORDS = 200
"""Per answer. This many TXT records take at most 50 KiB, within the 64 KiB of a TCP message."""
LOOPBACK_V4, LOOPBACK_V6 = LOOPBACK


def only(rcode: Rcode) -> Message:
    answer = Message(id=0)
    answer.set_rcode(rcode)
    return answer


class _Host(NamedTuple):
    name: str
    instances: list[Instance]
    """Without those that are down."""
    single: bool
    """The name is that of one instance."""


class Names:
    """The names in one picture. `answer` depends only on the question."""

    def __init__(self, zone: Zone, picture: Snapshot) -> None:
        self.picture = picture
        self.zone = zone

    def answer(self, name: Name, kind: RdataType) -> Message | None:
        """The records and the rcode; None if the name is not the mesh's, so that the question is forwarded."""
        labels = _labels(name)
        if labels[-1] == self.zone.domain:
            if self.picture.revision < 0:
                return only(Rcode.SERVFAIL)
            return self._answered(name, kind, self._of_mesh(labels, kind), self.zone.domain)
        if labels[-1] == "localhost":  # RFC 6761 section 6.3
            return self._answered(name, kind, self._loopback(kind), "localhost")
        if labels[-1] == "arpa":
            return self._reverse(name, kind)
        host = ".".join(labels)
        if self.zone.captured(host, self.picture) is not None:
            return self._answered(name, kind, self._loopback(kind), host)
        return None

    def _of_mesh(self, labels: Sequence[str], kind: RdataType) -> list[Rdata] | None:
        """None if there is no such name."""
        if len(labels) == 1:
            return [self._authority(self.zone.domain)] if kind == SOA else []
        start = labels.index("_tcp") + 1 if "_tcp" in labels else 0
        host = self._host(".".join(labels[start:]))
        if host is None:
            return None
        match labels[:start]:
            case ():
                return self._as_host(host, kind)
            case ("_tcp",):  # it exists only because names below it exist (RFC 8020)
                return []
            case ("_http", "_tcp"):
                return self._as_service(host, kind)
            case (instance, "_http", "_tcp"):
                return self._as_endpoint(instance, host, kind)
        return None

    def _host(self, text: str) -> _Host | None:
        """None if there is no such host name."""
        try:
            name = parse_host(text, self.zone.domain)
        except BadName:
            return None
        service = None if name is None else self.picture.services.get(name.service)
        if name is None or service is None:
            return None
        instances = _not_down(service.instances)
        if name.instance is not None:
            named = [i for i in instances if i.id == name.instance]
            return _Host(text, named, single=True) if named else None
        if name.major is not None:
            instances = [i for i in instances if name.major in i.majors]
            if not instances and name.major not in service.majors:
                return None
        return _Host(text, instances, single=False)

    def _as_host(self, host: _Host, kind: RdataType) -> list[Rdata]:
        if kind == TXT:
            return [_text(instance) for instance in _listed(host.instances)]
        if host.single:
            ips = [ip for each in host.instances for ip in ips_of(each)]
            return [_data(kind, ip) for ip in ips if kind == (AAAA if ":" in ip else A)]
        return self._loopback(kind)

    def _as_service(self, host: _Host, kind: RdataType) -> list[Rdata]:
        if kind == TXT:
            return self._as_host(host, kind)
        if host.single:
            return self._at_endpoint(host.instances[0]) if kind == SRV else []
        if kind == SRV:
            return [_data(SRV, 0, 0, self.zone.port, dns.name.from_text(host.name))]
        if kind == PTR:
            served = [i for i in host.instances if http_port(i) is not None]
            return [_data(PTR, dns.name.from_text(f"{i.id}._http._tcp.{host.name}")) for i in _listed(served)]
        return []

    def _as_endpoint(self, ident: str, host: _Host, kind: RdataType) -> list[Rdata] | None:
        found = next((i for i in host.instances if i.id == ident and not host.single), None)
        if found is None or http_port(found) is None:
            return None
        if kind == SRV:
            return self._at_endpoint(found)
        return [_text(found)] if kind == TXT else []

    def _at_endpoint(self, instance: Instance) -> list[Rdata]:
        port = http_port(instance)
        return [] if port is None else [_data(SRV, 0, 0, port, self._own_name(instance))]

    def _own_name(self, instance: Instance) -> Name:
        return dns.name.from_text(f"{instance.id}.{instance.service}.{self.zone.domain}")

    def _loopback(self, kind: RdataType) -> list[Rdata]:
        if kind == A:
            return [_data(A, LOOPBACK_V4)]
        return [_data(AAAA, LOOPBACK_V6)] if kind == AAAA and self.zone.v6 else []

    def _reverse(self, name: Name, kind: RdataType) -> Message | None:
        try:
            ip = dns.reversename.to_address(name) if kind == PTR else ""
        except dns.exception.SyntaxError:
            return None
        owners = [self._own_name(instance) for instance in self._owners.get(ip, ())]
        if not owners and ip in LOOPBACK:
            owners = [dns.name.from_text("localhost")]
        return self._answered(name, kind, [_data(PTR, owner) for owner in owners], "arpa") if owners else None

    @cached_property
    def _owners(self) -> dict[str, list[Instance]]:
        """Address -> the instances that have it."""
        found: defaultdict[str, list[Instance]] = defaultdict(list)
        for service in self.picture.services.values():
            for instance in _not_down(service.instances):
                for ip in ips_of(instance):
                    if len(found[ip]) < MOST_RECORDS:
                        found[ip].append(instance)
        return found

    def _answered(self, name: Name, kind: RdataType, records: Sequence[Rdata] | None, zone: str) -> Message:
        """`records=None` means NXDOMAIN."""
        answer = only(Rcode.NXDOMAIN if records is None else Rcode.NOERROR)
        answer.flags |= dns.flags.AA
        if records is not None and kind == ANY:  # RFC 8482 section 4.2
            records = [_data(HINFO, b"RFC8482", b"")]
        if not records:
            soa = self._authority(zone)
            answer.authority.append(dns.rrset.from_rdata(dns.name.from_text(zone), NEGATIVE_TTL, soa))
            return answer
        answer.answer.append(dns.rrset.from_rdata_list(name, TTL, records))
        # Adding the addresses of the SRV targets saves the client a query.
        targets = [record.target for record in records if isinstance(record, dns.rdtypes.IN.SRV.SRV)]
        for target, each in product(targets, (A, AAAA)):
            if addresses := self._of_mesh(_labels(target), each):
                answer.additional.append(dns.rrset.from_rdata_list(target, TTL, addresses))
        return answer

    def _authority(self, zone: str) -> Rdata:
        """The SOA record. The zone is never transferred, so its transfer timers only have to be valid."""
        serial = max(self.picture.revision, 0) & 0xFFFFFFFF
        names = dns.name.from_text(zone), dns.name.from_text(f"hostmaster.{zone}")
        return _data(SOA, *names, serial, 3600, 600, 86_400, NEGATIVE_TTL)


def _labels(name: Name) -> tuple[str, ...]:
    """The labels in lower case. A dot inside a label is escaped with a backslash, so it matches no name in the mesh."""
    return tuple(name.canonicalize().to_text(omit_final_dot=True).split("."))


def _data(kind: RdataType, *fields: Any) -> Rdata:
    made: Rdata = dns.rdata.get_rdata_class(IN, kind)(IN, kind, *fields)
    return made


def _not_down(instances: Iterable[Instance]) -> list[Instance]:
    return [instance for instance in instances if instance.state is not State.DOWN]


def _listed(instances: Iterable[Instance]) -> list[Instance]:
    """As many as fit into one answer, ready ones first."""
    return sorted(instances, key=lambda i: (i.state is not State.READY, i.id))[:MOST_RECORDS]


def _text(instance: Instance) -> Rdata:
    """Keys and values as in RFC 6763 section 6."""
    said = (f"instance={instance.id}", f"version={instance.version}", f"state={instance.state.value}")
    return _data(TXT, [each[:255] for each in said])


def ips_of(instance: Instance) -> list[str]:
    """The IP addresses of an instance, each once: those of its endpoints, or else its sidecar's. Names are never looked
    up."""
    for told in (instance.endpoints.values(), [instance.address]):
        found = dict.fromkeys(ip for ip in (_ip(_host_port(each)[0]) for each in told) if ip)
        if found:
            return list(found)
    return []


def http_port(instance: Instance) -> int | None:
    """The app's own HTTP port; None if the instance did not register one."""
    host, port = _host_port(instance.endpoints.get("http", ""))
    return port if port and _ip(host) else None


def _host_port(endpoint: str) -> tuple[str, int | None]:
    """Reads `10.0.0.7:8080`, `[fd00::7]:8080`, a bare address or a URL."""
    if endpoint.count(":") > 1 and "[" not in endpoint and "//" not in endpoint:
        return endpoint, None
    try:
        parts = urlsplit(endpoint if "//" in endpoint else f"//{endpoint}")
        return parts.hostname or "", parts.port
    except ValueError:
        return "", None


def _ip(host: str) -> str:
    """The address in canonical form; "" unless it identifies one machine."""
    try:
        ip = read_address(host)
    except ValueError:
        return ""
    return "" if ip.is_unspecified or ip.is_multicast or "%" in host else str(ip)
