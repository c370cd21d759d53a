"""Markdown helpers for the generators."""

import re
from collections.abc import Iterable, Mapping, Sequence

Row = list[str]


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table, without the columns that are empty in every row."""
    cells = [[_format_cell(cell) for cell in row] for row in rows]
    columns = [index for index in range(len(head)) if any(row[index] for row in cells)]
    lines = [head, ["---"] * len(head), *cells]
    return "\n".join(f"| {' | '.join(line[index] for index in columns)} |" for line in lines)


def find_base(rows: Sequence[Row], tables: Mapping[str, Sequence[Row]], min_rows: int) -> str | None:
    """Return the name of the longest table that `rows` extends, so that a page can refer to it instead of repeating it.

    Returns:
        None if `rows` extends no table of at least `min_rows` rows.
    """
    names = [
        name for name, table in tables.items() if min_rows <= len(table) < len(rows) and all(r in rows for r in table)
    ]
    return max(names, key=lambda name: len(tables[name]), default=None)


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
