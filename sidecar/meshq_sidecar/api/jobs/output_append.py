"""`POST /v1/jobs/<id>/output`: the app appends to the output of the job that it is processing.

The same handler can serve a call or an event. Their output is discarded.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from secrets import token_hex
from urllib.parse import parse_qsl

import msgspec

from meshq.core.delivery.principal import hash_parts
from meshq.core.errors import Code, Problem, problem_error
from meshq.core.http.messages import HttpRequest, HttpResponse, get_header
from meshq.core.jobs.output import (
    MAX_OUTPUT_BYTES,
    MAX_PART_LENGTH,
    OUTPUT_BATCH_CONTENT_TYPE,
    AppendOutcome,
    OutputBatch,
)
from meshq.interfaces import StoreUnavailableError
from meshq_sidecar.api.jobs.progress import not_processing_response
from meshq_sidecar.inbound.receiver import Receiver

MAX_BATCH_ENTRIES = 1000
_TOO_LARGE_DETAIL = f"a job's output can have {MAX_OUTPUT_BYTES} bytes in all its attempts: store large data elsewhere, and append a link"
_NO_ROOM_DETAIL = (
    "Redis has no room for more output: free results that have been read (DELETE /v1/jobs/<id>/result), lower the "
    "sender's MESHQ_RESULT_TTL, or raise Redis's maxmemory"
)


class _BatchLine(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    data: msgspec.Raw = msgspec.Raw()
    part: str | None = None
    reset: bool = False

    def __post_init__(self) -> None:
        if bool(self.data) == self.reset:
            raise ValueError('a line needs either "data" or "reset": true')


_LINE_DECODER = msgspec.json.Decoder(_BatchLine)


def prepare_append(
    receiver: Receiver, message_id: str, request: HttpRequest, query: str
) -> Callable[[], Awaitable[HttpResponse]]:
    """Return the operation for a request. It is idempotent, and raises `StoreUnavailableError`.

    Raises:
        ProblemError: The part or the body is invalid.
    """
    entries = _parse_entries(request, query)
    attempt_id = (get_header(request.headers, b"meshq-attempt-id") or b"").decode("latin-1")
    key = get_header(request.headers, b"idempotency-key") or token_hex(8).encode()
    return partial(_append, receiver, message_id, attempt_id, entries, key)


async def _append(
    receiver: Receiver, message_id: str, attempt_id: str, entries: list[tuple[str, str]], key: bytes
) -> HttpResponse:
    if not receiver.awaits_response(message_id):
        return not_processing_response(message_id)
    job = receiver.jobs.leases.find_running(message_id)
    if job is None or job.lease_report is None or not entries:
        return HttpResponse(204, headers=[])
    message = job.message
    if attempt_id and attempt_id != message.handle.attempt_id:  # a handler that has outlived its attempt
        return not_processing_response(message_id)
    batch = OutputBatch(
        entries,
        key=hash_parts(message.handle.attempt_id.encode(), key),
        acquired_ms=job.lease_report.acquired_ms,
        fresh_replay_ms=message.request.durable_options.fresh_replay_ms,
    )
    match await receiver.append_output(message, batch):
        case AppendOutcome.APPENDED:
            receiver.restart_timeout(message_id)
            return HttpResponse(204, headers=[])
        case AppendOutcome.TOO_LARGE:
            return Problem(Code.TOO_LARGE, _TOO_LARGE_DETAIL).as_response()
        case AppendOutcome.NO_ROOM:
            return Problem(Code.OVERLOADED, _NO_ROOM_DETAIL).as_response()
        case AppendOutcome.NOT_HOLDER:  # the next renewal of the lease restores a lost record
            raise StoreUnavailableError("the job's record does not show this attempt")


def _parse_entries(request: HttpRequest, query: str) -> list[tuple[str, str]]:
    body = request.body or b""
    if len(body) > MAX_OUTPUT_BYTES:
        raise problem_error(Code.TOO_LARGE, _TOO_LARGE_DETAIL)
    media_type = (get_header(request.headers, b"content-type") or b"").partition(b";")[0].strip().lower()
    is_batch = media_type == OUTPUT_BATCH_CONTENT_TYPE.encode()
    try:
        part = dict(parse_qsl(query, errors="strict")).get("part", "")
        if not is_batch:
            return [_encode_entry(part, body)]
        lines = _LINE_DECODER.decode_lines(body)
        if len(lines) > MAX_BATCH_ENTRIES:
            raise ValueError(f"the batch has more than {MAX_BATCH_ENTRIES} entries")
        return [
            _encode_entry(part if line.part is None else line.part, None if line.reset else bytes(line.data))
            for line in lines
        ]
    except (ValueError, RecursionError) as error:
        example = 'lines such as {"part": "summary", "data": "Hello"}' if is_batch else 'JSON such as "Hello"'
        raise problem_error(Code.BAD_REQUEST, f"invalid output: {error}; send {example}") from None


def _encode_entry(part: str, data: bytes | None) -> tuple[str, str]:
    """Return both as JSON on one line, or "" for the None of a reset. Numbers keep their digits. Raises `ValueError`."""
    if len(part) > MAX_PART_LENGTH:
        raise ValueError(f"the name of a part has more than {MAX_PART_LENGTH} characters")
    return msgspec.json.encode(part).decode(), "" if data is None else msgspec.json.format(data, indent=-1).decode()
