"""`mode: async` in a real browser: a page while the app works, then its answer. With scripts and without."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest

from meshq.core.http import HttpResponse
from meshq.interfaces import Exchange
from tests.support.browser import browser_page
from tests.support.gateway import RunningGateway, run
from tests.support.http_tools import PATIENCE, Handler
from tests.support.servers.processes import LOOPBACK

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.browser

ROUTES = """
listeners: [{port: PORT}]
routes:
  - rules:
      - {matches: [{path: /reports}], mode: async, backendRefs: [reports]}
      - {backendRefs: [shop]}
"""
HTML = (b"Content-Type", b"text/html")
WORKS, FINISHED = "h1:text-is('Your request is being worked on')", "h1:text-is('Your request is finished')"

Answer = Callable[[HttpResponse], None]
"""Has the app answer the request that it got."""


def form(exchange: Exchange) -> None:
    exchange.respond(HttpResponse(200, [HTML], b'<form method="post" action="/reports"><button>Ask</button></form>'))


def browse(tmp_path: Path, visit: Callable[["Page", Answer], None], *, scripts: bool) -> None:
    """`visit` begins on a page that has the form. The app must get the request once, whatever the browser does."""
    faults: list[str] = []

    def look(port: int, answer: Answer) -> None:
        with browser_page(java_script_enabled=scripts) as page:
            page.on("pageerror", lambda error: faults.append(str(error)))
            page.on("console", lambda said: faults.append(said.text) if "Security Policy" in said.text else None)
            page.goto(f"http://{LOOPBACK}:{port}/")
            page.click("button")
            page.wait_for_url("**/.meshq/requests/*")
            page.wait_for_selector(WORKS)
            visit(page, answer)

    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            handler, loop = Handler(), asyncio.get_running_loop()
            await world.service("reports", handler)
            await world.service("shop", form)

            async def respond(response: HttpResponse) -> None:
                await handler.asked(1)
                handler.exchanges[0].respond(response)

            def answer(response: HttpResponse) -> None:
                asyncio.run_coroutine_threadsafe(respond(response), loop).result(PATIENCE)

            await asyncio.to_thread(look, world.port, answer)
            assert len(handler.exchanges) == 1

    run(scene())
    assert faults == []


@pytest.mark.parametrize("scripts", [True, False])
def test_the_page_becomes_the_answer_and_back_leads_to_the_form(tmp_path: Path, scripts: bool) -> None:
    def visit(page: "Page", answer: Answer) -> None:
        page.reload()
        page.wait_for_selector(WORKS)
        answer(HttpResponse(202, [HTML], b"<h1>Report</h1>"))  # the app's own 202 is an answer too
        page.wait_for_selector("h1:text-is('Report')")
        page.go_back()
        page.wait_for_selector("button")
        page.go_forward()
        page.wait_for_selector("h1:text-is('Report')")

    browse(tmp_path, visit, scripts=scripts)


def test_an_answer_may_lead_to_another_site(tmp_path: Path) -> None:
    """No script may look there, but the browser can go there."""

    def visit(page: "Page", answer: Answer) -> None:
        elsewhere = f"http://localhost:{urlsplit(page.url).port}/"  # for browsers another site than 127.0.0.1
        answer(HttpResponse(303, [(b"Location", elsewhere.encode())]))
        page.wait_for_url(elsewhere)

    browse(tmp_path, visit, scripts=True)


def test_the_page_does_not_go_on_working_when_the_answer_is_saved_as_a_file(tmp_path: Path) -> None:
    def visit(page: "Page", answer: Answer) -> None:
        with page.expect_download() as saved:
            answer(HttpResponse(200, [(b"Content-Disposition", b'attachment; filename="report.csv"')], b"a,b\n"))
        assert saved.value.suggested_filename == "report.csv"
        page.wait_for_selector(FINISHED)

    browse(tmp_path, visit, scripts=True)
