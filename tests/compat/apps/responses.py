"""What every app of the table answers; server.mjs, server.go and Server.java say the same in their languages."""

import gzip
from collections.abc import Callable, Iterable
from typing import NamedTuple


class Answer(NamedTuple):
    status: int
    headers: list[tuple[str, str]]
    body: bytes | list[bytes] = b""
    """A list: pieces that are sent one by one, without a length."""


TEXT = ("Content-Type", "text/plain; charset=utf-8")
ETAG = '"v1"'
MANY = [
    TEXT,
    ("Set-Cookie", "a=1; Path=/"),
    ("Set-Cookie", "b=2; HttpOnly"),
    ("X-Many", "1"),
    ("X-Many", "2, 3"),
    ("X-Long", "0123456789abcdef" * 384),
]


def answer(method: str, target: str, headers: Iterable[tuple[str, str]], read: Callable[[], bytes]) -> Answer:
    """`target`: path and query as the server gives them. `read`: the request's body."""
    fields = {name.lower(): value for name, value in headers}
    path = target.partition("?")[0]
    if path.startswith("/echo"):
        told = [f"{method} {target}", *(f"{name}: {value}" for name, value in sorted(fields.items())), "", ""]
        return Answer(200, [TEXT], "\n".join(told).encode() + read())
    if path == "/bytes":
        return Answer(200, [("Content-Type", "application/octet-stream")], read())
    if path == "/limited":
        return Answer(413, [TEXT, ("Connection", "close")], b"too large")  # and the body is not read
    if path.startswith("/redirect/"):
        read()
        where = f"http://{fields['host']}" if path.endswith("/absolute") else ""
        return Answer(307 if path.endswith("/307") else 302, [("Location", f"{where}/echo/redirected")])
    if path == "/etag":
        return (
            Answer(304, [("ETag", ETAG)])
            if fields.get("if-none-match") == ETAG
            else Answer(200, [TEXT, ("ETag", ETAG)], b"version 1")
        )
    return _GIVEN.get(path, Answer(404, [TEXT], b"not here"))


_GIVEN = {
    "/empty": Answer(204, []),
    "/chunked": Answer(200, [TEXT], [b"one, ", b"two, ", b"three"]),
    "/gzip": Answer(200, [TEXT, ("Content-Encoding", "gzip")], gzip.compress(b"the same again; " * 500, mtime=0)),
    "/headers": Answer(200, MANY, b"many"),
}
