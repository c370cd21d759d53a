"""Builds the DNS records for mesh names from the registry snapshot.

    orders.mesh, v2.orders.mesh        A, AAAA: loopback (this sidecar); TXT: one record per instance
    <instance>.orders.mesh             A, AAAA: the instance's address; TXT: its record
    _http._tcp.<service>               SRV: the service name and this sidecar's port; PTR: the instances (RFC 6763)
    <instance>._http._tcp.<service>    SRV: the instance's name and port; TXT: its record
    <address>.in-addr.arpa, .ip6.arpa  PTR: the instances with that address, among the services in the snapshot

A registered service's name resolves regardless of the state of its instances, because its queue still accepts calls. An
instance's address is the one that it registered. It is provided for diagnostics; the mesh never routes calls to it.
"""

import re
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
import dns.rdtypes.ANY.SOA
import dns.rdtypes.IN.SRV
import dns.reversename
import dns.rrset
from dns.message import Message
from dns.name import Name
from dns.rcode import Rcode
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import AAAA, ANY, HINFO, PTR, SOA, SRV, TXT, A, RdataType

from meshq.core.http.ip import parse_ip_address
from meshq.core.names import InvalidNameError, get_namespace, parse_host, split_namespace
from meshq.core.registry.instances import Instance, InstanceState, Snapshot
from meshq.dns.resolv import LOOPBACK_ADDRESSES, Zone

TTL_SECONDS = 5
"""TTL of mesh DNS records. It is short so that removed instances disappear soon after the registry changes."""
NEGATIVE_TTL_SECONDS = 1
"""TTL of negative responses. It is short because a new service is often called soon after it registers."""
MAX_RECORDS_PER_ANSWER = 200
"""Maximum number of records in a DNS answer. This many TXT records (50 KiB at most) fit into a TCP message."""
MAX_TXT_STRING_BYTES = 255
_HOST_NAME = re.compile(r"(?=.{1,253}$)(?=.*[a-z])[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*\.?")
LOOPBACK_V4, LOOPBACK_V6 = LOOPBACK_ADDRESSES


def empty_response(rcode: Rcode) -> Message:
    response = Message(id=0)
    response.set_rcode(rcode)
    return response


class _MeshHost(NamedTuple):
    name: str
    instances: list[Instance]
    """The matching instances, excluding those that are down."""
    is_instance: bool
    """Whether the name identifies a single instance."""


