"""Hides mesh internals from external clients: which instance responded, and the details of mesh errors."""

import json
import logging
from collections.abc import AsyncIterator
from contextlib import suppress

from meshq.core.errors import Code, Problem
from meshq.core.http.messages import Headers, HttpResponse, get_header
from meshq.core.http.streams import BodyStream
from meshq.runtime.streams import StreamAbortedError, fill_stream, iterate_stream

logger = logging.getLogger(__name__)

_INTERNAL_HEADERS = frozenset({b"Meshq-Served-By", b"Meshq-Attempt"})
_OUTCOME_HEADER_PREFIXES = (b"Meshq-Message-Id", b"Meshq-Request-", b"Meshq-Job-State")
"""Name prefixes of the headers that are kept in a redacted error response."""
_PUBLIC_STATUS_FIELDS = frozenset(
    {"id", "status", "state", "reason", "attempt", "progress", "lastStatus", "nextAt", "cancelRequested"}
)
_PUBLIC_EVENT_FIELDS = _PUBLIC_STATUS_FIELDS - {"status"}
"""In an event, `status` would be the app's HTTP status, while the same URL's pending body has a word there."""
_PUBLIC_ERROR_CODES = {
    Code.UNKNOWN_SERVICE: Code.NO_INSTANCE,  # the client's path is valid, and the service may still start
    Code.NO_SUCH_VERSION: Code.NO_INSTANCE,
    Code.OVERLOADED: Code.UNAVAILABLE,  # 429 would imply that this client exceeded a rate limit
}
_CLIENT_ERROR_CODES = frozenset(
    {Code.BAD_REQUEST, Code.CANCELLED, Code.TOO_LARGE, Code.KEY_REUSED, Code.RESPONSE_NOT_STORED}
)


def strip_internal_headers(headers: Headers) -> Headers:
    """Remove the headers that reveal the serving instance and the attempt number."""
    return [pair for pair in headers if pair[0] not in _INTERNAL_HEADERS]


def redact_status(status_json: bytes, public_fields: frozenset[str] = _PUBLIC_STATUS_FIELDS) -> bytes:
    """Return the JSON of a job's status on one line, without internal fields such as the instance."""
    fields = json.loads(status_json)
    return json.dumps({name: value for name, value in fields.items() if name in public_fields}).encode()


def _redact_event(event: bytes) -> bytes:
    """Redact an event with the job's status. Comments and `output` events start with another field."""
    if not event.startswith(b"data:"):
        return event
    return b"data: " + redact_status(event.removeprefix(b"data:"), _PUBLIC_EVENT_FIELDS)


async def redact_status_events(source: BodyStream, target: BodyStream) -> None:
    """Copy the server-sent events of a job's status through `redact_status`, until either stream ends."""

    async def read_redacted() -> AsyncIterator[bytes]:
        partial_event = b""
        async for chunk in iterate_stream(source):
            *events, partial_event = (partial_event + chunk).split(b"\n\n")
            yield b"".join(_redact_event(event) + b"\n\n" for event in events)

    target.add_done_callback(lambda _: source.cancel())
    try:
        with suppress(StreamAbortedError):  # `fill_stream` has aborted the target
            await fill_stream(target, read_redacted())
    finally:
        source.cancel()


def redact_error(response: HttpResponse, code: Code, *, is_final: bool = False) -> HttpResponse:
    """Replace the detail of a mesh error with the message ID, and log the detail under that ID.

    Client errors, such as an oversized body, are returned unchanged.

    Args:
        response: The mesh's problem details response.
        code: The response's error code.
        is_final: Whether this is the final outcome of a job. If so, the code is not mapped to a public one.
    """
    if code in _CLIENT_ERROR_CODES:
        return response
    body = json.loads(response.body)
    message_id = (get_header(response.headers, b"meshq-message-id") or b"").decode()
    logger.info("request %s failed with %s: %s", message_id, code.value, body["detail"])
    public_code = code if is_final else _PUBLIC_ERROR_CODES.get(code, code)
    detail = f"the cause is in the gateway's log under the id {message_id}"
    retry_after = int(get_header(response.headers, b"retry-after") or 1)
    retryable = body["retryable"] if public_code is code else None  # None selects the new code's default
    redacted_response = Problem(public_code, detail, retryable, retry_after).as_response()
    redacted_response.headers.extend(pair for pair in response.headers if pair[0].startswith(_OUTCOME_HEADER_PREFIXES))
    return redacted_response
