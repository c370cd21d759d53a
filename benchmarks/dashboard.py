"""`make bench SUITE=dashboard`: print the dashboard's memory usage in Chromium once a minute.

The dashboard stays open on the example shop under load. The page retains ten minutes of history, so its memory usage
may grow for that long and must stay flat afterwards.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from shutil import copytree, ignore_patterns
from typing import TYPE_CHECKING

from benchmarks.measure import Host
from scripts.docs.screenshots import SHOP_DIR, VIEWPORT
from tests.support.browser import browser_page
from tests.support.processes.dev_mesh import running_dev

if TYPE_CHECKING:
    from playwright.sync_api import Page

DEFAULT_RATE, BUSY_RATE = "RATE: 8", "RATE: 50"
"""The request rate setting in the shop's mesh.yaml, in calls per second."""


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=int, default=30)
    parser.add_argument(
        "--page", default="", help="page to open instead of the overview: queues, services, topic/orders.v1"
    )
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder:
        shop = Path(folder) / "shop"
        copytree(SHOP_DIR, shop, ignore=ignore_patterns(".meshq"))
        text = (shop / "mesh.yaml").read_text()
        assert DEFAULT_RATE in text
        (shop / "mesh.yaml").write_text(text.replace(DEFAULT_RATE, BUSY_RATE))
        with running_dev(shop, "--control-port", "0") as dev, browser_page(viewport=VIEWPORT) as page:
            dev.wait_for("all 6 apps are ready")
            page.goto(f"{dev.control_url}/#/{options.page}")
            for minute in range(options.minutes + 1):
                page.wait_for_selector('#connection:text-is("Live")')
                print(f"{minute:3} min  {_format_memory_usage(page)}", flush=True)
                page.wait_for_timeout(60_000 if minute < options.minutes else 0)


def _format_memory_usage(page: "Page") -> str:
    """Format the heap size and DOM node count after a garbage collection, and the renderer processes' RSS."""
    session = page.context.new_cdp_session(page)
    session.send("HeapProfiler.collectGarbage")
    heap = session.send("Runtime.getHeapUsage")["usedSize"] / 2**20
    nodes = session.send("Memory.getDOMCounters")["nodes"]
    session.detach()
    assert page.context.browser is not None
    session = page.context.browser.new_browser_cdp_session()
    processes = session.send("SystemInfo.getProcessInfo")["processInfo"]
    session.detach()
    renderer_mb = sum(Host.rss_mb(process["id"]) for process in processes if process["type"] == "renderer")
    return f"{heap:6.1f} MB JS heap  {nodes:6,} DOM nodes  {renderer_mb:5.0f} MB RSS"


if __name__ == "__main__":
    main(sys.argv[1:])
