"""The answers of `mode: async`: who gets them, and what a browser shows."""

import asyncio
import json
import ssl
from base64 import b64encode
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from hmac import digest
from pathlib import Path
from typing import cast

import pytest
import trustme

from meshq.adapters.clock import SystemClock
from meshq.adapters.http.server import Server
from meshq.core.errors import Code
from meshq.core.http import Failed, HttpRequest, HttpResponse, header
from meshq.core.message import Fault, Request
from meshq.core.results import as_result
from meshq.gateway import callbacks
from meshq.gateway.app import _connect
from meshq.gateway.later import Later, Outcome
from meshq.gateway.matching import RouteTable
from meshq.gateway.rules import Rules
from meshq.ports import Exchange
from tests.support.fakes.doubles import until
from tests.support.fakes.exchange import OneExchange, field
from tests.support.gateway import RunningGateway, becomes, run
from tests.support.http_tools import Handler, serving
from tests.support.servers.processes import LOOPBACK

ROUTES = """
listeners: [{port: PORT}]
routes:
  - rules: [{matches: [{path: /jobs}], mode: async, backendRefs: [orders]}]
  - access: {clients: clients}
    rules: [{matches: [{path: /partners}], mode: async, backendRefs: [orders]}]
"""


def test_an_asynchronous_route_tells_only_its_client_where_the_answer_is(tmp_path: Path) -> None:
    async def scene() -> None:
        (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")
        async with RunningGateway(tmp_path, ROUTES) as world:
            handler = Handler()
            await world.service("orders", handler)
            receipt = await world.ask("POST /jobs", b"work")
            url = (receipt.get(b"location") or b"").decode()
            assert receipt.status == 202
            assert json.loads(receipt.body)["url"] == url
            ident = (receipt.get(b"meshq-message-id") or b"").decode()
            assert url.startswith(f"/.meshq/requests/{ident}")
            await handler.asked(1)
            pending = await world.ask(f"GET {url}")
            assert (pending.status, pending.get(b"meshq-request-status")) == (202, b"pending")
            assert pending.get(b"access-control-allow-origin") == b"*"
            question = "Access-Control-Request-Method: GET\nAccess-Control-Request-Headers: x-a"
            preflight = await world.ask(f"OPTIONS {url}\nOrigin: https://a.example\n{question}")
            assert (preflight.status, preflight.get(b"access-control-allow-headers")) == (204, b"x-a")
            handler.answer(0, b"done")

            async def done() -> bool:
                found = await world.ask(f"GET {url}")
                return (found.status, found.body) == (200, b"done")

            await becomes(done)
            for wrong in (
                f"/.meshq/requests/{ident}",
                url[:-1] + ("0" if url[-1] != "0" else "1"),
                "/.meshq/requests/",
            ):
                assert (await world.ask(f"GET {wrong}")).status == 404
            assert (await world.ask(f"DELETE {url}")).status == 405

    run(scene())


async def shown(outcome: Outcome) -> HttpResponse:
    """What a client gets at the URL of this answer."""
    later = Later(outcome, b"secret")
    receipt = later.receipt(HttpResponse(202, [(b"Meshq-Message-Id", b"m1")]), b"/jobs/", "", "", [])
    url = field(receipt, "Location") or ""
    exchange = OneExchange("GET", url)
    later.tell(cast(Exchange, exchange), Rules(RouteTable({}), lambda address: False, b"/jobs/", {}), url.encode(), "")
    answer = await exchange.answer()
    await later.close()
    return answer


def test_the_url_of_an_answer_does_not_tell_what_failed_inside() -> None:
    async def outcome(ident: str) -> HttpResponse:
        fault = Fault(ident, Code.BAD_GATEWAY, "orders-7d9f broke off", False, "orders/1.0.0/orders-7d9f", "attempts")
        return as_result(fault, "GET")

    answer = asyncio.run(shown(outcome))
    assert (answer.status, field(answer, "Meshq-Request-Status")) == (502, "failed")
    assert field(answer, "Meshq-Message-Id") == "m1"
    assert field(answer, "Meshq-Served-By") is None
    assert b"7d9f" not in answer.body


@pytest.mark.parametrize(
    ("kinds", "free"),
    [((), False), ((b"text/html",), False), ((b"application/pdf",), True), ((b"application/pdf", b"text/html"), False)],
)
def test_every_answer_but_a_pdf_is_shown_in_a_sandbox(kinds: tuple[bytes, ...], free: bool) -> None:
    async def outcome(ident: str) -> HttpResponse:
        return HttpResponse(200, [(b"Content-Type", kind) for kind in kinds], b"%PDF-1.7")

    answer = asyncio.run(shown(outcome))
    assert (field(answer, "Content-Security-Policy") is None) is free
    assert field(answer, "X-Content-Type-Options") == "nosniff"


def test_the_answer_for_a_known_client_is_for_nobody_else(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")

    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            await world.service("orders")
            receipt = await world.ask("POST /partners\nX-API-Key: k1", b"work")
            url = (receipt.get(b"location") or b"").decode()

            async def done() -> bool:
                return (await world.ask(f"GET {url}\nX-API-Key: k1")).body == b"work"

            await becomes(done)
            unknown = await world.ask(f"GET {url}")
            assert unknown.status == 401
            assert (unknown.get(b"www-authenticate") or b"").startswith(b"Basic ")
            assert (await world.ask(f"GET {url}\nX-API-Key: k2")).status == 404

    run(scene())


def test_an_address_tries_keys_for_answers_as_often_as_it_may_send_requests(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    access = "access: {clients: clients, addressRate: {requests: 3, per: 1h}}"

    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES.replace("access: {clients: clients}", access)) as world:
            await world.service("orders")
            open_to_all = ((await world.ask("POST /jobs", b"work")).get(b"location") or b"").decode()
            url = ((await world.ask("POST /partners\nX-API-Key: k1", b"work")).get(b"location") or b"").decode()
            assert {(await world.ask(f"GET {url}\nX-API-Key: k1")).status for _ in range(5)} <= {200, 202}
            tried = [await world.ask(f"GET {url}\nX-API-Key: {key}") for key in ("a", "b", "c", "k1")]
            assert [each.status for each in tried] == [401, 401, 401, 429]
            assert tried[-1].get(b"retry-after")
            assert (await world.ask("POST /partners\nX-API-Key: k1", b"work")).status == 202
            assert {(await world.ask(f"GET {open_to_all}")).status for _ in range(5)} <= {200, 202}

    run(scene())


def test_a_client_asks_for_no_more_answers_at_once_than_its_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    may_answer = asyncio.Event()

    async def outcome(ident: str) -> HttpResponse:
        await may_answer.wait()
        return HttpResponse(200, [], ident.encode())

    async def scene() -> None:
        async with RunningGateway(tmp_path, f"limits: {{waiting: 8}}{ROUTES}") as world:
            await world.service("orders")
            url = ((await world.ask("POST /jobs", b"work")).get(b"location") or b"").decode()
            monkeypatch.setattr(world.gateway._later, "_outcome", outcome)
            asked = [asyncio.ensure_future(world.ask(f"GET {url}")) for _ in range(4)]
            await until(lambda: sum(each.done() for each in asked) == 2)
            may_answer.set()
            assert sorted([(await each).status for each in asked]) == [200, 200, 429, 429]

    run(scene())


def test_a_browser_gets_a_page_until_the_answer_is_there_and_then_the_answer_without_power(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    browser = "Accept: text/html,application/xhtml+xml,*/*;q=0.8"

    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            handler = Handler()
            await world.service("orders", handler)
            receipt = await world.ask(f"POST /jobs\n{browser}", b"work")
            url = (receipt.get(b"location") or b"").decode()
            pending = await world.ask(f"GET {url}\n{browser}")
            assert f'<meta http-equiv="refresh" content="0; url={url}">'.encode() in receipt.body
            for answer in (receipt, pending):
                assert (answer.status, answer.get(b"content-type")) == (202, b"text/html; charset=utf-8")
                assert answer.get(b"retry-after")
                assert f'href="{url}"'.encode() in answer.body
            await handler.asked(1)
            cookie = (b"Set-Cookie", b"session=1")
            handler.exchanges[0].respond(HttpResponse(200, [(b"Content-Type", b"text/html"), cookie], b"<p>done"))

            async def done() -> bool:
                return (await world.ask(f"GET {url}\n{browser}")).status == 200

            await becomes(done)
            page = await world.ask(f"GET {url}\n{browser}")
            assert page.body == b"<p>done"
            assert page.get(b"set-cookie") is None
            assert (page.get(b"content-security-policy") or b"").startswith(b"sandbox")

    run(scene())


CALLBACKS = """
listeners: [{port: PORT}]
callbacks: [{url: "http://127.0.0.1:THEIRS/answers", secret: secret}]
routes: [{rules: [{mode: async, timeouts: {request: 10m}, backendRefs: [orders]}]}]
"""


def test_an_answer_is_posted_to_the_url_that_its_client_names_until_it_is_taken(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("whsec_" + b64encode(bytes(32)).decode())

    async def scene() -> None:
        theirs = Handler()
        async with serving(theirs) as (_, port):
            text = CALLBACKS.replace("THEIRS", str(port))
            async with RunningGateway(tmp_path, text, retry="3:0s") as world:
                await world.service("orders")
                for elsewhere in (
                    "http://127.0.0.1:1/answers",
                    f"http://127.0.0.1:{port}/answers/../other",
                    f"http://127.0.0.1:{port}/answers2",
                    f"http://127.0.0.1:{port}@10.0.0.1/answers",
                ):
                    refused = await world.ask(f"POST /\nX-Callback-Url: {elsewhere}", b"work")
                    assert (refused.status, refused.get(b"meshq-error")) == (403, b"denied"), elsewhere
                receipt = await world.ask(f"POST /\nX-Callback-Url: http://127.0.0.1:{port}/answers/7?a=b", b"work")
                assert receipt.status == 202
                await theirs.asked(1)
                theirs.exchanges[0].respond(HttpResponse(503, [(b"Retry-After", b"0")]))
                await theirs.asked(2)
                theirs.answer(1)
                first, second = (each.request for each in theirs.exchanges)
                assert (second.method, second.target, second.body) == (b"POST", b"/answers/7?a=b", b"work")
                assert header(second.headers, b"host") == f"127.0.0.1:{port}".encode()
                assert header(second.headers, b"meshq-request-id") == receipt.get(b"meshq-message-id")
                assert header(second.headers, b"meshq-request-status") == b"done"
                assert not [name for name, _ in second.headers if name.lower() in (b"meshq-caller", b"meshq-topic")]
                ident, at, signature = (
                    header(second.headers, name) or b""
                    for name in (b"webhook-id", b"webhook-timestamp", b"webhook-signature")
                )
                assert header(first.headers, b"webhook-id") == ident
                assert signature == b"v1," + b64encode(digest(bytes(32), b"%b.%b.work" % (ident, at), "sha256"))

    run(scene())


def test_a_receiver_that_never_answers_holds_up_no_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callbacks, "AT_ONCE", 4)
    monkeypatch.setattr(callbacks, "TIMEOUT", 600.0)

    async def scene() -> None:
        silent, other = Handler(), Handler()
        async with serving(silent) as (_, there), serving(other) as (_, here):
            urls = [f"http://127.0.0.1:{port}" for port in (there, here)]
            routes = "routes: [{rules: [{mode: async, backendRefs: [orders]}]}]"
            text = f"listeners: [{{port: PORT}}]\ncallbacks: {json.dumps(urls)}\n{routes}"
            async with RunningGateway(tmp_path, text) as world:
                await world.service("orders")
                for url in [urls[0]] * 6:
                    assert (await world.ask(f"POST /\nX-Callback-Url: {url}", b"work")).status == 202
                await silent.asked(2)
                assert (await world.ask(f"POST /\nX-Callback-Url: {urls[1]}", b"work")).status == 202
                await other.asked(1)
                other.answer(0)
                assert len(silent.exchanges) == 2

    run(scene())


def test_a_receiver_has_all_of_the_room_while_it_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callbacks, "AT_ONCE", 4)
    ended: list[HttpResponse | Failed] = []

    async def scene() -> None:
        receiver = Handler()
        async with serving(receiver) as (_, port):
            url = f"http://127.0.0.1:{port}/".encode()
            allowed = callbacks.AllowedCallback(callbacks.read_allowed(url.decode()))
            client = callbacks.Callbacks(lambda: [allowed], _connect, SystemClock(), 400)

            def post(timeout: float = 600.0) -> None:
                client.request(HttpRequest(b"POST", b"/" + url, [], b""), timeout, ended.append)

            def fill() -> int:
                """The number that had room."""
                posted = 0
                while client.has_room(Request("m1", "POST", b"/" + url, [], b"", "")):
                    post()
                    posted += 1
                return posted

            post()
            await receiver.asked(1)
            receiver.answer(0)
            await until(lambda: len(ended) == 1)
            assert fill() == 4
            await receiver.asked(5)
            for number in range(1, 5):
                receiver.answer(number)
            await until(lambda: len(ended) == 5)
            post(0.01)
            await until(lambda: len(ended) == 6)
            assert fill() == 2
            await client.close()

    run(scene())


def test_no_answer_is_posted_to_a_receiver_with_a_bad_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    authority, yesterday = trustme.CA(), datetime.now(UTC) - timedelta(days=1)
    authority.cert_pem.write_to_path(tmp_path / "authority.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authority.pem"))
    shown = (
        authority.issue_cert(LOOPBACK, not_after=yesterday),
        authority.issue_cert("partner.example"),
        trustme.CA().issue_cert(LOOPBACK),
        authority.issue_cert(LOOPBACK),
    )

    async def scene() -> None:
        async with AsyncExitStack() as stack:
            theirs, urls = Handler(), []
            for each in shown:
                server, context = Server(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                each.configure_cert(context)
                stack.push_async_callback(server.close, 0)
                urls.append(f"https://{LOOPBACK}:{await server.listen(LOOPBACK, 0, theirs, context)}")
            routes = "routes: [{rules: [{mode: async, backendRefs: [orders]}]}]"
            text = f"listeners: [{{port: PORT}}]\ncallbacks: {json.dumps(urls)}\n{routes}"
            world = await stack.enter_async_context(RunningGateway(tmp_path, text, retry="2:0s"))
            await world.service("orders")
            for url in urls:
                assert (await world.ask(f"POST /\nX-Callback-Url: {url}", url.encode())).status == 202
            await theirs.asked(1)
            theirs.answer(0)
            *refused, good = urls
            await until(lambda: all(f"{url} did not take" in caplog.text for url in refused))
            assert [each.request.body for each in theirs.exchanges] == [good.encode()]

    run(scene())
