"""examples/llm in a real browser, under `meshq dev`."""

from pathlib import Path

import pytest

from tests.support.browser import browser_page, find_accessibility_violations
from tests.support.processes.example_mesh import running_example

pytestmark = pytest.mark.browser


def use_one_slow_replica(folder: Path) -> None:
    """Make a response outlast the test, so that only the Stop button frees a slot."""
    file = folder / "mesh.yaml"
    file.write_text(file.read_text().replace("max: 3", "max: 1") + "    env: {LOAD_SECONDS: 0, TOKEN_SECONDS: 1}\n")


def test_page_streams_from_a_worker_at_zero_and_stop_cancels_the_generation(tmp_path: Path) -> None:
    with running_example("llm", tmp_path / "examples", change=use_one_slow_replica) as example, browser_page() as page:
        page.goto(example.app_urls["gateway"])
        page.get_by_role("button", name="Send five").click()
        example.dev.wait_for("llm: 0 -> 1 replicas")
        generating = page.locator("[data-state=Generating]")
        generating.get_by_text("tokens").nth(3).wait_for()
        assert (generating.count(), page.locator("[data-state=Queued]").count()) == (4, 1)
        assert find_accessibility_violations(page) == []

        generating.first.get_by_role("button", name="Stop").click()
        example.dev.wait_for(r"cancelled after \d+ tokens")
        page.locator("[data-state=Queued]").wait_for(state="detached")
        assert (generating.count(), page.locator("[data-state=Stopped]").count()) == (4, 1)
        page.close()
        assert example.dev.stop() == 0, example.dev.output
    assert example.dev.output.count("cancelled after") == 5
    assert "Traceback" not in example.dev.output
