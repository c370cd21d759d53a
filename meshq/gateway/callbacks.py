"""Posts the answers of `mode: async` to the URLs that clients name in `X-Callback-Url`.

To the mesh this is the gateway's app, which receives the results of the gateway's calls. So each result waits in a
queue until its URL accepts it, is retried with backoff, and finally becomes a dead letter.

A silent receiver cannot block the others: it gets at most half of the room for callbacks in flight. A callback without
room is redelivered later. If its receiver is silent, that counts as an attempt, so that it is not redelivered forever.

A client can name only URLs below those in the file. A DNS name can be pointed at any address at any time, so names need
https; http is only for IP addresses. Redirects are not followed.
"""

import logging
import re
from base64 import b64decode, b64encode
from binascii import Error as NotBase64
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import sha256
from hmac import digest
from pathlib import Path
from typing import NamedTuple

from meshq.core.call import MAX_CALLBACK
from meshq.core.errors import Code
from meshq.core.hosts import is_address
from meshq.core.http import TRACE_CONTEXT, Failed, Failure, Headers, HttpRequest, HttpResponse, header, is_path
from meshq.core.message import Request
from meshq.core.sizes import Memory
from meshq.gateway.matching import normal_path
from meshq.gateway.outside import without_reason
from meshq.ports import Clock, HttpClient
from meshq.tasks import nothing

logger = logging.getLogger(__name__)

NAMED_IN = b"x-callback-url"
AT_ONCE = 512
TIMEOUT = 15.0
"""Seconds for each attempt."""

_URL = re.compile(rb"(https?)://([a-z0-9.-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?(/.*)?", re.IGNORECASE)
_SECRET = re.compile(r"whsec_([A-Za-z0-9+/]+=*)\s*")
_TOLD = frozenset({b"content-type", b"content-encoding"}) | TRACE_CONTEXT
_FATE = b"meshq-request-"


class Url(NamedTuple):
    secure: bool
    host: str
    port: int
    target: bytes

    @property
    def origin(self) -> str:
        return f"http{'s' * self.secure}://{self.authority}"

    @property
    def authority(self) -> str:
        return self.host if self.port == (443 if self.secure else 80) else f"{self.host}:{self.port}"


def read_url(text: bytes) -> Url:
    """Raises ValueError."""
    found = _URL.fullmatch(text)
    target = found and (found[4] or b"/")
    if not found or not target or not is_path(target) or len(text) >= MAX_CALLBACK:
        raise ValueError("give a URL such as https://partner.example/answers")
    secure, host = found[1].lower() == b"https", found[2].decode().lower()
    return Url(secure, host, int(found[3] or (443 if secure else 80)), target)


def read_allowed(text: str) -> Url:
    """Parses a URL under `callbacks` in the file. Raises ValueError."""
    url = read_url(text.encode())
    if not url.secure and not is_address(url.host.strip("[]")):
        raise ValueError("give https, or an address in place of the name")
    if b"?" in url.target or normal_path(url.target) != url.target:
        raise ValueError("give a plain path, without a query")
    return url


def read_secret(file: Path) -> bytes:
    """Reads a secret in the Standard Webhooks format, `whsec_<base64>`. Raises OSError, ValueError."""
    found = _SECRET.fullmatch(file.read_text("utf-8"))
    try:
        key = b64decode(found[1], validate=True) if found else b""
    except NotBase64:
        key = b""
    if len(key) < 24:
        raise ValueError(f'{file} has no secret: write one with echo "whsec_$(openssl rand -base64 32)"')
    return key


class AllowedCallback(NamedTuple):
    """A URL in the file. Clients may name it or any URL below it."""

    url: Url
    key: bytes = b""
    """The key that signs callbacks; b"" for none."""

    def takes(self, url: Url) -> bool:
        path = normal_path(url.target.partition(b"?")[0])
        below = self.url.target.rstrip(b"/") + b"/"
        return url[:3] == self.url[:3] and path is not None and (path + b"/").startswith(below)


def find(receivers: Iterable[AllowedCallback], url: bytes) -> tuple[AllowedCallback, Url] | None:
    """The first receiver that allows `url`, and the parsed URL; None if there is none."""
    try:
        wanted = read_url(url)
    except ValueError:
        return None
    return next(((each, wanted) for each in receivers if each.takes(wanted)), None)


