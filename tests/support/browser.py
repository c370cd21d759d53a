"""A real browser for dashboard tests: the installed Chromium, driven by Playwright."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tests.support.servers.processes import ServerUnavailableError

if TYPE_CHECKING:
    from playwright.sync_api import Page

CHROMIUM_EXECUTABLES = ("chromium", "chromium-browser", "google-chrome")
PAGE_TIMEOUT_MS = 60_000


@contextmanager
def browser_page(**options: Any) -> Iterator[Page]:
    """Open a page with these `new_page` options. Raises ServerUnavailableError if Chromium is not installed."""
    executable = next(filter(None, map(shutil.which, CHROMIUM_EXECUTABLES)), None)
    if executable is None:
        raise ServerUnavailableError("there is no Chromium here: `make need-browser` installs it")
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=executable)
        try:
            page = browser.new_page(**options)
            page.set_default_timeout(PAGE_TIMEOUT_MS)
            yield page
        finally:
            browser.close()


def find_accessibility_violations(page: Page) -> list[str]:
    """Run axe-core on the page, and return a line for each element with a serious or critical finding."""
    from axe_playwright_python.sync_playwright import Axe

    return [
        f"{violation['id']}: {node['html']}"
        for violation in Axe().run(page).response["violations"]
        if violation["impact"] in ("serious", "critical")
        for node in violation["nodes"]
    ]
