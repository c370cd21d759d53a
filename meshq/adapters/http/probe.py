"""Single requests over a connection of their own, and the app's health probe."""

import asyncio
from functools import partial
from typing import NamedTuple

from meshq.adapters.http.client import LOCALHOST, Client, HttpAddress
from meshq.core.http import HttpRequest, HttpResponse, RequestFailure
from meshq.tasks import resolve_future

MAX_RESPONSE_BYTES = 1024 * 1024


class ProbeResult(NamedTuple):
    healthy: bool
    status: int | None
    """The app's status; None if it gave none."""
    detail: str
    """Why the app is not healthy; "" if it is."""


async def probe(
    port: int, path: str, timeout: float, host: str = "", token: str = "", sibling: Client | None = None
) -> ProbeResult:
    """Ask the app at `port` of this machine. With a `path`, GET must answer 2xx or 3xx; without one, the app only has
    to accept a TCP connection. `host` is the Host header, by default `localhost:<port>`. `token` identifies the sidecar
    to the app. For `sibling`, see Client."""
    if not path:
        return await _probe_tcp(port, timeout)
    headers = [
        (b"Host", (host or f"{LOCALHOST}:{port}").encode()),
        (b"User-Agent", b"meshq"),
        (b"Connection", b"close"),
    ]
    if token:
        headers.append((b"Meshq-App-Token", token.encode()))
    outcome = await send_request(port, HttpRequest(b"GET", path.encode(), headers, None), timeout, sibling)
    if isinstance(outcome, RequestFailure):
        return ProbeResult(False, None, f"GET {path}: {outcome.detail}")
    if 200 <= outcome.status < 400:
        return ProbeResult(True, outcome.status, "")
    return ProbeResult(False, outcome.status, f"GET {path} answered {outcome.status}")


async def send_request(
    port: int, request: HttpRequest, timeout: float, sibling: Client | None = None, host: str = LOCALHOST
) -> HttpResponse | RequestFailure:
    """Ask the server at `port`, over a new connection."""
    future: asyncio.Future[HttpResponse | RequestFailure] = asyncio.get_running_loop().create_future()
    client = Client(host, port, max_response=MAX_RESPONSE_BYTES, sibling=sibling)
    client.request(request, timeout, partial(resolve_future, future))
    try:
        return await future
    finally:
        await client.close()


async def _probe_tcp(port: int, timeout: float) -> ProbeResult:
    try:
        async with asyncio.timeout(timeout):
            transport, _ = await HttpAddress(LOCALHOST, port).connect(asyncio.Protocol)
    except TimeoutError:
        return ProbeResult(False, None, f"port {port} accepted no connection within {timeout:g} s")
    except OSError as error:
        return ProbeResult(False, None, f"port {port} accepts no connection: {error.strerror or error}")
    transport.close()
    return ProbeResult(True, None, "")