class Callbacks:
    """Implements meshq.ports.CallbackClient; a target is a slash followed by a URL. `receivers` returns the file's
    current receivers, `connect` makes the client for an origin, and `room` is the bytes for bodies in flight.
    """

    def __init__(
        self,
        receivers: Callable[[], Iterable[AllowedCallback]],
        connect: Callable[[Url], HttpClient],
        clock: Clock,
        room: int,
    ) -> None:
        self._receivers = receivers
        self._connect = connect
        self._clock = clock
        self._clients: dict[str, HttpClient] = {}
        self._room = Memory(room)
        self._answering: set[str] = set()
        """Origins that answered their last callback. They may use all of the room."""

    def has_room(self, callback: Request) -> bool:
        found = find(self._receivers(), callback.target[1:])
        return found is None or self._fits(self._size(callback.body), found[1].origin)

    def _fits(self, size: int, origin: str) -> bool:
        return self._room.has_room(size, "" if origin in self._answering else origin)

    def _size(self, body: bytes | None) -> int:
        """The bytes to charge. Clamped so that AT_ONCE small callbacks fit, and any body fits beside a silent
        receiver's.
        """
        return min(max(len(body or b""), self._room.most // AT_ONCE), self._room.most // 2)

    def request(
        self, request: HttpRequest, timeout: float, done: Callable[[HttpResponse | Failed], None]
    ) -> Callable[[], None]:
        found = find(self._receivers(), request.target[1:])
        if found is None:
            done(HttpResponse(403, [], b"the file of the gateway does not allow this URL any more"))
            return nothing
        receiver, url = found
        ident, size = header(request.headers, b"meshq-message-id") or b"", self._size(request.body)
        answered = partial(_on_outcome, url, ident.decode(), done)
        if not self._fits(size, url.origin):
            answered(Failed(Failure.TIMEOUT, "it has not answered the ones before"))
            return nothing
        client = self._clients.get(url.origin)
        if client is None:
            client = self._clients[url.origin] = self._connect(url)
        body = _body(request)
        headers = [(b"Host", url.authority.encode()), (b"User-Agent", b"meshq")]
        headers += [(name, value) for name, value in request.headers if _is_told(name)]
        headers += self._signature(receiver.key, ident, body)
        self._room.hold(size, url.origin)
        ended = partial(self._on_end, url.origin, size, answered)
        return client.request(HttpRequest(b"POST", url.target, headers, body), timeout, ended)

    def _on_end(
        self, origin: str, size: int, answered: Callable[[HttpResponse | Failed], None], outcome: HttpResponse | Failed
    ) -> None:
        self._room.give_back(size, origin)
        if isinstance(outcome, HttpResponse):
            self._answering.add(origin)
        else:
            self._answering.discard(origin)
        answered(outcome)

    def _signature(self, key: bytes, ident: bytes, body: bytes) -> Headers:
        """The Standard Webhooks headers."""
        now = b"%d" % (self._clock.mesh_ms() // 1000)
        headers = [(b"Webhook-Id", ident), (b"Webhook-Timestamp", now)]
        if key:
            signature = b64encode(digest(key, b"%b.%b.%b" % (ident, now, body), sha256))
            headers.append((b"Webhook-Signature", b"v1," + signature))
        return headers

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()


def _is_told(name: bytes) -> bool:
    return name.lower() in _TOLD or name.lower().startswith(_FATE)


def _body(request: HttpRequest) -> bytes:
    body, error = request.body or b"", header(request.headers, b"meshq-request-error")
    if error is None:
        return body
    ident = header(request.headers, b"meshq-request-id") or b""
    fault = HttpResponse(502, [(b"Meshq-Message-Id", ident)], body)
    return without_reason(fault, Code(error.decode()), over=True).body


def _on_outcome(
    url: Url, ident: str, done: Callable[[HttpResponse | Failed], None], outcome: HttpResponse | Failed
) -> None:
    """Reports a receiver's failure as 500, never as Failed or 503, which would pause the other receivers' callbacks
    too.
    """
    if isinstance(outcome, Failed) and outcome.failure is Failure.CANCELLED:  # the gateway is stopping
        done(outcome)
        return
    status = outcome.status or 500
    if not 200 <= status < 300:
        said = outcome.detail if isinstance(outcome, Failed) else f"it answered {status}"
        logger.warning("%s did not take %s: %s", url.origin, ident, said)
        if not 400 <= status < 500 or status in (408, 425, 429):
            status = 500
    headers = outcome.headers if isinstance(outcome, HttpResponse) else []
    done(HttpResponse(status, [field for field in headers if field[0].lower() == b"retry-after"]))
