"""`mode: async` in a real browser, with and without JavaScript: a status page, followed by the app's response."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest

from meshq.core.http.messages import HttpResponse
from meshq.interfaces import HttpExchange
from tests.support.browser import browser_page, find_accessibility_violations
from tests.support.gateway import RunningGateway
from tests.support.http_tools import WAIT_TIMEOUT_SECONDS, RecordingHandler
from tests.support.processes.example_mesh import running_documents_app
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
PENDING_HEADING, FINISHED_HEADING = (
    "h1:text-is('Your request is being processed')",
    "h1:text-is('Your request is finished')",
)

Responder = Callable[[HttpResponse], None]
"""Makes the app send a response to the request that it received."""


def serve_form(exchange: HttpExchange) -> None:
    exchange.respond(HttpResponse(200, [HTML], b'<form method="post" action="/reports"><button>Ask</button></form>'))


async def browse(tmp_path: Path, visit: Callable[[Page, Responder], None], *, scripts: bool) -> None:
    """Run `visit` on a page with the form, and check that the app receives the request exactly once."""
    errors: list[str] = []

    def open_page(port: int, send_response: Responder) -> None:
        with browser_page(java_script_enabled=scripts) as page:
            page.on("pageerror", lambda error: errors.append(str(error)))
            page.on(
                "console", lambda message: errors.append(message.text) if "Security Policy" in message.text else None
            )
            page.goto(f"http://{LOOPBACK}:{port}/")
            page.click("button")
            page.wait_for_url("**/.meshq/requests/*")
            page.wait_for_selector(PENDING_HEADING)
            visit(page, send_response)

    async with RunningGateway(tmp_path, ROUTES) as gateway:
        handler, loop = RecordingHandler(), asyncio.get_running_loop()
        await gateway.start_service("reports", handler)
        await gateway.start_service("shop", serve_form)

        async def respond(response: HttpResponse) -> None:
            await handler.wait_for_requests(1)
            handler.exchanges[0].respond(response)

        def send_response(response: HttpResponse) -> None:
            asyncio.run_coroutine_threadsafe(respond(response), loop).result(WAIT_TIMEOUT_SECONDS)

        await asyncio.to_thread(open_page, gateway.port, send_response)
        assert len(handler.exchanges) == 1
    assert errors == []


@pytest.mark.parametrize("scripts", [True, False])
async def test_browser_replaces_the_status_page_with_the_apps_response(tmp_path: Path, scripts: bool) -> None:
    def visit(page: Page, send_response: Responder) -> None:
        page.reload()
        page.wait_for_selector(PENDING_HEADING)
        # a 202 from the app itself is a final response too
        send_response(HttpResponse(202, [HTML], b"<h1>Report</h1>"))
        page.wait_for_selector("h1:text-is('Report')")
        page.go_back()
        page.wait_for_selector("button")
        page.go_forward()
        page.wait_for_selector("h1:text-is('Report')")

    await browse(tmp_path, visit, scripts=scripts)


async def test_status_page_follows_redirect_to_another_site(tmp_path: Path) -> None:
    """The same-origin policy stops a script from fetching the target, but the browser can navigate to it."""

    def visit(page: Page, send_response: Responder) -> None:
        # browsers treat localhost and 127.0.0.1 as different sites
        elsewhere = f"http://localhost:{urlsplit(page.url).port}/"
        send_response(HttpResponse(303, [(b"Location", elsewhere.encode())]))
        page.wait_for_url(elsewhere)

    await browse(tmp_path, visit, scripts=True)


async def test_status_page_shows_finished_when_the_response_is_a_file_download(tmp_path: Path) -> None:
    def visit(page: Page, send_response: Responder) -> None:
        with page.expect_download() as saved:
            send_response(HttpResponse(200, [(b"Content-Disposition", b'attachment; filename="report.csv"')], b"a,b\n"))
        assert saved.value.suggested_filename == "report.csv"
        page.wait_for_selector(FINISHED_HEADING)

    await browse(tmp_path, visit, scripts=True)


def test_status_page_updates_its_progress_bar_without_reloading(tmp_path: Path) -> None:
    with running_documents_app(tmp_path / "mesh") as example, browser_page() as page:
        page.goto(f"{example.app_urls['gateway']}/convert/book.pdf?pages=100")
        page.wait_for_url("**/.meshq/requests/*")
        bar = page.wait_for_selector("progress[value]")
        assert bar is not None
        message, value = page.inner_text("#message"), bar.get_attribute("value")

        page.wait_for_selector(f"#message:not(:text-is('{message}')) >> text=of 100")
        page.wait_for_selector(f"progress[value]:not([value='{value}'])")

        assert bar.is_visible()
        assert page.get_by_role("status").inner_text() == "In progress"
        assert find_accessibility_violations(page) == []
        message_id = urlsplit(page.url).path.rpartition("/")[2][:32]
        page.request.delete(f"{example.dev.control_url}/v1/jobs/{message_id}", headers={"Meshq-Api": "1"})
        page.wait_for_selector("text=cancelled")
