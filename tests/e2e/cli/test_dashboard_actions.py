"""The dashboard's schedules, route policy editor, dialogs, token prompt, search and routing."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from meshq.core.registry.route_policy import Owner, Policy
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import SystemClock
from tests.e2e.cli.test_dashboard import NARROW_VIEWPORT, page, read_row, tab_to  # noqa: F401
from tests.support.browser import find_accessibility_violations
from tests.support.processes.dev_mesh import (
    DevProcess,
    echo_app,
    free_port_block,
    http_request,
    run_meshq,
    running_dev,
    write_mesh,
)

if TYPE_CHECKING:
    from playwright.sync_api import Page

# ruff: noqa: F811
pytestmark = pytest.mark.browser

SCHEDULE = {"name": "compact", "cron": "@yearly", "path": "/a"}
LONG_NAME = "compact_" * 7


async def store_managed_policy(file: Path) -> None:
    """Store a policy for `billing` as `meshq controller` does."""
    redis = EmbeddedRedis(SystemClock(), file)
    owner = Owner(kind="MeshService", namespace="shop", name="billing", cluster="a")
    await RedisRegistry(redis, "default").put_policy("billing", Policy("billing", backlog_limit=9, owners=(owner,)))
    await redis.shutdown()


@pytest.fixture(scope="module")
def dev(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevProcess]:
    """A shared mesh. Each test that changes a service has one of its own."""
    folder, port = tmp_path_factory.mktemp("mesh"), free_port_block()
    write_mesh(
        folder,
        echo_app("orders", port, version="1.4.2"),
        echo_app("billing", port + 10),
        echo_app("mail", port + 20),
        echo_app("reports", port + 30, route={"schedules": [SCHEDULE | {"name": LONG_NAME}]}),
    )
    (folder / ".meshq").mkdir()
    with ThreadPoolExecutor() as executor:  # Playwright may have an event loop in this thread
        executor.submit(asyncio.run, store_managed_policy(folder / ".meshq" / "registry.db")).result()
    with running_dev(folder, "--control-port", "0") as dev:
        dev.wait_for("apps are ready")
        yield dev


def press(page: Page, selector: str) -> None:
    tab_to(page, selector)
    page.keyboard.press("Enter")


def test_schedule_is_paused_run_once_and_resumed_on_a_phone(page: Page, dev: DevProcess) -> None:
    page.set_viewport_size(NARROW_VIEWPORT)
    page.goto(f"{dev.control_url}/#/jobs")
    press(page, 'a[href="#/schedules"]')
    press(page, f'[aria-label="Pause: {LONG_NAME} of reports"]')
    page.fill("#reason", "<b>migration</b>")
    page.keyboard.press("Enter")
    assert "<b>migration</b>" in read_row(page, "Schedules", "paused since")["Next run"]

    page.dblclick("button:text-is('Run now')")
    page.dblclick("dialog button.primary")
    read_row(page, "Schedules", "succeeded")
    assert len(http_request(dev.control_url, "GET", "/v1/jobs?service=reports").body["jobs"]) == 1
    assert find_accessibility_violations(page) == []
    assert page.get_by_role("group", name="Schedules").evaluate("table => table.scrollWidth <= table.clientWidth")

    page.dblclick("button:text-is('Resume')")
    page.wait_for_selector("#schedules button:text-is('Pause')")
    assert page.locator("dialog").count() == 0


def test_pause_of_a_schedule_outlasts_a_restart_that_reports_replaced_weights(page: Page, tmp_path: Path) -> None:
    write_mesh(tmp_path, echo_app("orders", free_port_block(), route={"schedules": [SCHEDULE]}))
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        run_meshq("jobs", "pause-schedule", "orders", "compact", cwd=tmp_path)
        run_meshq("route", "set", "orders", "--weight", "1=100", cwd=tmp_path)

    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for('has replaced these stored values: {"weights"')
        dev.wait_for("the app is ready")
        page.goto(f"{dev.control_url}/#/schedules")
        read_row(page, "Schedules", "paused since")


def test_policy_follows_changes_by_others_and_is_edited_by_keyboard(page: Page, dev: DevProcess) -> None:
    page.goto(f"{dev.control_url}/#/service/mail")
    page.wait_for_selector("#edit-policy")
    run_meshq("route", "set", "mail", "--timeout", "7s", cwd=dev.folder)
    page.wait_for_selector("#stored-policy:has-text('7s')")

    press(page, "#edit-policy")
    page.wait_for_selector("#policy:focus")
    page.keyboard.type("backlogLimit: 9\n")
    press(page, "#preview")
    page.wait_for_selector("#policy-changes:focus")
    press(page, "#save")
    page.wait_for_selector("#edit-policy:focus")
    assert "backlogLimit: 9" in page.inner_text("#stored-policy")

    page.keyboard.press("Enter")
    page.fill("#policy", "timeout: 1s")
    page.click("#preview")
    page.wait_for_selector("#save")
    run_meshq("route", "set", "mail", "--timeout", "8s", cwd=dev.folder)
    page.wait_for_selector("#stored-policy:has-text('8s')")
    page.click("#save")
    page.wait_for_selector("#policy-status:has-text('nothing was stored')")
    assert page.input_value("#policy") == "timeout: 1s"


def test_policy_of_a_mesh_service_is_shown_without_an_editor(page: Page, dev: DevProcess) -> None:
    page.goto(f"{dev.control_url}/#/service/billing")

    page.wait_for_selector("text=Managed by MeshService shop/billing")

    assert (page.inner_text("#stored-policy").strip(), page.locator("#edit-policy").count()) == ("backlogLimit: 9", 0)


def test_save_without_a_response_has_an_unknown_outcome(page: Page, dev: DevProcess) -> None:
    page.goto(f"{dev.control_url}/#/service/orders")
    page.click("#edit-policy")
    page.click("#preview")
    page.route("**/v1/routes/orders", lambda route: route.abort())

    page.click("#save")

    page.wait_for_selector("#policy-status:has-text('the outcome is unknown')")


@pytest.mark.parametrize("device", ["mouse", "keyboard"])
def test_button_does_nothing_while_its_action_is_running(page: Page, dev: DevProcess, device: str) -> None:
    previews: list[Any] = []
    page.route("**/v1/job-cancellation?*", lambda route: previews.append(route))
    http_request(dev.control_url, "POST", "/v1/call/orders/a", "{}", Prefer="respond-async", Meshq_Delay="1h")
    page.goto(f"{dev.control_url}/#/jobs?service=orders")
    page.wait_for_selector("#job-list :text('scheduled')")
    button = page.get_by_role("button", name="Cancel matching jobs")

    with page.expect_request("**/v1/job-cancellation?*"):
        if device == "mouse":
            button.dblclick()
        else:
            button.press("Enter")
            button.press("Enter")
    page.evaluate("fetch('v1/status')")  # any second request has been intercepted by the time this one ends

    (preview,) = previews
    preview.continue_()
    page.wait_for_selector("dialog")


def test_second_click_of_a_double_click_does_not_confirm_the_dialog(page: Page, dev: DevProcess) -> None:
    page.goto(f"{dev.control_url}/#/service/orders")
    page.click("button:text-is('Drain')")

    page.hover("dialog button.danger")
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)

    assert page.locator("dialog[open]").count() == 1


def test_wrong_token_is_reported_as_rejected_until_the_right_one_is_entered(page: Page, dev: DevProcess) -> None:
    def check_token(route: Any) -> None:
        if route.request.headers.get("meshq-token") == "operators":
            route.continue_()
        else:
            route.fulfill(status=403, json={"detail": "a valid token is required"})

    page.route("**/v1/**", check_token)
    page.goto(f"{dev.control_url}/#/services")

    rejected = "The token was rejected"
    for title, token in (("Token required", "“operators”"), (rejected, "wrong"), (rejected, "operators")):
        page.locator(f"dialog[open]:has-text('{title}') #token").fill(token)
        page.keyboard.press("Enter")

    page.wait_for_selector("a:text-is('orders')")


def test_search_opens_services_versions_and_queues(page: Page, dev: DevProcess) -> None:
    page.goto(f"{dev.control_url}/#/topic/orders.v1")
    page.wait_for_selector("text=meshq.orders.v1.work")
    addresses = {
        "Orders": "service/orders",
        "ORDERS@1": "topic/orders.v1",
        "orders@1.4.2": "service/orders",
        "meshq.orders.v1.work": "topic/orders.v1",
        "constructor": "message/constructor",
        "Ab12": "message/Ab12",
    }
    for query, address in addresses.items():
        page.get_by_role("search").locator("input").fill(query)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**/#/{address}")
        page.wait_for_selector("main:focus")


def test_malformed_address_opens_a_page(page: Page, dev: DevProcess) -> None:
    titles = {
        "message/100%": "Message",
        "service/%E0%A4%A": "%E0%A4%A",
        "service/constructor": "constructor",
        "topic/__proto__": "__proto__",
        "topic": "Queues",
        "job/": "Jobs",
        "constructor": "meshq",
    }
    for address, title in titles.items():
        page.goto(f"{dev.control_url}/#/{address}")
        page.reload()
        page.wait_for_selector("#connection:text-is('Live')")
        assert title in page.title(), address


def test_skip_link_stays_on_the_page(page: Page, dev: DevProcess) -> None:
    page.goto(f"{dev.control_url}/#/services")

    press(page, ".skip-link")

    page.wait_for_selector("main:focus")
    assert page.url.endswith("#/services")
