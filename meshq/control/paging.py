"""Long lists in pages: `?limit=100` shows the first rows, and the answer's `Link` (RFC 8288) has the URL of the next
page.

A page begins after the last row of the previous page, found by name and not by offset. So no row is missed or shown
twice when others come and go in between.
"""

from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlencode

from meshq.core.errors import Code, refuse
from meshq.core.http import HttpResponse, as_json

MOST = 10_000
LAST = "~"
"""Stands for a null field, and sorts after all names."""


def answer(rows: Sequence[dict[str, Any]], query: Mapping[str, str], by: Sequence[str]) -> HttpResponse:
    """All rows if `query` has no `limit`; otherwise one page, sorted by the fields `by`, which together identify a
    row."""
    if "limit" not in query:
        return as_json(rows)
    limit = _limit(query["limit"])
    named = sorted(((_name(row, by), row) for row in rows), key=lambda each: each[0])
    there = [(name, row) for name, row in named if name > query.get("after", "")]
    response = as_json([row for _, row in there[:limit]])
    if len(there) > limit:
        following = urlencode({**query, "after": there[limit - 1][0]})
        response.headers.append((b"Link", f'<?{following}>; rel="next"'.encode()))
    return response


def _name(row: Mapping[str, Any], by: Sequence[str]) -> str:
    return " ".join(LAST if row[field] is None else row[field] for field in by)


def _limit(text: str) -> int:
    if not text.isascii() or not text.isdigit() or len(text) > 9 or not 0 < int(text) <= MOST:
        raise refuse(Code.BAD_REQUEST, f"limit: {text[:20]!r} is not a number from 1 to {MOST}")
    return int(text)
