"""Status URLs of `mode: async`: who may fetch a result, and what a browser displays."""

import asyncio
import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any, cast

import pytest

from meshq import Mesh
from meshq.core.errors import Code
from meshq.core.http.messages import HttpResponse
from meshq.core.jobs.record import JobQuery, JobRecord, JobState, ListedJob, describe_job
from meshq.core.jobs.results import as_result_response
from meshq.core.protocol.message import ErrorReply
from meshq.gateway.async_results import ANONYMOUS, AsyncResults, ResultFetcher
from meshq.gateway.forwarded_headers import ForwardingInfo
from meshq.gateway.matching import RuleTable
from meshq.gateway.rules import CompiledConfig
from meshq.gateway.sanitize import redact_status
from meshq.interfaces import HttpExchange
from meshq.messaging.jobs.signing_keys import SigningKeys
from meshq.runtime.clock import ManualClock
from tests.support.fakes.doubles import until
from tests.support.fakes.exchange import FakeHttpExchange, header_text
from tests.support.gateway import RunningGateway, poll_until
from tests.support.http_tools import RawPeer, RecordingHandler, connected, with_timeout
from tests.support.registries import create_store

ROUTES = """
listeners: [{port: PORT}]
routes:
  - rules: [{matches: [{path: /jobs}], mode: async, backendRefs: [orders]}]
  - access: {clients: clients}
    rules: [{matches: [{path: /partners}], mode: async, backendRefs: [orders]}]
"""


