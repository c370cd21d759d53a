"""Single requests over a connection of their own, and the app's health probe."""

import asyncio
from functools import partial
from typing import NamedTuple

from meshq.adapters.http.client import LOCALHOST, Client, HttpAddress
from meshq.core.http import Failed, HttpRequest, HttpResponse
from meshq.tasks import settle

MAX_ANSWER = 1024 * 1024


class ProbeResult(NamedTuple):
    healthy: bool
    status: int | None
    """The app's status; None if it gave none."""
    detail: str
    """Why the app is not healthy; "" if it is."""


async def probe(
    port: int, path: str, timeout: float, host: str = "", token: str = "", beside: Client | None = None
) -> ProbeResult:
    """Ask the app at `port` of this machine. With a `path`, GET must answer 2xx or 3xx; without one, the app only has
    to accept a TCP connection. `host` is the Host header, by default `localhost:<port>`. `token` identifies the sidecar
    to the app. For `beside`, see Client."""
    if not path:
        return await _probe_tcp(port, timeout)
    headers = [
        (b"Host", (host or f"{LOCALHOST}:{port}").encode()),
        (b"User-Agent", b"meshq"),
        (b"Connection", b"close"),
    ]
    if token:
        headers.append((b"Meshq-App-Token", token.encode()))
    outcome = await ask(port, HttpRequest(b"GET", path.encode(), headers, None), timeout, beside)
    if isinstance(outcome, Failed):
        return ProbeResult(False, None, f"GET {path}: {outcome.detail}")
    if 200 <= outcome.status < 400:
        return ProbeResult(True, outcome.status, "")
    return ProbeResult(False, outcome.status, f"GET {path} answered {outcome.status}")


async def ask(
    port: int, request: HttpRequest, timeout: float, beside: Client | None = None, host: str = LOCALHOST
) -> HttpResponse | Failed:
    """Ask the server at `port`, over a new connection."""
    answer: asyncio.Future[HttpResponse | Failed] = asyncio.get_running_loop().create_future()
    client = Client(host, port, max_response=MAX_ANSWER, beside=beside)
    client.request(request, timeout, partial(settle, answer))
    try:
        return await answer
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
