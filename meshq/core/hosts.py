"""The destination of a request by its Host: the sidecar's own API, a service of the mesh, or a host outside the mesh.
And its source: a foreign web page, or an app, which passes on the `Origin` of its own callers.

A browser sends a page's request to another origin at once only if it has just the few fields that any form could send
(Fetch standard, section 2.2.2). For all others it asks first, in a preflight, which the sidecar refuses."""

import ipaddress
from contextlib import suppress
from enum import Enum
from urllib.parse import urlsplit

from meshq.core.errors import Code, as_problem_error, problem_error
from meshq.core.http import Headers, get_header
from meshq.core.names import HostName, InvalidNameError, bare_host, parse_host
from meshq.core.selectors import Address, major_selector


class HostKind(Enum):
    LOCAL = "local"  # localhost or a loopback address
    EXTERNAL = "stranger"  # anything else outside the mesh


def classify_host(host: str, domain: str) -> Address | HostKind:
    """`host` is a Host field. Raises Refused for a malformed name in the mesh's domain."""
    with as_problem_error(Code.BAD_ADDRESS):
        name = parse_host(host, domain)
    if name is not None:
        return _to_address(name)
    return HostKind.LOCAL if is_loopback(host) else HostKind.EXTERNAL


def _to_address(name: HostName) -> Address:
    if name.instance is not None:
        raise problem_error(
            Code.BAD_ADDRESS,
            f"{name.instance}.{name.service} is one instance, and calls go to services: call {name.service}",
        )
    return Address(name.service, None if name.major is None else major_selector(name.major))


def is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """`host` may have a port. No name is looked up."""
    name = bare_host(host)
    if name is None or name == "localhost":
        return name is not None
    try:
        address = ipaddress.ip_address(name)
    except ValueError:
        return False
    # Not every version of Python knows ::ffff:127.0.0.1 as a loopback address.
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def parse_url_hosts(url: str) -> list[str]:
    """All hosts of a URL such as `redis://u:p@h1:1,h2,[::1]:2/0`; none for `embedded:`."""
    hosts = []
    for host in urlsplit(url).netloc.rpartition("@")[2].split(","):
        with suppress(ValueError):
            hosts.append(urlsplit(f"//{host}").hostname or "")
    return [host for host in hosts if host]


_PREFLIGHT_HEADERS = frozenset({b"traceparent", b"forwarded", b"idempotency-key"})
_PREFLIGHT_HEADER_PREFIXES = (b"x-forwarded-", b"meshq-")


def is_foreign_origin(origin: str, domain: str) -> bool:
    """Whether a web page from elsewhere made a request with this `Origin`. `null` (a sandboxed page, a file) counts as
    foreign."""
    scheme, separator, host = origin.partition("://")
    if not separator or scheme not in ("http", "https"):
        return True
    try:
        return parse_host(host, domain) is None and not is_loopback(host)
    except InvalidNameError:
        return True


def is_preflight(method: bytes, headers: Headers) -> bool:
    return method == b"OPTIONS" and get_header(headers, b"access-control-request-method") is not None


def is_cross_site(headers: Headers) -> bool:
    """For requests without `Origin`: links and images. Browsers send `Sec-Fetch-Site` only to hosts that they trust: to
    localhost, but not to `[::ffff:7f00:1]`, which is the same machine."""
    host = get_header(headers, b"host") or b""
    return get_header(headers, b"sec-fetch-site") == b"cross-site" or host.startswith(b"[::ffff:")


def has_preflighted_header(headers: Headers) -> bool:
    """Whether the request has a field that a page can send only after a preflight."""
    return any(_requires_preflight(name.lower(), value) for name, value in headers)


def _requires_preflight(name: bytes, value: bytes) -> bool:
    if name == b"content-type":
        return value.partition(b";")[0].strip().lower() == b"application/json"
    if name == b"authorization":  # a browser adds Basic and Negotiate by itself
        return value[:7].lower() == b"bearer "
    return name in _PREFLIGHT_HEADERS or name.startswith(_PREFLIGHT_HEADER_PREFIXES)
