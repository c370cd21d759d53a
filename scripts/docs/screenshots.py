"""`make screenshots`: docs/images/*.png, of the example shop after some faults were made in it.

The pictures show what the dashboard is for, so there is a service more, which is paused and has mail to send, and some
calls were refused.
"""

import tempfile
from pathlib import Path
from shutil import copytree, ignore_patterns
from typing import TYPE_CHECKING

from tests.support.browser import ROOT, browser_page
from tests.support.processes.dev_mesh import Dev, ask, running

if TYPE_CHECKING:
    from playwright.sync_api import Page

SHOP = ROOT / "examples" / "shop"
FOLDER = ROOT / "docs" / "images"
WIDE = {"width": 1280, "height": 800}
MAIL = "\n  - {service: mail, version: 1.0.0, command: python3 orders.py, health: /healthz}\n"
LOOKED_AT_MS = 60_000
"""For how long the charts have something to show."""


def main() -> None:
    FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        shop = Path(folder) / "shop"
        copytree(SHOP, shop, ignore=ignore_patterns(".meshq"))
        with (shop / "mesh.yaml").open("a") as file:
            file.write(MAIL)
        with running(shop, "--control-port", "0") as dev, browser_page(viewport=WIDE) as page:
            dev.wait_for("all 7 apps are ready")
            _take(dev, page)


def _take(dev: Dev, page: "Page") -> None:
    page.goto(dev.control)
    page.wait_for_selector(".card")
    for number in range(3):
        ask(dev.control, "POST", f"/v1/call/orders@1/invoices/{number}", '{"item": "tea"}', Prefer="respond-async")
    (mail,) = ask(dev.control, "GET", "/v1/instances?service=mail").body
    ask(dev.control, "POST", f"/v1/instances/{mail['id']}/pause", '{"reason": "new provider"}', Meshq_Api="1")
    for _ in range(40):
        ask(dev.control, "POST", "/v1/call/mail/orders", '{"item": "tea"}', Prefer="respond-async")
        page.wait_for_timeout(LOOKED_AT_MS / 40)
    letter = ask(dev.control, "GET", "/v1/dead/orders.v1").body[0]["id"]
    pages = {
        "overview": "",
        "queues": "queues",
        "topic": "topic/orders.v1",
        "message": f"message/{letter}",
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
    _save(page, "now-dark")


def _save(page: "Page", name: str) -> None:
    page.screenshot(path=FOLDER / f"{name}.png")
    print(f"docs/images/{name}.png")


if __name__ == "__main__":
    main()
