"""Cross-origin resource sharing (Fetch standard), configured as in the Gateway API's CORS filter."""

from meshq.core.http import Headers, HttpResponse, header
from meshq.gateway.config import Cors


class PreparedCors:
    def __init__(self, cors: Cors) -> None:
        self._any = "*" in cors.allow_origins
        self._exact = frozenset(origin.encode() for origin in cors.allow_origins if "*" not in origin)
        wild = [origin.partition("*") for origin in cors.allow_origins if "*" in origin and origin != "*"]
        self._wild = [(before.encode(), after.encode()) for before, _, after in wild]
        self._credentials = cors.allow_credentials
        self._expose = ", ".join(cors.expose_headers).encode()
        self._methods = ", ".join(cors.allow_methods).encode()
        self._headers = ", ".join(cors.allow_headers).encode()
        self._age = b"%d" % cors.max_age

    def _admits(self, origin: bytes) -> bool:
        """`*` matches every web origin, but not `null`, the origin of files and sandboxed frames."""
        return (
            (self._any and origin.startswith((b"http://", b"https://")))
            or origin in self._exact
            or any(
                origin.startswith(before) and origin.endswith(after) and len(origin) > len(before) + len(after)
                for before, after in self._wild
            )
        )

    def answer(self, origin: bytes | None) -> Headers:
        """The CORS headers for a response. Caches need `Vary` even if the origin is absent or not allowed."""
        if self._any and not self._credentials:
            allowed = [(b"Access-Control-Allow-Origin", b"*")]
        elif origin is not None and self._admits(origin):
            allowed = [(b"Access-Control-Allow-Origin", origin), (b"Vary", b"Origin")]
        else:
            return [(b"Vary", b"Origin")]
        if self._credentials:
            allowed.append((b"Access-Control-Allow-Credentials", b"true"))
        if self._expose:
            allowed.append((b"Access-Control-Expose-Headers", self._expose))
        return allowed

    def preflight(self, headers: Headers) -> HttpResponse:
        """Answers a preflight request. With `*`, the requested method or headers are allowed."""
        told = self.answer(header(headers, b"origin"))
        if told[0][0] == b"Vary":
            return HttpResponse(204, told)
        methods = header(headers, b"access-control-request-method") if self._methods == b"*" else self._methods
        fields = header(headers, b"access-control-request-headers") if self._headers == b"*" else self._headers
        told += [(b"Access-Control-Allow-Methods", methods or b""), (b"Access-Control-Max-Age", self._age)]
        if fields:
            told.append((b"Access-Control-Allow-Headers", fields))
        return HttpResponse(204, told)


def without_cors(headers: Headers) -> Headers:
    """Removes the app's own CORS headers, because browsers reject duplicates."""
    return [field for field in headers if not field[0].lower().startswith(b"access-control-")]
