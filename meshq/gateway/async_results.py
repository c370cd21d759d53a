"""Serves the answers of `mode: async` at unguessable URLs.

Such a URL works on every host of the gateway, which turns an app's answer into a page that others can link to. So
answers are served in a sandbox, without the site's origin, and cannot set cookies.
"""

import json
import logging
import re
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable
from hashlib import blake2b, sha256
from hmac import compare_digest
from html import escape
from pathlib import Path

from meshq.core.errors import Code, Problem
from meshq.core.http import READS, Headers, HttpResponse, error_code, header, method_not_allowed, no_such_path
from meshq.gateway.access import AccessGuard
from meshq.gateway.config import Cors
from meshq.gateway.cors import PreparedCors, without_cors
from meshq.gateway.rules import Rules
from meshq.gateway.sanitize import outside, without_reason
from meshq.interfaces import Exchange, StoreAway
from meshq.tasks import Tasks

logger = logging.getLogger(__name__)

CODE_BYTES, OWNER_BYTES = 16, 8
UNKNOWN = "there is no such request, or it is forgotten"

Outcome = Callable[[str], Awaitable[HttpResponse]]
"""Returns a durable call's answer or its pending status, by the call's id. Raises StoreAway."""

_ANY_PAGE = PreparedCors(
    Cors.model_validate(
        {"allowOrigins": ["*"], "allowMethods": ["GET", "HEAD"], "allowHeaders": ["*"], "exposeHeaders": ["*"]}
    )
)
_PRIVATE = [(b"Cache-Control", b"no-store"), (b"Referrer-Policy", b"no-referrer")]
_SANDBOX = b"sandbox allow-downloads allow-forms allow-popups allow-popups-to-escape-sandbox allow-scripts"
_AT_ONCE = '<meta http-equiv="refresh" content="0; url={url}">'
"""For the page that answers a POST, so that back, forward and reload fetch the answer instead of posting again."""
_WITHOUT_SCRIPT = '<noscript><meta http-equiv="refresh" content="5; url={url}"></noscript>'
_PAGE = Path(__file__).with_name("progress.html").read_text("utf-8")
_OWN = " ".join(
    f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
    for text in re.findall(r"<(?:style|script)>(.*?)</", _PAGE, re.DOTALL)
)
_OF_PAGE = [
    (b"Content-Type", b"text/html; charset=utf-8"),
    (b"Content-Security-Policy", f"default-src {_OWN}; connect-src 'self'; img-src 'self'".encode()),  # the site's icon
]