async def test_async_route_returns_signed_status_url_that_serves_result(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")
    async with RunningGateway(tmp_path, ROUTES) as gateway:
        handler = RecordingHandler()
        await gateway.start_service("orders", handler)
        receipt = await gateway.request("POST /jobs", b"work")
        url = (receipt.get(b"location") or b"").decode()
        assert receipt.status == 202
        assert json.loads(receipt.body)["url"] == url
        message_id = (receipt.get(b"meshq-message-id") or b"").decode()
        assert url.startswith(f"/.meshq/requests/{message_id}")
        await handler.wait_for_requests(1)
        pending = await gateway.request(f"GET {url}")
        assert (pending.status, pending.get(b"meshq-request-status")) == (202, b"pending")
        assert pending.get(b"access-control-allow-origin") == b"*"
        question = "Access-Control-Request-Method: GET\nAccess-Control-Request-Headers: x-a"
        preflight = await gateway.request(f"OPTIONS {url}\nOrigin: https://a.example\n{question}")
        assert (preflight.status, preflight.get(b"access-control-allow-headers")) == (204, b"x-a")
        handler.respond(0, b"done")

        async def done() -> bool:
            found = await gateway.request(f"GET {url}")
            return (found.status, found.body) == (200, b"done")

        await poll_until(done)
        for wrong in (
            f"/.meshq/requests/{message_id}",
            url[:-1] + ("0" if url[-1] != "0" else "1"),
            "/.meshq/requests/",
        ):
            assert (await gateway.request(f"GET {wrong}")).status == 404
        assert (await gateway.request(f"DELETE {url}")).status == 405


async def fetch_status_url(outcome: ResultFetcher) -> HttpResponse:
    """Return the response that a client gets at the status URL, given this outcome."""
    clock = ManualClock()
    async_results = AsyncResults(
        outcome, outcome, SigningKeys(b"secret", "gateway", create_store(clock).signing_keys, clock)
    )
    receipt = async_results.build_accepted_response(
        HttpResponse(202, [(b"Meshq-Message-Id", b"m1")]), b"/jobs/", ANONYMOUS, "", []
    )
    url = header_text(receipt, "Location") or ""
    exchange = FakeHttpExchange("GET", url)
    await async_results.handle_status_request(
        cast(HttpExchange, exchange),
        CompiledConfig(RuleTable({}), lambda address: False, b"/jobs/", {}),
        url.encode(),
        ForwardingInfo([], "", b"http"),
        lambda _: True,
        lambda _: asyncio.sleep(0, HttpResponse(403, [])),
        nullcontext,
    )
    response = await exchange.wait_for_response()
    await async_results.close()
    return response


async def test_status_url_hides_internal_failure_details() -> None:
    async def outcome(message_id: str, accept: bytes) -> HttpResponse:
        error = ErrorReply(
            id=message_id,
            code=Code.BAD_GATEWAY,
            detail="orders-7d9f broke off",
            retryable=False,
            served_by="orders/1.0.0/orders-7d9f",
            failure_reason="attempts",
        )
        return as_result_response(error, "GET")

    response = await fetch_status_url(outcome)
    assert (response.status, header_text(response, "Meshq-Request-Status")) == (502, "failed")
    assert header_text(response, "Meshq-Message-Id") == "m1"
    assert header_text(response, "Meshq-Served-By") is None
    assert b"7d9f" not in response.body


def test_status_hides_the_text_of_a_failure() -> None:
    record = JobRecord(
        state=JobState.FAILED, reason="attempts", cause="KeyError at ocr.py:6", error="orders-7d9f reset"
    )
    status = describe_job(ListedJob("m1", "orders", "gateway", record), now_ms=0)

    public_fields = json.loads(redact_status(json.dumps(status).encode()))

    assert public_fields == {"id": "m1", "state": "failed", "reason": "attempts", "attempt": 0, "progress": None}


@pytest.mark.parametrize(
    ("kinds", "is_unsandboxed"),
    [((), False), ((b"text/html",), False), ((b"application/pdf",), True), ((b"application/pdf", b"text/html"), False)],
)
async def test_async_results_except_pdfs_are_served_with_csp_sandbox(
    kinds: tuple[bytes, ...], is_unsandboxed: bool
) -> None:
    async def outcome(message_id: str, accept: bytes) -> HttpResponse:
        return HttpResponse(200, [(b"Content-Type", kind) for kind in kinds], b"%PDF-1.7")

    response = await fetch_status_url(outcome)
    assert (header_text(response, "Content-Security-Policy") is None) is is_unsandboxed
    assert header_text(response, "X-Content-Type-Options") == "nosniff"


async def test_header_filter_keeps_the_sandbox_and_applies_only_on_hosts_of_its_route(tmp_path: Path) -> None:
    headers = "{name: Content-Security-Policy, value: img-src *}, {name: Set-Cookie, value: a=1}"
    headers += ", {name: Access-Control-Allow-Origin, value: 'https://app.example'}"
    rule = f"{{mode: async, backendRefs: [orders], filters: [{{responseHeaderModifier: {{set: [{headers}]}}}}]}}"
    text = f"listeners: [{{port: PORT}}]\nroutes: [{{hostnames: [shop.example], rules: [{rule}]}}]"

    async with RunningGateway(tmp_path, text) as gateway:
        await gateway.start_service("orders")
        url = json.loads((await gateway.request("POST /", b"<script>")).body)["url"]

        async def done() -> bool:
            return (await gateway.request(f"GET {url}")).status == 200

        await poll_until(done)
        own, foreign = [await gateway.request(f"GET {url}\nHost: {name}.example") for name in ("shop", "bank")]
        assert (own.get(b"set-cookie"), foreign.get(b"set-cookie")) == (b"a=1", None)
        assert own.get(b"access-control-allow-origin") == b"https://app.example"
        for response in (own, foreign):
            assert any(value.startswith(b"sandbox ") for _, value in response.headers)


async def test_async_result_is_served_only_to_client_that_sent_request(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")

    async with RunningGateway(tmp_path, ROUTES) as gateway:
        await gateway.start_service("orders")
        receipt = await gateway.request("POST /partners\nX-API-Key: k1", b"work")
        url = (receipt.get(b"location") or b"").decode()

        async def done() -> bool:
            return (await gateway.request(f"GET {url}\nX-API-Key: k1")).body == b"work"

        await poll_until(done)
        unknown = await gateway.request(f"GET {url}")
        assert unknown.status == 401
        assert (unknown.get(b"www-authenticate") or b"").startswith(b"Basic ")
        assert (await gateway.request(f"GET {url}\nX-API-Key: k2")).status == 404


async def test_failed_logins_at_status_url_are_rate_limited_per_address(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    access = "access: {clients: clients, addressRate: {requests: 3, per: 1h}}"

    async with RunningGateway(tmp_path, ROUTES.replace("access: {clients: clients}", access)) as gateway:
        await gateway.start_service("orders")
        open_to_all = ((await gateway.request("POST /jobs", b"work")).get(b"location") or b"").decode()
        url = ((await gateway.request("POST /partners\nX-API-Key: k1", b"work")).get(b"location") or b"").decode()
        assert {(await gateway.request(f"GET {url}\nX-API-Key: k1")).status for _ in range(5)} <= {200, 202}
        tried = [await gateway.request(f"GET {url}\nX-API-Key: {key}") for key in ("a", "b", "c", "k1")]
        assert [each.status for each in tried] == [401, 401, 401, 429]
        assert tried[-1].get(b"retry-after")
        assert (await gateway.request("POST /partners\nX-API-Key: k1", b"work")).status == 202
        assert {(await gateway.request(f"GET {open_to_all}")).status for _ in range(5)} <= {200, 202}


async def test_concurrent_status_url_requests_are_limited_per_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    may_respond = asyncio.Event()

    async def outcome(message_id: str, accept: bytes) -> HttpResponse:
        await may_respond.wait()
        return HttpResponse(200, [], message_id.encode())

    async with RunningGateway(tmp_path, f"limits: {{waiting: 8}}{ROUTES}") as gateway:
        await gateway.start_service("orders")
        url = ((await gateway.request("POST /jobs", b"work")).get(b"location") or b"").decode()
        monkeypatch.setattr(gateway.gateway._async_results, "_fetch_result", outcome)
        requests = [asyncio.ensure_future(gateway.request(f"GET {url}")) for _ in range(4)]
        await until(lambda: sum(each.done() for each in requests) == 2)
        may_respond.set()
        assert sorted([(await each).status for each in requests]) == [200, 200, 429, 429]
        assert {(await each).get(b"access-control-allow-origin") for each in requests} == {b"*"}


async def test_browser_gets_progress_page_then_sandboxed_result_without_cookies(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    browser = "Accept: text/html,application/xhtml+xml,*/*;q=0.8"

    async with RunningGateway(tmp_path, ROUTES) as gateway:
        handler = RecordingHandler()
        await gateway.start_service("orders", handler)
        receipt = await gateway.request(f"POST /jobs\n{browser}", b"work")
        url = (receipt.get(b"location") or b"").decode()
        pending = await gateway.request(f"GET {url}\n{browser}")
        assert f'<meta http-equiv="refresh" content="0; url={url}">'.encode() in receipt.body
        for response in (receipt, pending):
            assert (response.status, response.get(b"content-type")) == (202, b"text/html; charset=utf-8")
            assert response.get(b"retry-after")
            assert f'href="{url}"'.encode() in response.body
        await handler.wait_for_requests(1)
        cookie = (b"Set-Cookie", b"session=1")
        handler.exchanges[0].respond(HttpResponse(200, [(b"Content-Type", b"text/html"), cookie], b"<p>done"))

        async def done() -> bool:
            return (await gateway.request(f"GET {url}\n{browser}")).status == 200

        await poll_until(done)
        page = await gateway.request(f"GET {url}\n{browser}")
        assert page.body == b"<p>done"
        assert page.get(b"set-cookie") is None
        assert (page.get(b"content-security-policy") or b"").startswith(b"sandbox")


async def open_status_stream(peer: RawPeer, url: str) -> bytes:
    """Request the events of a status URL, and return the response's status line."""
    peer.send(f"GET {url} HTTP/1.1\r\nHost: a\r\nAccept: text/event-stream\r\n\r\n".encode())
    return (await peer.read_head())[0]


async def read_event_with(peer: RawPeer, text: bytes) -> Any:
    while text not in (line := await with_timeout(peer.reader.readuntil(b"\n"))):
        pass
    return json.loads(line.removeprefix(b"data:"))


async def test_status_url_reports_progress_in_each_format_without_the_instance(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    progress = {"percent": 40, "message": "<b>{url}"}

    async with RunningGateway(tmp_path, ROUTES) as gateway, connected(gateway.port) as peer:
        handler = RecordingHandler()
        sidecar = await gateway.start_service("orders", handler)
        receipt = json.loads((await gateway.request("POST /jobs\nMeshq-Label: tenant=acme", b"work")).body)
        assert await open_status_stream(peer, receipt["url"]) == b"HTTP/1.1 200 OK"
        await handler.wait_for_requests(1)
        async with Mesh(f"http://127.0.0.1:{sidecar.settings.port}") as mesh:
            await mesh.progress(receipt["id"], 40, "<b>{url}")

        running = {"id": receipt["id"], "state": "running", "attempt": 1, "progress": progress}
        assert await read_event_with(peer, b"percent") == running
        assert json.loads((await gateway.request(f"GET {receipt['url']}")).body) == running | {"status": "pending"}
        page = (await gateway.request(f"GET {receipt['url']}\nAccept: text/html")).body
        assert b'value="40"' in page
        assert b">&lt;b&gt;{url}<" in page

        handler.respond(0, b"done")
        assert (await read_event_with(peer, b"succeeded"))["state"] == "succeeded"
        await with_timeout(peer.reader.readuntil(b"0\r\n\r\n"))
        (job,) = (await gateway.connect_store().jobs.list_jobs(JobQuery(), 0)).jobs
        assert job.record.labels == ""


async def read_chunks(port: int, head: str) -> bytes:
    """Return a whole chunked response, with its framing."""
    line, *headers = head.split("\n")
    async with connected(port) as peer:
        peer.send("\r\n".join([f"{line} HTTP/1.1", "Host: a", *headers, "", ""]).encode())
        return await with_timeout(peer.reader.readuntil(b"\r\n0\r\n\r\n"))


async def test_status_url_streams_the_output_only_to_its_client_and_without_the_instance(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")

    async with RunningGateway(tmp_path, ROUTES) as gateway:
        handler = RecordingHandler()
        sidecar = await gateway.start_service("orders", handler)
        receipt = json.loads((await gateway.request("POST /partners\nAuthorization: Bearer k1", b"work")).body)
        await handler.wait_for_requests(1)
        async with Mesh(f"http://127.0.0.1:{sidecar.settings.port}") as mesh:
            await mesh.api_request("POST", f"/v1/jobs/{receipt['id']}/output?part=p", {"text": "a\n\n"})
        handler.exchanges[0].respond(HttpResponse(200, [], b"done"))

        request = f"GET {receipt['url']}/output\nAuthorization: Bearer "
        body = await read_chunks(gateway.port, f"{request}k1")
        assert b'\ndata: {"part":"p","data":{"text":"a\\n\\n"}}\n\n' in body
        assert (b'"succeeded"' in body, b"instance" in body) == (True, False)
        last_id = body.partition(b"\nid: ")[2].partition(b"\n")[0].decode()
        assert b"event: output" not in await read_chunks(gateway.port, f"{request}k1\nLast-Event-ID: {last_id}")
        assert (await gateway.request(f"{request}k1\nLast-Event-ID: x")).status == 400
        assert (await gateway.request(f"{request}k2")).status == 404


async def test_status_streams_are_limited_per_client_until_one_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.gateway.async_results.MAX_EVENT_STREAMS_PER_CLIENT", 1)
    (tmp_path / "clients").write_text("acme: k1\n")

    async with RunningGateway(tmp_path, ROUTES) as gateway:
        await gateway.start_service("orders", RecordingHandler())
        url = json.loads((await gateway.request("POST /jobs", b"work")).body)["url"]

        async def can_stream() -> bool:
            async with connected(gateway.port) as other_peer:
                return b" 200 " in await open_status_stream(other_peer, url)

        async with connected(gateway.port) as peer:
            await open_status_stream(peer, url)
            assert (await gateway.request(f"GET {url}\nAccept: text/event-stream")).status == 429
            assert (await gateway.request(f"GET {url}")).status == 202
        await poll_until(can_stream)


async def test_status_url_works_at_a_replica_with_another_broker_password(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")
    async with RunningGateway(tmp_path, ROUTES) as gateway:
        await gateway.start_service("orders")
        url = json.loads((await gateway.request("POST /partners\nAuthorization: Bearer k1", b"work")).body)["url"]
        gateway.password_suffix = b"rotated"
        await gateway.start_another()

        assert (await gateway.request(f"GET {url}\nAuthorization: Bearer k1")).status in (200, 202)
        assert (await gateway.request(f"GET {url}\nAuthorization: Bearer k2")).status == 404
