"""Hides the mesh's internals from clients: which instance answered, and why there is no answer."""

import json
import logging

from meshq.core.errors import Code, Problem
from meshq.core.http import Headers, HttpResponse, get_header

logger = logging.getLogger(__name__)

_INTERNAL_HEADERS = frozenset({b"Meshq-Served-By", b"Meshq-Attempt"})
_OUTCOME_HEADER_PREFIXES = (b"Meshq-Message-Id", b"Meshq-Request-")
"""Prefixes of the headers that clients still get with a mesh error."""
_PUBLIC_CODES = {
    Code.UNKNOWN_SERVICE: Code.NO_INSTANCE,  # the client's path is right, and the service may yet start
    Code.NO_SUCH_VERSION: Code.NO_INSTANCE,
    Code.OVERLOADED: Code.UNAVAILABLE,  # 429 would say that this client asks too often
}
_CLIENT_ERROR_CODES = frozenset({Code.BAD_REQUEST, Code.TOO_LARGE, Code.KEY_REUSED, Code.ANSWER_NOT_KEPT})


def strip_internal_headers(headers: Headers) -> Headers:
    return [pair for pair in headers if pair[0] not in _INTERNAL_HEADERS]


def redact_error(response: HttpResponse, code: Code, *, is_final: bool = False) -> HttpResponse:
    """Replaces the detail of a mesh error with the message id, and logs the detail under that id. `is_final` means that the
    request no longer waits for its service.
    """
    if code in _CLIENT_ERROR_CODES:
        return response
    body = json.loads(response.body)
    message_id = (get_header(response.headers, b"meshq-message-id") or b"").decode()
    logger.info("%s: %s: %s", message_id, code.value, body["detail"])
    public_code = code if is_final else _PUBLIC_CODES.get(code, code)
    detail = f"the operator finds the reason by the id {message_id}"
    retry_after = int(get_header(response.headers, b"retry-after") or 1)
    redacted = Problem(
        public_code, detail, body["retryable"] if public_code is code else None, retry_after
    ).as_response()
    redacted.headers.extend(pair for pair in response.headers if pair[0].startswith(_OUTCOME_HEADER_PREFIXES))
    return redacted
