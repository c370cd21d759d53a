"""examples/search with the real model, in a real browser. The test leaves screenshots in its temporary directory."""

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.support import ROOT
from tests.support.browser import browser_page, find_accessibility_violations
from tests.support.processes.dev_mesh import http_request
from tests.support.processes.example_mesh import EXAMPLES, running_search_example

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

pytestmark = pytest.mark.browser

SAMPLES = EXAMPLES / "search" / "samples"
LONG_DOCUMENT = ROOT / "docs" / "internals" / "guarantee-tests.md"
MESH_EDITS = {
    "0 3 * * *": "* * * * *",
    "max: 2, idle: 30s": "max: 1, idle: 5s",
    # The long document must still be running when it is cancelled, however fast the machine is.
    "tenant, concurrency: 32": "tenant, concurrency: 32, rate: 1/s",
}


def upload(page: Page, tenant: str, file: Path) -> Locator:
    page.get_by_label("Tenant").select_option(tenant)
    page.get_by_label("text files").set_input_files(file)
    return page.locator("#uploads article", has_text=file.name).filter(has_text=tenant)


def search(page: Page, tenant: str, query: str) -> list[str]:
    page.get_by_label("Tenant").select_option(tenant)
    page.get_by_label("Query").fill(query)
    page.get_by_role("button", name="Search", exact=True).click()
    page.get_by_text("The closest passages").wait_for()
    return page.locator("#matches p").all_inner_texts()


def test_tenants_upload_and_search_independently_with_a_model_that_scales_from_zero(tmp_path: Path) -> None:
    with (
        running_search_example(tmp_path / "examples", MESH_EDITS) as example,
        browser_page(viewport={"width": 1060, "height": 720}) as page,
    ):
        web_url = example.app_urls["web"]
        page.goto(web_url)
        with page.expect_response("**/acme/uploads") as accepted:
            long_upload = upload(page, "acme", LONG_DOCUMENT)
        long_upload.locator("progress:not([value='0'])").wait_for()
        limited_upload = upload(page, "acme", SAMPLES / "handbook.txt")
        upload(page, "globex", SAMPLES / "security.txt").get_by_text("succeeded").wait_for()
        assert "stolen laptop" in search(page, "globex", "Someone took my computer")[0]
        assert limited_upload.get_attribute("data-state") == "queued"
        for scheme in ("dark", "light"):
            page.emulate_media(color_scheme=scheme)
            assert find_accessibility_violations(page) == []
            page.screenshot(path=tmp_path / f"{scheme}.png")

        foreign_path = accepted.value.json()["url"].replace("acme", "globex")
        assert [http_request(web_url, method, foreign_path).status for method in ("GET", "DELETE")] == [404, 404]
        assert http_request(web_url, "GET", f"/acme/uploads/{'0' * 32}").status == 404
        long_upload.get_by_role("button", name="Cancel").click()
        long_upload.get_by_text("cancelled").wait_for()
        line_count = len(example.dev.lines)
        limited_upload.get_by_text("succeeded").wait_for()

        example.dev.wait_for("embed: 1 -> 0 replicas", after=line_count)
        example.dev.wait_for("deleted 0 expired passages")
        assert "paid vacation" in search(page, "acme", "How long are my holidays?")[0]
        assert set(page.locator("#matches h3").all_inner_texts()) == {"handbook.txt"}
        example.dev.wait_for("embed: 0 -> 1 replicas", after=line_count)
        page.close()
        assert example.dev.stop() == 0, example.dev.output
    assert "Traceback" not in example.dev.output
