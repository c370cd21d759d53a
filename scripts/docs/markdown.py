"""Markdown helpers for the generators."""

import re
from collections.abc import Iterable, Sequence


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table, without the columns that are empty in every row."""
    cells = [[_format_cell(cell) for cell in row] for row in rows]
    columns = [index for index in range(len(head)) if any(row[index] for row in cells)]
    lines = [head, ["---"] * len(head), *cells]
    return "\n".join(f"| {' | '.join(line[index] for index in columns)} |" for line in lines)


def _format_cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def escape(text: str) -> str:
    """Escape the characters of a help text or docstring that Markdown would interpret, except in code spans."""
    replacements = {"<": "&lt;", "*": "\\*", "[": "\\[", "]": "\\]"}
    return re.sub(r"`[^`]*`|[<*\[\]]", lambda match: replacements.get(match[0], match[0]), text)


def format_names(names: Iterable[object]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def link_to_heading(heading: str, text: str = "") -> str:
    """Return a link to a heading on the same page."""
    anchor = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
    return f"[{text or heading}](#{anchor})"


def join_blocks(blocks: Iterable[str]) -> str:
    return "\n\n".join(filter(None, blocks))