class Later:
    """`secret` signs the URLs and must be the same on all replicas."""

    def __init__(self, outcome: Outcome, secret: bytes) -> None:
        self._outcome = outcome
        self._secret = secret
        self._tasks = Tasks()

    async def close(self) -> None:
        await self._tasks.close()

    def receipt(
        self, accepted: HttpResponse, status_path: bytes, owner: str, mark: str, asked: Headers
    ) -> HttpResponse:
        """The 202 for the client, from the mesh's response `accepted`. `owner` and `mark` come from AccessGuard;
        `asked` holds the request's headers.
        """
        ident = (header(accepted.headers, b"meshq-message-id") or b"").decode()
        name = f"{ident}.{self._sign(owner, OWNER_BYTES)}" if owner else ident
        name += mark and f"-{mark}"
        url = f"{status_path.decode()}{name}{self._sign(name)}"
        headers = [
            (b"Location", url.encode()),
            (b"Retry-After", b"1"),
            (b"Meshq-Message-Id", ident.encode()),
            *_PRIVATE,
        ]
        if _wants_page(asked):
            return _page(url, headers, _AT_ONCE)
        body = {"id": ident, "status": "accepted", "url": url}
        return HttpResponse(202, [(b"Content-Type", b"application/json"), *headers], json.dumps(body).encode() + b"\n")

    def _sign(self, text: str, size: int = CODE_BYTES) -> str:
        """Apps and logs know a call's id, so the URL also needs this signature, which only the client gets."""
        return blake2b(b"status " + text.encode(), digest_size=size, key=self._secret).hexdigest()

    def tell(self, exchange: Exchange, rules: Rules, path: bytes, client: str, held: object = None) -> None:
        """Answers a request for an answer URL. `path` begins with `rules.status_path`, and `client` comes from
        `client_of`. `held` is kept alive until the response is sent.
        """
        request, rest = exchange.request, path[len(rules.status_path) :]
        name, code = rest[: -2 * CODE_BYTES].decode("latin-1"), rest[-2 * CODE_BYTES :]
        known, _, mark = name.partition("-")
        ident, _, owner = known.partition(".")
        limit = rules.limits.get(mark)
        if request.method == b"OPTIONS" and header(request.headers, b"access-control-request-method"):
            exchange.respond(_ANY_PAGE.preflight(request.headers))
        elif request.method not in READS:
            _respond(exchange, method_not_allowed(b"GET, HEAD", "send GET for the answer to a request"))
        elif not compare_digest(code, self._sign(name).encode()):
            _respond(exchange, no_such_path(UNKNOWN))
        elif owner and limit is not None and (too_often := limit.has_tried(client)) is not None:
            _respond(exchange, too_often)
        elif owner and (refusal := self._refusal(owner, request.headers, rules.guards)) is not None:
            if limit is not None:
                limit.has_tried(client, again=True)
            _respond(exchange, refusal)
        else:
            url = path.decode("latin-1")
            self._tasks.start(self._tell_outcome(exchange, ident, url, held), "tell a client of its request")

    def _refusal(self, owner: str, headers: Headers, guards: Iterable[AccessGuard]) -> HttpResponse | None:
        """The refusal, unless the client is the `owner` that the URL names."""
        refusal = no_such_path(UNKNOWN)
        for guard in guards:
            client = guard.owner(headers)
            if isinstance(client, HttpResponse):
                refusal = client
            elif compare_digest(owner, self._sign(client, OWNER_BYTES)):
                return None
        return refusal

    async def _tell_outcome(self, exchange: Exchange, ident: str, url: str, held: object) -> None:
        try:
            response = await self._outcome(ident)
        except StoreAway as away:
            logger.warning("the answer to %s cannot be read: %s", ident, away)
            response = Problem(Code.UNAVAILABLE, "answers cannot be read now: try again later").as_response()
            error = ""
        else:
            error = error_code(response)
        response.headers.append((b"Meshq-Message-Id", ident.encode()))
        if error:
            response = without_reason(response, Code(error), over=True)
        pending = header(response.headers, b"meshq-request-status") == b"pending"
        if pending and _wants_page(exchange.request.headers):
            response = _page(url, response.headers, _WITHOUT_SCRIPT)
        elif not pending:
            response = response._replace(headers=_without_power(response.headers))
        _respond(exchange, response._replace(headers=outside(response.headers) + _PRIVATE))


def _respond(exchange: Exchange, response: HttpResponse) -> None:
    """Responds with CORS headers that allow any origin."""
    exchange.respond(response._replace(headers=without_cors(response.headers) + _ANY_PAGE.answer(None)))


def _without_power(headers: Headers) -> Headers:
    """Changes the headers so that an HTML answer cannot harm the site that serves it."""
    kept = [field for field in headers if field[0].lower() != b"set-cookie"]
    kinds = [value.lower() for name, value in kept if name.lower() == b"content-type"]
    if kinds != [b"application/pdf"]:  # PDF viewers in browsers do not run in a sandbox
        kept.append((b"Content-Security-Policy", _SANDBOX))
    return [*kept, (b"X-Content-Type-Options", b"nosniff")]


def _wants_page(headers: Headers) -> bool:
    """Browsers name HTML first."""
    return (header(headers, b"accept") or b"").lower().startswith(b"text/html")


def _page(url: str, headers: Headers, refresh: str) -> HttpResponse:
    """The page for a request that is not done yet. Its answer will be at `url`."""
    others = [field for field in headers if field[0].lower() != b"content-type"]
    page = _PAGE.replace("{refresh}", refresh).replace("{url}", escape(url))
    return HttpResponse(202, [*_OF_PAGE, *others], page.encode())
