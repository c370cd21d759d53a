"""The documentation site in a real browser that can reach no other site: its search, diagrams and API reference."""

import subprocess
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest

from tests.support import ROOT
from tests.support.browser import browser_page

if TYPE_CHECKING:
    from playwright.sync_api import Page, Route

pytestmark = pytest.mark.browser

SITE_DIR = ROOT / "build" / "site"
SITE_URL = "http://localhost/"


def serve_file(route: Route) -> None:
    path = urlsplit(route.request.url).path
    file = SITE_DIR / (f"{path}index.html" if path.endswith("/") else path).lstrip("/")
    if route.request.url.startswith(SITE_URL) and file.is_file():
        route.fulfill(path=file)
    else:
        route.abort()


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with browser_page() as page:
        subprocess.run([sys.executable, "-m", "zensical", "build", "--clean"], cwd=ROOT, check=True, timeout=300)
        page.context.route("**/*", serve_file)
        yield page


@pytest.mark.parametrize(
    ("term", "pages"),
    [
        ("autoscaling", {"operate/autoscaling"}),
        ("service discovery", {"concepts/service-discovery"}),
        ("request-reply", {"mesh/request-reply"}),
        ("canary", {"mesh/versions"}),
        ("backpressure", {"concepts/overload"}),
        ("circuit breaker", {"concepts/retries"}),
        ("large payload", {"operate/object-store"}),
        ("graceful shutdown", {"mesh/inject-sidecars"}),
        ("progress bar", {"jobs/lifecycle"}),
    ],
)
def test_first_search_result_is_the_page_about_the_term(page: Page, term: str, pages: set[str]) -> None:
    page.goto(f"{SITE_URL}install/")
    page.locator(".md-search__button").click()
    page.get_by_role("combobox", name="Search").fill(term)
    link = page.get_by_role("listbox", name="Search results").get_by_role("option").first.get_attribute("href")
    assert urlsplit(link or "").path.strip("/") in pages


def test_control_api_reference_is_rendered_offline(page: Page) -> None:
    page.goto(f"{SITE_URL}reference/control-api/")
    page.get_by_role("link", name="Browse the endpoints").click()
    page.get_by_role("menuitem").filter(has_text="/v1/dead/{topic}/replay").wait_for()


def test_every_diagram_is_drawn_offline(page: Page) -> None:
    # The theme draws into closed shadow roots, which a locator cannot enter.
    page.add_init_script("""
        const attachShadow = Element.prototype.attachShadow;
        Element.prototype.attachShadow = function () { return attachShadow.call(this, {mode: "open"}); };
    """)
    for source in sorted(ROOT.glob("docs/**/*.md")):
        if count := source.read_text().count("```mermaid\n"):
            path = f"{source.relative_to(ROOT / 'docs').with_suffix('')}/".removesuffix("index/")
            page.goto(SITE_URL + path)
            page.locator(".mermaid svg[aria-roledescription]").nth(count - 1).wait_for()
