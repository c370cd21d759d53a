"""What each client asks each app, and what may differ between the answers that it gets directly and through the mesh.

A client is a program that reads a request a line, `METHOD URL FILE-OF-ITS-BODY FILE-FOR-THE-ANSWER'S-BODY NAME: VALUE…`, and writes a line
for each answer, `MILLISECONDS STATUS NAME: VALUE…`, with tabs between. It follows redirects and keeps its connections. Without an answer
the status is 0, and the reason follows.
"""

import re
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.e2e.sidecar.differential import ADDED_TO_REQUESTS, ADDED_TO_RESPONSES, HOP_BY_HOP


class Exchange(NamedTuple):
    method: str
    path: str
    headers: tuple[str, ...] = ()
    body: bytes = b""

    def __str__(self) -> str:
        return f"{self.method} {self.path}"


JSON, BYTES = "Content-Type: application/json", "Content-Type: application/octet-stream"
ORDER = b'{"item": "tea", "caf\xc3\xa9": true}'
EXCHANGES = [
    Exchange("GET", "/echo?q=a%20b&q=2&empty=", ("X-Asked: one", "Cookie: a=1; b=2", "Authorization: Bearer abc.def")),
    Exchange("GET", "/echo/caf%C3%A9/%E6%A3%AE/a%2Fb"),
    Exchange("GET", "/echo/long", (f"X-Long: {'0123456789abcdef' * 384}",)),
    Exchange("POST", "/echo", (JSON,), ORDER),
    Exchange("PUT", "/echo", (JSON,), ORDER),
    Exchange("PATCH", "/echo", (JSON,), ORDER),
    Exchange("DELETE", "/echo/7"),
    Exchange("DELETE", "/echo/7", (JSON,), ORDER),
    Exchange("POST", "/echo"),
    Exchange("OPTIONS", "/echo"),
    Exchange("POST", "/bytes", (BYTES,), bytes(range(256)) * 4),
    Exchange("POST", "/bytes", (BYTES,), bytes(range(256)) * 4096),
    Exchange("GET", "/empty"),
    Exchange("GET", "/etag"),
    Exchange("GET", "/etag", ('If-None-Match: "v1"',)),
    Exchange("HEAD", "/etag"),
    Exchange("GET", "/redirect/302"),
    Exchange("GET", "/redirect/absolute"),
    Exchange("POST", "/redirect/302", (JSON,), ORDER),
    Exchange("POST", "/redirect/307", (JSON,), ORDER),
    Exchange("GET", "/chunked"),
    Exchange("GET", "/gzip"),
    Exchange("GET", "/headers"),
    Exchange("GET", "/missing"),
    # Answered, and the connection closed, before all of it was read.
    Exchange("POST", "/limited", (BYTES,), b"x" * 3_000_000),
]


class Answer(NamedTuple):
    milliseconds: float
    status: int
    """0: none, and `headers` say why."""
    headers: list[str]
    body: bytes


def ask(client: Sequence[str], asked: Sequence[tuple[Exchange, str]], env: Mapping[str, str]) -> list[Answer]:
    """The answers to each exchange with the app at a URL, by one run of a client."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        sent = {body: folder / f"sent-{number}" for number, body in enumerate({exchange.body for exchange, _ in asked})}
        for body, file in sent.items():
            file.write_bytes(body)
        kept = [folder / f"kept-{number}" for number in range(len(asked))]
        lines = [
            "\t".join(
                [asks.method, url + asks.path, str(sent[asks.body]) if asks.body else "", str(file), *asks.headers]
            )
            for (asks, url), file in zip(asked, kept, strict=True)
        ]
        text = "\n".join([*lines, ""])
        done = subprocess.run(client, input=text, stdout=subprocess.PIPE, text=True, env=env, check=True, timeout=600)
        answers = []
        for line, file in zip(done.stdout.splitlines(), kept, strict=True):
            milliseconds, status, *headers = line.split("\t")
            answers.append(Answer(float(milliseconds), int(status), headers, file.read_bytes()))
        return answers


# --- what may differ ----------------------------------------------------------------------------------------------------

BETWEEN_HOPS = {name.decode() for name in HOP_BY_HOP} | {"upgrade", "http2-settings", "expect"}
"""Of one connection. The last: whoever is next on the way answers it."""
OF_THE_MESH = {name.decode() for name in ADDED_TO_RESPONSES}
ECHO = re.compile(rb"[A-Z]+ /echo")


def differences(exchange: Exchange, direct: Answer, meshed: Answer, urls: tuple[str, str]) -> list[str]:
    """In words. `urls`: of the app, directly and through the mesh, which stand in what it says of itself."""
    if (direct.status in (0, 100) or _is_cut_off(exchange, direct)) and 0 < meshed.status < 500:
        # Servers cut clients off that are still sending (curl has seen the 100 of before, or no body), or just begin to on a kept
        # connection. The mesh does not pass that on.
        return []
    before, after = (_seen(answer, url) for answer, url in zip((direct, meshed), urls, strict=True))
    if exchange.path == "/limited" and not after.body:
        # The server's reset can discard the body of its refusal on either way. The status and other headers must arrive.
        before.headers.pop("content-type", None)
        before = _Seen(before.status, before.headers | {"content-length": ["0"]}, b"")
    elif "content-length" not in before.headers:  # the app sent it in chunks
        after.headers.pop("content-length", None)
    elif direct.status == 204:  # which has none (RFC 9110 section 8.6)
        before.headers.pop("content-length")
    absent = OF_THE_MESH - {header.partition(": ")[0].lower() for header in meshed.headers}
    found = [f"no {name}" for name in sorted(absent)] if meshed.status else []
    if before.status != after.status:
        found.append(f"status {before.status} became {after.status}")
    for name in sorted(before.headers.keys() | after.headers.keys()):
        old, new = before.headers.get(name), after.headers.get(name)
        if old != new:
            found.append(f"header {name}: {old} became {new}")
    if before.body != after.body:
        found.append(f"body {before.body[:500]!r} became {after.body[:500]!r}")
    return [f"{exchange}: {each}" for each in found]


def _is_cut_off(exchange: Exchange, answer: Answer) -> bool:
    """Whether the body is shorter than the answer says."""
    length = next(
        (line.partition(": ")[2] for line in answer.headers if line.lower().startswith("content-length: ")), "0"
    )
    return exchange.method != "HEAD" and answer.status != 304 and len(answer.body) < int(length)


class _Seen(NamedTuple):
    """What has to be the same."""

    status: int
    headers: dict[str, list[str]]
    body: bytes


def _seen(answer: Answer, url: str) -> _Seen:
    host = url.removeprefix("http://")
    headers: dict[str, list[str]] = {}
    for header in answer.headers:
        name, _, value = header.partition(": ")
        if name.lower() not in BETWEEN_HOPS | OF_THE_MESH | {"date"}:
            headers.setdefault(name.lower(), []).append(value.replace(host, "<host>"))
    body = answer.body.replace(host.encode(), b"<host>")
    if ECHO.match(body):
        headers.pop("content-length", None)
        told, _, rest = body.partition(b"\n\n")
        body = b"\n".join(line for line in told.split(b"\n") if not _added(line.decode())) + b"\n\n" + rest
    return _Seen(answer.status, headers, body)


def _added(line: str) -> bool:
    name = line.partition(": ")[0]
    return name in BETWEEN_HOPS or ADDED_TO_REQUESTS.fullmatch(name) is not None
