"""`make screenshots`: capture docs/images/*.png from the dashboard of the example shop.

To give the dashboard some problems to show, the script adds a paused mail service with a backlog, and sends calls that
are dead-lettered. The timeline of a job comes from a second mesh, with parent and child jobs.
"""

import tempfile
from pathlib import Path
from shutil import copytree, ignore_patterns
from typing import TYPE_CHECKING

from tests.support import ROOT
from tests.support.browser import browser_page
from tests.support.processes.dev_mesh import (
    DevProcess,
    free_port_block,
    http_request,
    pipeline_apps,
    running_dev,
    write_mesh,
)

if TYPE_CHECKING:
    from playwright.sync_api import Page

SHOP_DIR = ROOT / "examples" / "shop"
IMAGES_DIR = ROOT / "docs" / "images"
VIEWPORT = {"width": 1280, "height": 800}
MAIL_APP_YAML = "\n  - {service: mail, version: 1.0.0, command: python3 orders.py, health: /healthz}\n"
CHART_WARM_UP_MS = 60_000
"""How long to generate traffic before the screenshots, so that the charts have data."""


def main() -> None:
    IMAGES_DIR.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        shop = Path(folder) / "shop"
        copytree(SHOP_DIR, shop, ignore=ignore_patterns(".meshq"))
        with (shop / "mesh.yaml").open("a") as file:
            file.write(MAIL_APP_YAML)
        with running_dev(shop, "--control-port", "0") as dev, browser_page(viewport=VIEWPORT) as page:
            dev.wait_for("all 7 apps are ready")
            _take_screenshots(dev, page)
    _capture_job_pages()


def _capture_job_pages() -> None:
    with tempfile.TemporaryDirectory() as folder:
        write_mesh(Path(folder), *pipeline_apps(free_port_block(), worker_concurrency=4))
        with running_dev(Path(folder), "--control-port", "0") as dev, browser_page(viewport=VIEWPORT) as page:
            dev.wait_for("apps are ready")
            path = "/v1/call/pipeline/process/talk.mp4?pieces=8&seconds=1"
            job_id = http_request(dev.control_url, "POST", path, Prefer="respond-async").body["id"]
            page.goto(f"{dev.control_url}/#/job/{job_id}")
            page.wait_for_selector("#job-result")
            _save(page, "job")


def _take_screenshots(dev: DevProcess, page: Page) -> None:
    page.goto(dev.control_url)
    page.wait_for_selector(".card")
    for number in range(3):
        http_request(
            dev.control_url, "POST", f"/v1/call/orders@1/invoices/{number}", '{"item": "tea"}', Prefer="respond-async"
        )
    (mail,) = http_request(dev.control_url, "GET", "/v1/instances?service=mail").body
    http_request(
        dev.control_url, "POST", f"/v1/instances/{mail['id']}/pause", '{"reason": "new provider"}', Meshq_Api="1"
    )
    for _ in range(40):
        http_request(dev.control_url, "POST", "/v1/call/mail/orders", '{"item": "tea"}', Prefer="respond-async")
        page.wait_for_timeout(CHART_WARM_UP_MS / 40)
    pages = {
        "overview": "",
        "queues": "queues",
        "topic": "topic/orders.v1",
        "services": "services",
        "service": "service/orders",
    }
    for name, address in pages.items():
        page.evaluate("address => { location.hash = `#/${address}` }", address)
        page.wait_for_timeout(2_000)
        _save(page, name)
    page.emulate_media(color_scheme="dark")
    page.evaluate("() => { location.hash = '#/' }")
    page.wait_for_timeout(2_000)
    _save(page, "overview-dark")


def _save(page: Page, name: str) -> None:
    page.screenshot(path=IMAGES_DIR / f"{name}.png")
    print(f"docs/images/{name}.png")


if __name__ == "__main__":
    main()
