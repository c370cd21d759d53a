"""`/v1/call/` and `/v1/publish/` of the control API forward requests and responses unchanged."""

import pytest

from tests.support.harness import Harness
from tests.support.http_tools import connected

HEADERS = [(b"Host", b"localhost"), (b"x-TAG", b"1"), (b"Accept", b"caf\xe9"), (b"X-Tag", b"2")]
HEADER_LINES = b"".join(b"%b: %b\r\n" % header for header in HEADERS)


@pytest.mark.parametrize(
    ("method", "target"),
    [(b"BREW", b"/a%2Fb/../%0A//%ff;x?q=%zz&q=+&&"), (b"HEAD", b"/a?"), (b"OPTIONS", b"/"), (b"POST", b"/docs/")],
)
async def test_request_reaches_the_app_unchanged(harness: Harness, method: bytes, target: bytes) -> None:
    orders = await harness.start("orders")
    async with connected(await harness.control_port()) as client:
        client.send(
            b"%b /v1/call/orders%b HTTP/1.1\r\n%bContent-Length: 2\r\n\r\n{\xff" % (method, target, HEADER_LINES)
        )
        request = await orders.app.next_request()
    assert (request.method.encode(), request.target.encode(), request.body) == (method, target, b"{\xff")
    added_by_mesh = (b"meshq-", b"x-forwarded-prefix", b"content-length", b"traceparent")
    assert [header for header in request.headers.raw if not header[0].lower().startswith(added_by_mesh)] == HEADERS


@pytest.mark.parametrize(
    ("method", "status", "body"),
    [(b"GET", 200, b"{\xff"), (b"GET", 799, b"{\xff"), (b"HEAD", 200, b""), (b"GET", 304, b"")],
)
async def test_response_reaches_the_client_unchanged(harness: Harness, method: bytes, status: int, body: bytes) -> None:
    orders = await harness.start("orders")
    async with connected(await harness.control_port()) as client:
        client.send(b"%b /v1/call/orders HTTP/1.1\r\nHost: localhost\r\n\r\n" % method)
        header_lines = HEADER_LINES.partition(b"\r\n")[2]
        (await orders.app.next_request()).respond_raw(
            b"HTTP/1.1 %d \r\n%bContent-Length: 2\r\n\r\n%b" % (status, header_lines, body)
        )
        response = await client.read_response(method)
    assert (response.status, response.get(b"content-length"), response.body) == (status, b"2", body)
    others = [header for header in response.headers if not header[0].lower().startswith((b"meshq-", b"content-length"))]
    assert others == HEADERS[1:]


async def test_event_reaches_the_subscriber_unchanged(harness: Harness) -> None:
    billing = await harness.start("billing", MESHQ_SUBSCRIBE="placed:orders.placed@1=/placed")
    async with connected(await harness.control_port()) as client:
        client.send(b"POST /v1/publish/orders.placed HTTP/1.1\r\n%bContent-Length: 2\r\n\r\n{\xff" % HEADER_LINES)
        assert (await client.read_response()).status == 202
    event = await billing.app.next_request()
    assert ([header for header in event.headers.raw if header in HEADERS], event.body) == (HEADERS, b"{\xff")
