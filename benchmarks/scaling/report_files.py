"""Writes a report to a directory: report.json, report.md, one plot per trace, and index.html."""

import base64
import json
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

from benchmarks.scaling import plots, report
from benchmarks.scaling.report import Outcomes, Study

STYLE = f"""
:root {{ color-scheme: light dark; --lines: #8884; }}
body {{ font: 15px/1.5 system-ui, sans-serif; max-width: 75rem; margin: 2rem auto; padding: 0 1rem; }}
.wide {{ overflow-x: auto; }}
table {{ border-collapse: collapse; font-size: 0.85rem; font-variant-numeric: tabular-nums; }}
th, td {{ border: 1px solid var(--lines); padding: 0.25rem 0.6rem; text-align: right; white-space: nowrap; }}
:is(th, td):nth-child(-n+{report.TEXT_COLUMNS}) {{ text-align: left; }}
figure {{ margin: 2rem 0; }}
img {{ max-width: 100%; height: auto; background: #fff; border-radius: 6px; }}
"""


def write_report(folder: Path, study: Study, all_outcomes: Outcomes, body: dict[str, Any]) -> None:
    """Write the report files, overwriting existing ones."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "report.json").write_text(json.dumps(body, indent=2, sort_keys=True) + "\n", "utf-8")
    (folder / "report.md").write_text(report.as_markdown(body), "utf-8")
    images = {}
    for trace, outcomes in zip(study.traces, all_outcomes, strict=True):
        images[trace.name] = plots.render_png(trace, outcomes)
        (folder / f"{trace.name}.png").write_bytes(images[trace.name])
    (folder / "index.html").write_text(render_html(body, images), "utf-8")


def render_html(body: dict[str, Any], images: Mapping[str, bytes]) -> str:
    """Render a self-contained HTML page without scripts. `images` maps trace names to PNG data."""
    about = "".join(f"<p>{escape(line)}</p>\n" for line in (*report.format_description(body), report.LEGEND))
    rows = "".join(_render_row(row, "td") for row in report.format_rows(body))
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Scaling, simulated</title>
<style>{STYLE}</style>
</head>
<body>
<h1>Scaling, simulated</h1>
{about}<div class="wide"><table>
{_render_row(report.HEADINGS, "th")}{rows}</table></div>
{"".join(_render_image(name, image) for name, image in images.items())}</body>
</html>
"""


def _render_row(cells: Sequence[str], tag: str) -> str:
    return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>\n"


def _render_image(name: str, image: bytes) -> str:
    source = base64.b64encode(image).decode()
    return (
        f"<figure><figcaption>{escape(name)}</figcaption>"
        f'<img alt="Arrivals, messages waiting and replicas of {escape(name)}" src="data:image/png;base64,{source}"></figure>\n'
    )
