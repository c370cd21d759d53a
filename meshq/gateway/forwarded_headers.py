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
from meshq.core.ip import read_address

_PLAIN = b"abcdefghijklmnopqrstuvwxyz0123456789-"
_WRITTEN = frozenset({b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-port", b"x-forwarded-proto", b"forwarded"})
_CERTIFICATES = frozenset({b"client-cert", b"client-cert-chain"})

KEPT_HOST = 260
"""The longest `host:port` to cache, in bytes, because clients can send any host."""

Networks = Iterable[IPv4Network | IPv6Network]


class Peer(NamedTuple):
    """The other end of a connection."""

    address: str
    secure: bool
    """Whether the connection uses TLS."""
    certificate: bytes = b""
    """The value for `Client-Cert`, if the peer presented a certificate."""
    named: str = ""
    """The SNI host, in lower case."""


def within(networks: Networks) -> Callable[[str], bool]:
    """Returns a test for whether an address is in one of the networks. A malformed address is in none."""
    given = tuple(networks)

    @lru_cache(maxsize=1024)
    def contains(text: str) -> bool:
        try:
            address = read_address(text)
        except ValueError:
            return False
        return any(address in network for network in given)

    return contains if given else lambda text: False


class Introduced(NamedTuple):
    headers: Headers
    client: str
    """The nearest address in the chain that is not a trusted proxy."""
    proto: bytes
    """The client's scheme, `http` or `https`."""


def introduce(headers: Headers, peer: Peer, host: bytes, trusts: Callable[[str], bool]) -> Introduced:
    """Sets the forwarding headers. `host` is the request's Host."""
    kept: Headers = []
    told: dict[bytes, bytes] = {}
    for field in headers:
        about = _about_client(field[0])
        if about is None:
            kept.append(field)
        elif about:
            before = told.get(about)
            told[about] = field[1] if before is None else before + b", " + field[1]
    if not told or not trusts(peer.address):
        say = _first_hop if len(host) <= KEPT_HOST else _first_hop.__wrapped__
        kept += say(peer, host)
        return Introduced(kept, peer.address, b"https" if peer.secure else b"http")
    address = peer.address.encode()
    proto = told.get(b"x-forwarded-proto") or (b"https" if peer.secure else b"http")
    name = told.get(b"x-forwarded-host") or host
    port = told.get(b"x-forwarded-port") or _port(name, proto)
    way = [each.strip() for each in told.get(b"x-forwarded-for", b"").split(b",") if each.strip()]
    way.append(address)
    if b"forwarded" in told:
        forwarded = told[b"forwarded"] + b", for=" + _node(address)
    else:
        first, *others = [b"for=" + _node(each) for each in way]
        forwarded = b", ".join([b'%b;host="%b";proto=%b' % (first, name, proto), *others])
    kept += [(name, value) for name, value in told.items() if name not in _WRITTEN]
    kept += _described(b", ".join(way), name, port, proto, forwarded)
    return Introduced(kept, _client(way, trusts), proto)


@lru_cache(maxsize=1024)
def _first_hop(peer: Peer, host: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """The headers for a direct client. Only here is the peer's certificate passed on: a proxy's is not the client's."""
    address, proto = peer.address.encode(), b"https" if peer.secure else b"http"
    forwarded = b'for=%b;host="%b";proto=%b' % (_node(address), host, proto)
    shown = ((b"Client-Cert", peer.certificate),) if peer.certificate else ()
    return (*shown, *_described(address, host, _port(host, proto), proto, forwarded))


def _described(way: bytes, name: bytes, port: bytes, proto: bytes, forwarded: bytes) -> tuple[tuple[bytes, bytes], ...]:
    return (
        (b"X-Forwarded-For", way),
        (b"X-Forwarded-Host", name),
        (b"X-Forwarded-Port", port),
        (b"X-Forwarded-Proto", proto),
        (b"Forwarded", forwarded),
    )


def _port(host: bytes, proto: bytes) -> bytes:
    return split_port(host)[1] or (b"443" if proto == b"https" else b"80")


def _client(way: list[bytes], trusts: Callable[[str], bool]) -> str:
    for each in reversed(way):
        client = each.decode("latin-1")
        if not trusts(client):
            return client
    return way[0].decode("latin-1")


@lru_cache(maxsize=1024)
def _about_client(name: bytes) -> bytes | None:
    """The lower-case name of a forwarding header; b"" for a header to drop, None for all others."""
    lower = name.lower()
    if lower.translate(None, _PLAIN) or lower == b"x-real-ip":
        return b""
    tells = lower.startswith(b"x-forwarded-") or lower == b"forwarded" or lower in _CERTIFICATES
    return lower if tells else None


def split_port(host: bytes) -> tuple[bytes, bytes]:
    """`shop.example:8080` -> `shop.example` and `8080`, or b"" where there is no port."""
    name, colon, port = host.rpartition(b":")
    return (name, port) if colon and not port.endswith(b"]") else (host, b"")


def _node(address: bytes) -> bytes:
    if b":" not in address:
        return address
    return b'"[%b]"' % address.strip(b"[]")
