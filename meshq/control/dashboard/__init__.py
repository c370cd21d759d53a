"""The dashboard's files: HTML, CSS and JavaScript modules, served from this folder without a build step.

They contain no data of the mesh, so they need no token; the data comes from the control API. The Content Security
Policy forbids loading anything from elsewhere and turning strings into HTML (Trusted Types).
"""

import hashlib
from functools import cache
from pathlib import Path

from meshq.core.http import READS, Headers, HttpRequest, HttpResponse, header, method_not_allowed, no_such_path

FOLDER = Path(__file__).parent
PREFIX = "/dashboard/"
START = "index.html"
_TYPES = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
_POLICY = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_ALWAYS: Headers = [
    (b"Content-Security-Policy", _POLICY),
    (b"X-Content-Type-Options", b"nosniff"),
    (b"Referrer-Policy", b"no-referrer"),
    (b"Cache-Control", b"no-cache"),
]


def is_page(path: str) -> bool:
    return path == "/" or path.startswith(PREFIX)


def answer(request: HttpRequest, path: str) -> HttpResponse:
    found = _files().get(START if path == "/" else path.removeprefix(PREFIX))
    if found is None:
        return no_such_path("the dashboard is at /")
    if request.method not in READS:
        return method_not_allowed(b"GET, HEAD", "read-only")
    if header(request.headers, b"if-none-match") == header(found.headers, b"etag"):
        return found._replace(status=304)
    return found


@cache
def _files() -> dict[str, HttpResponse]:
    return {
        file.name: _response(file.read_bytes(), _TYPES[file.suffix])
        for file in FOLDER.iterdir()
        if file.suffix in _TYPES
    }


def _response(content: bytes, kind: bytes) -> HttpResponse:
    tag = b'"%b"' % hashlib.sha256(content).hexdigest()[:16].encode()
    return HttpResponse(200, [(b"Content-Type", kind), (b"ETag", tag), *_ALWAYS], content)