class MeshResolver:
    """Resolves mesh names against one registry snapshot. Results depend only on the query, so they can be cached."""

    def __init__(self, zone: Zone, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.zone = zone

    def resolve(self, name: Name, rdtype: RdataType) -> Message | None:
        """Return a message with the records and the rcode, or None if the query must be forwarded upstream.

        Raises:
            UnreadServiceError: The snapshot does not cover the name's service.
        """
        labels = _split_labels(name)
        if labels[-1] == self.zone.domain:
            return self._build_response(name, rdtype, self._resolve_mesh_name(labels, rdtype), self.zone.domain)
        if labels[-1] == "localhost":  # RFC 6761 section 6.3
            return self._build_response(name, rdtype, self._loopback_records(rdtype), "localhost")
        if labels[-1] == "arpa":
            return self._resolve_reverse(name, rdtype)
        return None

    def _resolve_mesh_name(self, labels: Sequence[str], rdtype: RdataType) -> list[Rdata] | None:
        """Return the records of a name in the mesh domain, or None if the name does not exist."""
        if len(labels) == 1:
            return [self._soa_record(self.zone.domain)] if rdtype == SOA else []
        host_start = labels.index("_tcp") + 1 if "_tcp" in labels else 0  # after the DNS-SD prefix, if there is one
        host = self._find_host(".".join(labels[host_start:]))
        if host is None:
            return None
        match labels[:host_start]:
            case ():
                return self._host_records(host, rdtype)
            case ("_tcp",):  # an empty non-terminal: it must exist because names below it do (RFC 8020)
                return []
            case ("_http", "_tcp"):
                return self._dns_sd_records(host, rdtype)
            case (instance, "_http", "_tcp"):
                return self._endpoint_records(instance, host, rdtype)
        return None

    def _find_host(self, text: str) -> _MeshHost | None:
        """Return the instances that a host name refers to, or None if the name does not exist."""
        try:
            name = parse_host(text, self.zone.domain)
        except InvalidNameError:
            return None
        if name is None:
            return None
        service = self.zone.find_service(name.service, self.snapshot)
        if service is None:
            return None
        instances = _exclude_down(service.instances)
        if name.instance is not None:
            matching_instances = [instance for instance in instances if instance.id == name.instance]
            return _MeshHost(text, matching_instances, is_instance=True) if matching_instances else None
        if name.major is not None:
            instances = [instance for instance in instances if name.major in instance.majors]
            if not instances and name.major not in service.majors:
                return None
        return _MeshHost(text, instances, is_instance=False)

    def _host_records(self, host: _MeshHost, rdtype: RdataType) -> list[Rdata]:
        if rdtype == TXT:
            return [_txt_record(instance) for instance in _select_instances(host.instances)]
        if host.is_instance:
            ips = [ip for instance in host.instances for ip in get_instance_ips(instance)]
            return [_build_rdata(rdtype, ip) for ip in ips if _get_address_type(ip) == rdtype]
        return self._loopback_records(rdtype)

    def _dns_sd_records(self, host: _MeshHost, rdtype: RdataType) -> list[Rdata]:
        """Return the DNS service discovery (DNS-SD) records of `_http._tcp.<host>`."""
        if rdtype == TXT:
            return self._host_records(host, rdtype)
        if host.is_instance:
            return self._instance_srv_records(host.instances[0]) if rdtype == SRV else []
        if rdtype == SRV:
            return [_srv_record(dns.name.from_text(host.name), self.zone.port)]
        if rdtype == PTR:
            http_instances = [instance for instance in host.instances if get_http_port(instance) is not None]
            names = [f"{instance.id}._http._tcp.{host.name}" for instance in _select_instances(http_instances)]
            return [_build_rdata(PTR, dns.name.from_text(name)) for name in names]
        return []

    def _endpoint_records(self, instance_id: str, host: _MeshHost, rdtype: RdataType) -> list[Rdata] | None:
        """Return the records of `<instance>._http._tcp.<host>`, or None if that name does not exist."""
        if host.is_instance:
            return None
        instance = next((instance for instance in host.instances if instance.id == instance_id), None)
        if instance is None or get_http_port(instance) is None:
            return None
        if rdtype == SRV:
            return self._instance_srv_records(instance)
        return [_txt_record(instance)] if rdtype == TXT else []

    def _instance_srv_records(self, instance: Instance) -> list[Rdata]:
        port = get_http_port(instance)
        if port is None:
            return []
        host, _ = _split_host_port(instance.endpoints["http"])
        return [_srv_record(self._instance_name(instance) if _normalize_ip(host) else dns.name.from_text(host), port)]

    def _instance_name(self, instance: Instance) -> Name:
        service, _ = split_namespace(instance.service)
        return dns.name.from_text(f"{instance.id}.{service}.{self.zone.domain}")

    def _loopback_records(self, rdtype: RdataType) -> list[Rdata]:
        if rdtype == A:
            return [_build_rdata(A, LOOPBACK_V4)]
        if rdtype == AAAA and self.zone.has_ipv6:
            return [_build_rdata(AAAA, LOOPBACK_V6)]
        return []

    def _resolve_reverse(self, name: Name, rdtype: RdataType) -> Message | None:
        if rdtype != PTR:
            return None
        try:
            ip = dns.reversename.to_address(name)
        except dns.exception.SyntaxError:
            return None
        hostnames = [self._instance_name(instance) for instance in self._instances_by_ip.get(ip, ())]
        if not hostnames and ip in LOOPBACK_ADDRESSES:
            hostnames = [dns.name.from_text("localhost")]
        if not hostnames:
            return None
        records = [_build_rdata(PTR, hostname) for hostname in hostnames]
        return self._build_response(name, rdtype, records, "arpa")

    @cached_property
    def _instances_by_ip(self) -> dict[str, list[Instance]]:
        """The namespace's instances that are not down, indexed by IP address."""
        instances_by_ip: defaultdict[str, list[Instance]] = defaultdict(list)
        for service in self.snapshot.services.values():
            if get_namespace(service.name) != self.zone.namespace:
                continue
            for instance in _exclude_down(service.instances):
                for ip in get_instance_ips(instance):
                    if len(instances_by_ip[ip]) < MAX_RECORDS_PER_ANSWER:
                        instances_by_ip[ip].append(instance)
        return instances_by_ip

    def _build_response(self, name: Name, rdtype: RdataType, records: Sequence[Rdata] | None, zone: str) -> Message:
        """Build an authoritative response: NXDOMAIN if `records` is None, NODATA if it is empty."""
        response = empty_response(Rcode.NXDOMAIN if records is None else Rcode.NOERROR)
        response.flags |= dns.flags.AA
        if records is not None and rdtype == ANY:  # RFC 8482 section 4.2
            records = [_build_rdata(HINFO, b"RFC8482", b"")]
        if not records:
            soa = self._soa_record(zone)
            response.authority.append(dns.rrset.from_rdata(dns.name.from_text(zone), NEGATIVE_TTL_SECONDS, soa))
            return response
        response.answer.append(dns.rrset.from_rdata_list(name, TTL_SECONDS, records))
        # Adding the addresses of the SRV targets saves the client a query.
        domain = dns.name.from_text(self.zone.domain)
        targets = [record.target for record in records if isinstance(record, dns.rdtypes.IN.SRV.SRV)]
        for target, address_type in product([each for each in targets if each.is_subdomain(domain)], (A, AAAA)):
            if addresses := self._resolve_mesh_name(_split_labels(target), address_type):
                response.additional.append(dns.rrset.from_rdata_list(target, TTL_SECONDS, addresses))
        return response

    def _soa_record(self, zone: str) -> Rdata:
        """Return the zone's SOA record. The zone is never transferred, so the refresh timers are arbitrary."""
        return dns.rdtypes.ANY.SOA.SOA(
            rdclass=IN,
            rdtype=SOA,
            mname=dns.name.from_text(zone),
            rname=dns.name.from_text(f"hostmaster.{zone}"),
            serial=max(self.snapshot.revision, 0) % 2**32,
            refresh=3600,
            retry=600,
            expire=86_400,
            minimum=NEGATIVE_TTL_SECONDS,
        )


def _split_labels(name: Name) -> tuple[str, ...]:
    """Return the lowercased labels. A dot inside a label is escaped with a backslash, so it matches no mesh name."""
    return tuple(name.canonicalize().to_text(omit_final_dot=True).split("."))


def _build_rdata(rdtype: RdataType, *fields: Any) -> Rdata:
    rdata_class = dns.rdata.get_rdata_class(IN, rdtype)
    rdata: Rdata = rdata_class(IN, rdtype, *fields)
    return rdata


def _srv_record(target: Name, port: int) -> Rdata:
    return dns.rdtypes.IN.SRV.SRV(IN, SRV, priority=0, weight=0, port=port, target=target)


def _get_address_type(ip: str) -> RdataType:
    return AAAA if ":" in ip else A


def _exclude_down(instances: Iterable[Instance]) -> list[Instance]:
    return [instance for instance in instances if instance.state is not InstanceState.DOWN]


def _select_instances(instances: Iterable[Instance]) -> list[Instance]:
    """Return up to `MAX_RECORDS_PER_ANSWER` instances, ready ones first."""
    ready_first = sorted(instances, key=lambda instance: (instance.state is not InstanceState.READY, instance.id))
    return ready_first[:MAX_RECORDS_PER_ANSWER]


def _txt_record(instance: Instance) -> Rdata:
    """Return the instance's TXT record, with key=value attributes as in RFC 6763 section 6."""
    attributes = (f"instance={instance.id}", f"version={instance.version}", f"state={instance.state.value}")
    return _build_rdata(TXT, [attribute[:MAX_TXT_STRING_BYTES] for attribute in attributes])


def get_instance_ips(instance: Instance) -> list[str]:
    """Return the distinct IP addresses of an instance's endpoints, or its sidecar's address if they have none.

    Host names are ignored rather than resolved.
    """
    return _extract_ips(instance.endpoints.values()) or _extract_ips([instance.address])


def _extract_ips(endpoints: Iterable[str]) -> list[str]:
    ips = []
    for endpoint in endpoints:
        host, _ = _split_host_port(endpoint)
        ip = _normalize_ip(host)
        if ip and ip not in ips:
            ips.append(ip)
    return ips


def get_http_port(instance: Instance) -> int | None:
    """Return the app's HTTP port, or None if the instance registered no endpoint with a usable host and port."""
    host, port = _split_host_port(instance.endpoints.get("http", ""))
    return port if port and (_normalize_ip(host) or _HOST_NAME.fullmatch(host)) else None


def _split_host_port(endpoint: str) -> tuple[str, int | None]:
    """Parse `10.0.0.7:8080`, `[fd00::7]:8080`, a bare address or a URL into host and port."""
    is_bare_ipv6 = endpoint.count(":") > 1 and "[" not in endpoint and "//" not in endpoint
    if is_bare_ipv6:
        return endpoint, None
    try:
        parts = urlsplit(endpoint if "//" in endpoint else f"//{endpoint}")
        return parts.hostname or "", parts.port
    except ValueError:
        return "", None


def _normalize_ip(host: str) -> str:
    """Return the IP address in canonical form, or "" if it is invalid, unspecified, multicast or has a zone ID."""
    try:
        ip = parse_ip_address(host)
    except ValueError:
        return ""
    return "" if ip.is_unspecified or ip.is_multicast or "%" in host else str(ip)
