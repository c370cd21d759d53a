"""`make screenshots`: run the demo's first two scenes, and save their output as docs/images/demo.png."""

import asyncio
import io
import math
import re

import demo
from rich.terminal_theme import MONOKAI

from tests.support import ROOT
from tests.support.browser import browser_page

STYLE = """<style>
main { display: inline-block; padding: 20px; background: #14161b; color: #e6e6e6 }
pre { margin: 0; font: 13px/1.3 "DejaVu Sans Mono", monospace }
</style>"""


async def record() -> str:
    demo.console.file, demo.console.record, demo.SCENES = io.StringIO(), True, demo.SCENES[:2]
    async with demo.running_mesh() as mesh:
        await demo.play(mesh, math.inf)
    html = demo.console.export_html(theme=MONOKAI, inline_styles=True, code_format="{code}")
    return "\n\n".join(re.split(r"\n\n+", html)[1:-2])  # without the set-up and the closing text


if __name__ == "__main__":
    scenes = asyncio.run(record())
    with browser_page(device_scale_factor=2) as page:
        page.set_content(f"{STYLE}<main><pre>{scenes}</pre></main>")
        page.locator("main").screenshot(path=ROOT / "docs" / "images" / "demo.png")
