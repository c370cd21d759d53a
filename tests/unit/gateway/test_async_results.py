"""The answers of `mode: async`: who gets them, and what a browser shows."""

import asyncio
import json
from pathlib import Path
from typing import cast

import pytest

from meshq.core.delivery.results import as_result
from meshq.core.errors import Code
from meshq.core.http import HttpResponse
from meshq.core.protocol.message import Fault
from meshq.gateway.async_results import Later, Outcome
from meshq.gateway.matching import RouteTable
from meshq.gateway.rules import Rules
from meshq.interfaces import Exchange
from tests.support.fakes.doubles import until
from tests.support.fakes.exchange import OneExchange, field
from tests.support.gateway import RunningGateway, becomes, run
from tests.support.http_tools import Handler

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
