"""Tells apps who the client is: `X-Forwarded-For`, `-Host`, `-Port`, `-Proto`, `Forwarded` (RFC 7239) and `Client-Cert`
(RFC 9440).

Any client could send these fields, so they are accepted only from trusted proxies. Fields whose names contain anything
but letters, digits and hyphens are dropped, as nginx does: apps behind WSGI, CGI or PHP take `X_Forwarded_For` or
`X.Forwarded.For` for `X-Forwarded-For`, so a client could forge the gateway's fields."""

from collections.abc import Callable, Iterable
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network
from typing import NamedTuple

from meshq.core.http import Headers
from meshq.core.ip import parse_ip_address

_SAFE_NAME_CHARS = b"abcdefghijklmnopqrstuvwxyz0123456789-"
_GENERATED_HEADERS = frozenset(
    {b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-port", b"x-forwarded-proto", b"forwarded"}
)
_CLIENT_CERT_HEADERS = frozenset({b"client-cert", b"client-cert-chain"})

MAX_CACHED_HOST_BYTES = 260
"""The longest `host:port` to cache, in bytes, because clients can send any host."""

Networks = Iterable[IPv4Network | IPv6Network]


class Peer(NamedTuple):
    """The other end of a connection."""

    address: str
    is_tls: bool
    """Whether the connection uses TLS."""
    certificate: bytes = b""
    """The value for `Client-Cert`, if the peer presented a certificate."""
    sni_hostname: str = ""
    """The SNI host, in lower case."""


def build_network_matcher(networks: Networks) -> Callable[[str], bool]:
    """Returns a test for whether an address is in one of the networks. A malformed address is in none."""
    network_list = tuple(networks)

    @lru_cache(maxsize=1024)
    def contains(text: str) -> bool:
        try:
            address = parse_ip_address(text)
        except ValueError:
            return False
        return any(address in network for network in network_list)

    return contains if network_list else lambda text: False


class ForwardingInfo(NamedTuple):
    headers: Headers
    client: str
    """The nearest address in the chain that is not a trusted proxy."""
    proto: bytes
    """The client's scheme, `http` or `https`."""


def set_forwarded_headers(
    headers: Headers, peer: Peer, host: bytes, is_trusted_proxy: Callable[[str], bool]
) -> ForwardingInfo:
    """Sets the forwarding headers. `host` is the request's Host."""
    new_headers: Headers = []
    received: dict[bytes, bytes] = {}
    for pair in headers:
        forwarding_name = _classify_header(pair[0])
        if forwarding_name is None:
            new_headers.append(pair)
        elif forwarding_name:
            previous = received.get(forwarding_name)
            received[forwarding_name] = pair[1] if previous is None else previous + b", " + pair[1]
    if not received or not is_trusted_proxy(peer.address):
        build_headers = (
            _build_first_hop_headers if len(host) <= MAX_CACHED_HOST_BYTES else _build_first_hop_headers.__wrapped__
        )
        new_headers += build_headers(peer, host)
        return ForwardingInfo(new_headers, peer.address, b"https" if peer.is_tls else b"http")
    address = peer.address.encode()
    proto = received.get(b"x-forwarded-proto") or (b"https" if peer.is_tls else b"http")
    name = received.get(b"x-forwarded-host") or host
    port = received.get(b"x-forwarded-port") or _get_port(name, proto)
    hops = [hop.strip() for hop in received.get(b"x-forwarded-for", b"").split(b",") if hop.strip()]
    hops.append(address)
    if b"forwarded" in received:
        forwarded = received[b"forwarded"] + b", for=" + _format_node(address)
    else:
        first, *later_hops = [b"for=" + _format_node(hop) for hop in hops]
        forwarded = b", ".join([b'%b;host="%b";proto=%b' % (first, name, proto), *later_hops])
    new_headers += [(name, value) for name, value in received.items() if name not in _GENERATED_HEADERS]
    new_headers += _build_forwarded_headers(b", ".join(hops), name, port, proto, forwarded)
    return ForwardingInfo(new_headers, _find_client_address(hops, is_trusted_proxy), proto)


@lru_cache(maxsize=1024)
def _build_first_hop_headers(peer: Peer, host: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """The headers for a direct client. Only here is the peer's certificate passed on: a proxy's is not the client's."""
    address, proto = peer.address.encode(), b"https" if peer.is_tls else b"http"
    forwarded = b'for=%b;host="%b";proto=%b' % (_format_node(address), host, proto)
    cert_headers = ((b"Client-Cert", peer.certificate),) if peer.certificate else ()
    return (*cert_headers, *_build_forwarded_headers(address, host, _get_port(host, proto), proto, forwarded))


def _build_forwarded_headers(
    forwarded_for: bytes, name: bytes, port: bytes, proto: bytes, forwarded: bytes
) -> tuple[tuple[bytes, bytes], ...]:
    return (
        (b"X-Forwarded-For", forwarded_for),
        (b"X-Forwarded-Host", name),
        (b"X-Forwarded-Port", port),
        (b"X-Forwarded-Proto", proto),
        (b"Forwarded", forwarded),
    )


def _get_port(host: bytes, proto: bytes) -> bytes:
    return split_port(host)[1] or (b"443" if proto == b"https" else b"80")


def _find_client_address(hops: list[bytes], is_trusted_proxy: Callable[[str], bool]) -> str:
    for hop in reversed(hops):
        client = hop.decode("latin-1")
        if not is_trusted_proxy(client):
            return client
    return hops[0].decode("latin-1")


@lru_cache(maxsize=1024)
def _classify_header(name: bytes) -> bytes | None:
    """The lower-case name of a forwarding header; b"" for a header to drop, None for all others."""
    lower = name.lower()
    if lower.translate(None, _SAFE_NAME_CHARS) or lower == b"x-real-ip":
        return b""
    is_forwarding = lower.startswith(b"x-forwarded-") or lower == b"forwarded" or lower in _CLIENT_CERT_HEADERS
    return lower if is_forwarding else None


def split_port(host: bytes) -> tuple[bytes, bytes]:
    """`shop.example:8080` -> `shop.example` and `8080`, or b"" where there is no port."""
    name, colon, port = host.rpartition(b":")
    return (name, port) if colon and not port.endswith(b"]") else (host, b"")


def _format_node(address: bytes) -> bytes:
    if b":" not in address:
        return address
    return b'"[%b]"' % address.strip(b"[]")
