"""The dashboard in a real browser: replaying a dead letter by keyboard, editing a route policy, and outages."""

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest

from tests.fault.proxy import proxies
from tests.support.browser import browser_page
from tests.support.processes.cli import until
from tests.support.processes.dev_mesh import echo_app, free_port_block, http_request, running_dev, write_mesh
from tests.support.servers.processes import LOOPBACK
from tests.support.servers.rabbitmq import Cluster

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.browser

MAX_TAB_PRESSES = 80
"""More than the number of focusable elements on any page."""

BODY = '{"id": 12345678901234567890, "of": [{"a": "b, {c: \\"d\\""}, { }], "note":""}'
INDENTED = r"""{
  "id": 12345678901234567890,
  "of": [
    {
      "a": "b, {c: \"d\""
    },
    {}
  ],
  "note": ""
}"""


@pytest.fixture
def page() -> Iterator["Page"]:
    with browser_page() as page:
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if "Security Policy" in message.text else None)
        page.on("requestfailed", lambda request: print(request.url, request.failure))
        yield page
        print(page.inner_text("body"))  # pytest shows it if the test fails
        assert errors == []


def tab_to(page: "Page", selector: str) -> None:
    """Press Tab until an element that matches `selector` has the focus."""
    page.wait_for_selector(selector)
    for _ in range(MAX_TAB_PRESSES):
        page.keyboard.press("Tab")
        if page.evaluate("selector => document.activeElement.matches(selector)", selector):
            return
    raise AssertionError(f"Tab never leads to {selector}")


def test_dead_letter_can_be_replayed_from_the_overview_by_keyboard(page: "Page", tmp_path: Path) -> None:
    write_mesh(tmp_path / "mesh", echo_app("orders", free_port_block(), version="2.1.0"))
    with running_dev(tmp_path / "mesh", "--control-port", "0", MESHQ_LOG_LEVEL="info") as dev:
        dev.wait_for("the app is ready")
        accepted = http_request(
            dev.control_url, "POST", "/v1/call/orders/missing", "<b>ink</b>", Prefer="respond-async"
        )
        assert accepted.status == 202
        page.goto(dev.control_url)
        page.wait_for_selector("text=orders v2 has 1 dead letter.")

        tab_to(page, '.card a[href="#/topic/orders.v2"]')
        page.keyboard.press("Enter")
        page.wait_for_selector("h1:text('orders v2')")
        tab_to(page, 'a[href^="#/message/"]')
        page.keyboard.press("Enter")
        assert page.wait_for_selector("pre").inner_text() == "<b>ink</b>"
        indent = "async ([module, text]) => (await import(module)).indentJson(text)"
        for body, expected in ((BODY, INDENTED), (BODY[:-1], BODY[:-1])):  # the second body is truncated
            assert page.evaluate(indent, [f"{dev.control_url}/dashboard/message.js", body]) == expected
        tab_to(page, "button.primary")
        page.keyboard.press("Enter")
        tab_to(page, "dialog button.primary")
        page.keyboard.press("Enter")
        page.wait_for_selector("text=1 dead letter replayed.")
        dev.wait_for("operator: POST /v1/dead/orders.v2/replay")


def test_calls_follow_route_policy_edited_in_the_dashboard(page: "Page", tmp_path: Path) -> None:
    first = free_port_block()
    write_mesh(tmp_path / "mesh", echo_app("orders", first), echo_app("orders", first + 10, version="2.0.0"))
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("all 2 apps are ready")
        page.goto(f"{dev.control_url}/#/service/orders")
        for major in ("1", "2"):
            page.click("button:text-is('Edit')")
            page.fill("#policy", f'weights: {{"{major}": 100}}')
            page.click("#preview")
            page.wait_for_selector(f"ins:text-is('{major}: 100')")
            page.click("#save")
            page.wait_for_selector("text=Saved.")
            page.wait_for_selector(f"text=Unversioned calls: 100 % to v{major}.")
            until(partial(_is_served_by, dev.control_url, f"orders/{major}.0.0/"))


def test_page_suggests_reload_when_a_script_fails_to_load(page: "Page", tmp_path: Path) -> None:
    write_mesh(tmp_path / "mesh", echo_app("orders", free_port_block()))
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        page.route("**/format.js", lambda route: route.abort(), times=1)
        page.goto(dev.control_url)
        page.wait_for_selector("text=reload the page")
        page.reload()
        page.wait_for_selector("h1:text-is('No problems detected')")
        assert "reload the page" not in page.inner_text("body")


def _is_served_by(control: str, instance: str) -> bool:
    return http_request(control, "GET", "/v1/call/orders/a").headers.get("Meshq-Served-By", "").startswith(instance)


@pytest.mark.rabbitmq
@pytest.mark.redis
def test_dashboard_shows_broker_and_registry_outages(
    page: "Page", tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str
) -> None:
    redis = urlsplit(redis_url)
    with proxies([rabbitmq.addresses[0], (redis.hostname or "", redis.port or 0)]) as (to_broker, to_registry):
        servers = {
            "broker": re.sub(r"@[^/]*/", f"@{LOOPBACK}:{to_broker.port}/", broker_url),
            "registry": f"redis://{LOOPBACK}:{to_registry.port}{redis.path}",
        }
        write_mesh(tmp_path / "mesh", echo_app("orders", free_port_block()), **servers)
        with running_dev(tmp_path / "mesh", "--control-port", "0", MESHQ_MANAGEMENT_URL=rabbitmq.management_url) as dev:
            dev.wait_for("the app is ready")
            page.goto(dev.control_url)
            page.wait_for_selector("h1:text-is('No problems detected')")
            to_broker.close()
            page.wait_for_selector("text=The broker is unreachable from the control API.")
            page.wait_for_selector("text=backlog unknown")
            to_registry.close()
            page.wait_for_selector("text=The registry is unavailable.")
            page.wait_for_selector('main a[href="#/service/orders"]')  # the last known state is still shown
