"""A real browser for the dashboard: the Chromium that the machine has, driven by playwright."""

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tests.support import ROOT
from tests.support.servers.processes import NoServer

if TYPE_CHECKING:
    from playwright.sync_api import Page

PLAYWRIGHT = ROOT / ".venv" / "browser"
"""Where `make need-browser` puts it: apart, because of what it needs."""
NAMES = ("chromium", "chromium-browser", "google-chrome")
PATIENCE_MS = 60_000


@contextmanager
def browser_page(**how: Any) -> Iterator["Page"]:
    """`how`: as for playwright's `new_page`. Raises NoServer if the machine has no Chromium."""
    program = next(filter(None, map(shutil.which, NAMES)), None)
    if program is None:
        raise NoServer("there is no Chromium here: `make need-browser` installs it")
    if str(PLAYWRIGHT) not in sys.path:
        sys.path.insert(0, str(PLAYWRIGHT))
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program)
        try:
            page = browser.new_page(**how)
            page.set_default_timeout(PATIENCE_MS)
            yield page
        finally:
            browser.close()
