"""The dashboard's files: HTML, CSS and JavaScript modules, served from this folder without a build step.

They contain no mesh data, so they need no token; the data comes from the control API. The Content Security Policy
forbids loading resources from other origins and converting strings to HTML (Trusted Types).

They are not served with Starlette's `StaticFiles`. Its ETag depends only on a file's size and modification time, and
release builds fix that time, so a browser could keep an outdated script after an upgrade.
"""

import hashlib
from functools import cache
from pathlib import Path
from typing import NamedTuple

STATIC_DIR = Path(__file__).parent
_CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class StaticFile(NamedTuple):
    """A dashboard file and its response headers."""

    content: bytes
    headers: dict[str, str]


@cache
def load_files() -> dict[str, StaticFile]:
    """Return the dashboard's static files, keyed by their path in `STATIC_DIR`."""
    paths = (path for path in STATIC_DIR.rglob("*") if path.suffix in _CONTENT_TYPES)
    return {path.relative_to(STATIC_DIR).as_posix(): _load_file(path) for path in paths}


def _load_file(path: Path) -> StaticFile:
    content = path.read_bytes()
    etag = f'"{hashlib.sha256(content).hexdigest()[:16]}"'
    return StaticFile(content, {"Content-Type": _CONTENT_TYPES[path.suffix], "ETag": etag, **_HEADERS})
