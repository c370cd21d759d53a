"""The app's health probe, and one-off requests over a dedicated connection."""

import asyncio
from collections.abc import Sequence
from functools import partial
from string import punctuation
from typing import NamedTuple
from urllib.parse import quote, urljoin, urlsplit

from meshq.core.http.grpc import CONTENT_TYPE_HEADER, HEALTH_PATH, MESSAGE_PREFIX_BYTES, Status
from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure, get_header
from meshq.http.address import LOCALHOST, Connect, HttpAddress
from meshq.http.http1.client import Client
from meshq.interfaces import HttpClient
from meshq.runtime.tasks import resolve_future

MAX_RESPONSE_BYTES = 1024 * 1024
MAX_PROBE_REQUESTS = 10
"""Including those that follow redirects, as in the kubelet."""
USER_AGENT = b"kube-probe/1 meshq"
"""Some apps exempt the kubelet's probe from their login by this prefix."""
_REDIRECT_STATUSES = frozenset({301, 302, 303, 307, 308})
_SERVICE_FIELD_TAG = b"\x0a"
"""The protobuf tag of `HealthCheckRequest.service`."""
_SERVING_RESPONSE = b"\x08\x01"
"""A `HealthCheckResponse` with the status SERVING."""


class ProbeResult(NamedTuple):
    """The result of one health probe."""

    healthy: bool
    status: int | None
    """The HTTP status, or None for a TCP probe or if there was no response."""
    detail: str
    """The reason for the failure, or "" if the app is healthy."""
    is_refused: bool = False
    """Whether the connection to the app failed."""


async def probe(
    port: int,
    path: str,
    timeout: float,
    host_header: str = "",
    token: str = "",
    sibling: Client | None = None,
    extra_headers: Sequence[tuple[str, str]] = (),
    connect: Connect | None = None,
) -> ProbeResult:
    """Check the health of the app, by the rules of the kubelet (pkg/probe/http).

    Args:
        port: The app's port.
        path: Path for a GET request, which must return 2xx or 3xx after any redirects within the app's port. If empty,
            the app only has to accept a TCP connection.
        timeout: Timeout for the probe, in seconds.
        host_header: Value of the Host header; `localhost:<port>` by default.
        token: Value of the `Meshq-App-Token` header, which identifies the sidecar to the app.
        sibling: The app's main client. Its idle connections are closed if they block the probe's connection.
        extra_headers: Names and values of more headers. They replace the default headers of the same names, and an
            empty one only removes its default.
        connect: Opens the connection, if the app is not on localhost.
    """
    if not path:
        return await _probe_tcp(port, timeout, connect or HttpAddress(LOCALHOST, port).connect)
    host = host_header or f"{LOCALHOST}:{port}"
    headers = [(b"Host", host.encode()), (b"User-Agent", USER_AGENT), (b"Accept", b"*/*"), (b"Connection", b"close")]
    if token:
        headers.append((b"Meshq-App-Token", token.encode()))
    default_names = {name.lower() for name, _ in headers}
    extra = [(name.encode(), value.encode()) for name, value in extra_headers]
    headers = [(name, value) for name, value in headers if get_header(extra, name.lower()) is None]
    headers += [(name, value) for name, value in extra if value or name.lower() not in default_names - {b"host"}]
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    target = path
    for _ in range(MAX_PROBE_REQUESTS):
        request = HttpRequest(b"GET", target.encode(), headers, body=None)
        outcome = await send_request(port, request, max(0.001, deadline - loop.time()), sibling, connect=connect)
        if isinstance(outcome, RequestFailure) and outcome.status is None:
            is_refused = outcome.kind is FailureKind.CONNECTION_REFUSED
            return _unhealthy(f"GET {target}: {outcome.detail}", is_refused=is_refused)
        status = outcome.status or 0  # it alone decides, however large the body is
        if not 200 <= status < 400:
            return ProbeResult(healthy=False, status=status, detail=f"GET {target} returned {status}")
        if not isinstance(outcome, HttpResponse) or not (location := _find_local_redirect(outcome, host, target)):
            return ProbeResult(healthy=True, status=status, detail="")
        target = location
    return _unhealthy(f"GET {path} was redirected {MAX_PROBE_REQUESTS} times")


