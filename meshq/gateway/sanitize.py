"""Hides the mesh's internals from clients: which instance answered, and why there is no answer."""

import json
import logging

from meshq.core.errors import Code, Problem
from meshq.core.http import Headers, HttpResponse, header

logger = logging.getLogger(__name__)

_INSIDE = frozenset({b"Meshq-Served-By", b"Meshq-Attempt"})
_FATE = (b"Meshq-Message-Id", b"Meshq-Request-")
"""Prefixes of the headers that clients still get with a mesh error."""
_SHOWN_AS = {
    Code.UNKNOWN_SERVICE: Code.NO_INSTANCE,  # the client's path is right, and the service may yet start
    Code.NO_SUCH_VERSION: Code.NO_INSTANCE,
    Code.OVERLOADED: Code.UNAVAILABLE,  # 429 would say that this client asks too often
}
_ABOUT_THE_REQUEST = frozenset({Code.BAD_REQUEST, Code.TOO_LARGE, Code.KEY_REUSED, Code.ANSWER_NOT_KEPT})


def outside(headers: Headers) -> Headers:
    return [field for field in headers if field[0] not in _INSIDE]


def without_reason(response: HttpResponse, code: Code, *, over: bool = False) -> HttpResponse:
    """Replaces the detail of a mesh error with the message id, and logs the detail under that id. `over` means that the
    request no longer waits for its service.
    """
    if code in _ABOUT_THE_REQUEST:
        return response
    body = json.loads(response.body)
    ident = (header(response.headers, b"meshq-message-id") or b"").decode()
    logger.info("%s: %s: %s", ident, code.value, body["detail"])
    shown = code if over else _SHOWN_AS.get(code, code)
    detail = f"the operator finds the reason by the id {ident}"
    again = int(header(response.headers, b"retry-after") or 1)
    told = Problem(shown, detail, body["retryable"] if shown is code else None, again).as_response()
    told.headers.extend(field for field in response.headers if field[0].startswith(_FATE))
    return told