def _find_local_redirect(response: HttpResponse, host: str, target: str) -> str:
    """Return the target to which a response redirects, or "" unless that is on the same host and port."""
    location = get_header(response.headers, b"location")
    if response.status not in _REDIRECT_STATUSES or not location:
        return ""
    try:
        url = urlsplit(urljoin(f"http://{host}{target}", quote(location, safe=punctuation)))
    except ValueError:
        return ""
    if (url.scheme, url.netloc.lower()) != ("http", host.lower()):
        return ""
    return (url.path or "/") + (f"?{url.query}" if url.query else "")


async def probe_grpc(client: HttpClient, service: str, timeout: float, token: str = "") -> ProbeResult:
    """Check that the app reports `service` as SERVING, as the kubelet does. "" means the whole server.

    The two messages of grpc/health/v1/health.proto have one field each, so they need no protobuf library.
    """
    name = service.encode()
    future = asyncio.get_running_loop().create_future()
    message = _SERVICE_FIELD_TAG + _encode_varint(len(name)) + name
    prefix = len(message).to_bytes(MESSAGE_PREFIX_BYTES)  # its first byte is 0, which means uncompressed
    headers = [CONTENT_TYPE_HEADER]
    if token:
        headers.append((b"meshq-app-token", token.encode()))
    request = HttpRequest(b"POST", HEALTH_PATH.encode(), headers, prefix + message)
    client.request(request, timeout, partial(resolve_future, future))
    outcome: HttpResponse | RequestFailure = await future
    if isinstance(outcome, RequestFailure):
        return _unhealthy(
            f"gRPC health check: {outcome.detail}", is_refused=outcome.kind is FailureKind.CONNECTION_REFUSED
        )
    if (status := outcome.grpc_status) is not Status.OK:
        return _unhealthy(f"the gRPC health check returned {outcome.status if status is None else status.name}")
    if not outcome.body[MESSAGE_PREFIX_BYTES:].startswith(_SERVING_RESPONSE):
        return _unhealthy("the gRPC health check did not report SERVING")
    return ProbeResult(healthy=True, status=None, detail="")


def _encode_varint(value: int) -> bytes:
    """Encode a protobuf integer: 7 bits per byte, lowest first, with the top bit set on all but the last byte."""
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(0x80 | (value & 0x7F))
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


async def send_request(
    port: int,
    request: HttpRequest,
    timeout: float,
    sibling: Client | None = None,
    host: str = LOCALHOST,
    connect: Connect | None = None,
) -> HttpResponse | RequestFailure:
    """Send one request over a new connection, and return the response or the failure."""
    future: asyncio.Future[HttpResponse | RequestFailure] = asyncio.get_running_loop().create_future()
    client = Client(host, port, max_response=MAX_RESPONSE_BYTES, sibling=sibling, connect=connect)
    client.request(request, timeout, partial(resolve_future, future))
    try:
        return await future
    finally:
        await client.close()


async def _probe_tcp(port: int, timeout: float, connect: Connect) -> ProbeResult:
    try:
        async with asyncio.timeout(timeout):
            transport, _ = await connect(asyncio.Protocol)
    except TimeoutError:
        return _unhealthy(f"port {port} did not accept a connection within {timeout:g} s")
    except OSError as error:
        return _unhealthy(f"cannot connect to port {port}: {error.strerror or error}", is_refused=True)
    transport.close()
    return ProbeResult(healthy=True, status=None, detail="")


def _unhealthy(detail: str, *, is_refused: bool = False) -> ProbeResult:
    return ProbeResult(healthy=False, status=None, detail=detail, is_refused=is_refused)
