"""The message journal: one instance's in-memory record of its recent sends, attempts and their outcomes.

`meshq trace` merges the entries of all instances for one message.

Failures are stored separately: they are looked up most often, and thousands of successes must not evict them.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator
from itertools import batched, chain
from typing import Any, NamedTuple

from msgspec import Struct

from meshq.core.delivery.decisions import (
    CancelRequest,
    Completion,
    DropRequest,
    Requeue,
    RetryAfterDelay,
    ReturnCall,
    SendToDeadLetters,
)
from meshq.core.delivery.waits import Wait
from meshq.core.diagnostics.display import format_request
from meshq.core.errors import Problem
from meshq.core.http.messages import HttpResponse, RequestFailure
from meshq.core.http.streams import StreamSummary
from meshq.core.protocol.message import Request

MAX_JOURNAL_BYTES = 16 * 2**20
MAX_ENTRY_BYTES = 800
"""The memory used by one entry with a path of `MAX_PATH_BYTES` and an id of 64 characters."""
MAX_PATH_BYTES = 200
MAX_ENTRIES_PER_BUFFER = MAX_JOURNAL_BYTES // MAX_ENTRY_BYTES // 6
"""The capacity of each of the journal's six ring buffers."""
MIN_ID_PREFIX_LENGTH = 12
"""The shortest message id prefix accepted in a search. Shorter prefixes would let users guess others' ids."""
_GENERATED_ID_REGEX = re.compile(r"[0-9a-f]{32}")
"""Matches the beginning of every id that meshq generates."""
SCAN_BATCH_SIZE = 500

DECISION_NAMES = {
    HttpResponse: "responded",
    Completion: "done",
    RetryAfterDelay: "retry",
    Wait: "wait",
    SendToDeadLetters: "dead",
    Requeue: "requeued",
    ReturnCall: "requeued",
    Problem: "rejected",
    DropRequest: "expired",
    CancelRequest: "cancelled",
}
"""Maps a decision type to its name in the `decision` field of trace and tap output."""


class SendEntry(Struct, frozen=True, gc=False):
    """A call or event sent by this app. Times are monotonic, in seconds."""

    id: str
    started_at: float
    ended_at: float
    """When the sender received the reply, or the confirmation that the message was accepted."""
    topic: str
    code: str
    """The outcome as in the metrics' `code` label: an HTTP status, a mesh error code, `client-closed` or `withdrawn`."""
    method: str
    path: bytes
    delay: int | None
    """The delivery delay in seconds, or None for a request-reply call."""


class AttemptEntry(Struct, frozen=True, gc=False):
    """A journal entry for one attempt to deliver a message to the app.

    It also records a message that the sidecar dropped, rejected or requeued without calling the app.
    """

    id: str
    sent_ms: int | None
    """When the message was first sent, in mesh time."""
    fetched_at: float
    """When this instance got the message from its queue."""
    started_at: float
    ended_at: float
    topic: str
    attempt: int
    replays: int
    code: int | str | None
    """The app's status or a `FailureKind.label`; None if the app was not called."""
    decision: type
    """The class of the decision made after the attempt, such as `RetryAfterDelay`: a key of `DECISION_NAMES`."""
    retry_delay_seconds: int
    child_wait_seconds: float
    """The part of the attempt in which a job has waited for its children."""


class StreamEntry(NamedTuple):
    """A journal entry for the end of a call's stream."""

    id: str
    topic: str
    summary: StreamSummary


class EventEntry(NamedTuple):
    """A journal entry for anything that happened to a message other than a send or a delivery attempt."""

    id: str
    at: float
    kind: str
    """What happened, such as `spooled`, `dead` or `replayed`."""
    topic: str
    detail: str


_Entry = SendEntry | AttemptEntry | StreamEntry | EventEntry


def get_sent_ms(request: Request) -> int | None:
    """Return the mesh time at which the request was first sent, or None if it cannot be derived."""
    if request.is_durable:
        return request.durable_options.accepted_ms
    if request.deadline_ms is None or request.remaining_ms is None:
        return request.call.sent_ms
    return request.deadline_ms - request.remaining_ms


def matches_id(message_id: str, id_or_prefix: str) -> bool:
    """Return whether `id_or_prefix` equals `message_id` or is a long enough prefix of it.

    Prefixes match only ids that meshq generated, because other publishers' ids could be guessed. A callback's id begins
    with the id of its call, so a prefix finds both.
    """
    if message_id == id_or_prefix:
        return True
    return (
        len(id_or_prefix) >= MIN_ID_PREFIX_LENGTH
        and message_id.startswith(id_or_prefix)
        and _GENERATED_ID_REGEX.match(message_id) is not None
    )


JournalListener = Callable[[SendEntry | AttemptEntry, Request | None, HttpResponse | RequestFailure | None], None]
"""Called with each new send or attempt entry and, for an attempt, also with the request and its outcome."""


MeshTimeConverter = Callable[[float], int]
"""Converts monotonic time to mesh time."""


def make_mesh_time_converter(now: float, now_ms: int) -> MeshTimeConverter:
    return lambda at: int(now_ms - (now - at) * 1000)


class Journal:
    """Bounded ring buffers of this instance's recent sends, attempts and other message events."""

    def __init__(self) -> None:
        self._successful_calls: deque[SendEntry] = deque(maxlen=MAX_ENTRIES_PER_BUFFER)
        """Request-reply calls that succeeded."""
        self._durable_or_failed_sends: deque[SendEntry] = deque(maxlen=MAX_ENTRIES_PER_BUFFER)
        """Durable messages, and request-reply calls that failed."""
        self._successful_attempts: deque[AttemptEntry] = deque(maxlen=MAX_ENTRIES_PER_BUFFER)
        self._failed_attempts: deque[AttemptEntry] = deque(maxlen=MAX_ENTRIES_PER_BUFFER)
        self._streams: deque[StreamEntry] = deque(maxlen=MAX_ENTRIES_PER_BUFFER)
        self._events: deque[EventEntry] = deque(maxlen=MAX_ENTRIES_PER_BUFFER)
        self.listeners: list[JournalListener] = []
        """The callbacks that receive each new entry: the access log, if enabled, and every open tap."""

    def record_send(
        self,
        message_id: str,
        started_at: float,
        ended_at: float,
        topic: str,
        code: str,
        method: str,
        path: bytes,
        delay: int | None,
    ) -> None:
        """Record a sent message. The arguments are the fields of `SendEntry`."""
        is_request_reply = delay is None
        has_succeeded = code < "4"  # a status below 400; the other codes are words, which sort after all digits
        entries = self._successful_calls if is_request_reply and has_succeeded else self._durable_or_failed_sends
        entry = SendEntry(
            id=message_id,
            started_at=started_at,
            ended_at=ended_at,
            topic=topic,
            code=code,
            method=method,
            path=path[:MAX_PATH_BYTES],
            delay=delay,
        )
        entries.append(entry)
        if self.listeners:
            self._notify(entry, request=None, outcome=None)

    def record_attempt(
        self,
        request: Request,
        topic: str,
        fetched_at: float,
        started_at: float,
        ended_at: float,
        outcome: HttpResponse | RequestFailure | None,
        decision: object,
        child_wait_seconds: float = 0.0,
    ) -> None:
        decision_type = Wait if isinstance(decision, RetryAfterDelay) and decision.wait else type(decision)
        if isinstance(outcome, HttpResponse):
            status = outcome.effective_status
            code: int | str | None = status
            is_deferral = isinstance(decision, RetryAfterDelay) and decision.is_deferral
            has_failed = (status >= 400 and not is_deferral) or decision_type is SendToDeadLetters
            entries = self._failed_attempts if has_failed else self._successful_attempts
        else:
            code = None if outcome is None else outcome.kind.label
            entries = self._failed_attempts
        entry = AttemptEntry(
            id=request.id,
            sent_ms=get_sent_ms(request),
            fetched_at=fetched_at,
            started_at=started_at,
            ended_at=ended_at,
            topic=topic,
            attempt=request.attempt_number,
            replays=request.replays,
            code=code,
            decision=decision_type,
            retry_delay_seconds=decision.delay_seconds if isinstance(decision, RetryAfterDelay) else 0,
            child_wait_seconds=child_wait_seconds,
        )
        entries.append(entry)
        if self.listeners:
            self._notify(entry, request, outcome)

    def _notify(
        self, entry: SendEntry | AttemptEntry, request: Request | None, outcome: HttpResponse | RequestFailure | None
    ) -> None:
        for listener in tuple(self.listeners):  # a listener may remove itself
            listener(entry, request, outcome)

    def record_stream(self, message_id: str, topic: str, summary: StreamSummary) -> None:
        # The error may come from the other sidecar, so its size in memory must be limited here.
        error = summary.error.encode("ascii", "replace")[:MAX_PATH_BYTES].decode()
        self._streams.append(StreamEntry(message_id, topic, summary._replace(error=error)))

    def record_event(self, message_id: str, at: float, kind: str, topic: str, detail: str) -> None:
        self._events.append(EventEntry(message_id, at, kind, topic, detail))

    def find_steps(self, message_id: str, now: float, now_ms: int) -> Iterator[dict[str, Any]]:
        """Return a message's entries as JSON objects, with times in Unix milliseconds.

        Args:
            message_id: A message id or a prefix of one (see `matches_id`).
            now: The current monotonic time, in seconds.
            now_ms: The current mesh time.
        """
        return chain.from_iterable(self.scan_steps(message_id, make_mesh_time_converter(now, now_ms)))

    def scan_steps(self, message_id: str, to_mesh_ms: MeshTimeConverter) -> Iterator[list[dict[str, Any]]]:
        """Yield the same entries as `find_steps` in batches, so that the caller can let the event loop run.

        Each batch holds the matches among `SCAN_BATCH_SIZE` journal entries.
        """
        buffers = (
            self._successful_calls,
            self._durable_or_failed_sends,
            self._successful_attempts,
            self._failed_attempts,
            self._streams,
            self._events,
        )
        for entries in buffers:
            copied_entries: list[_Entry] = list(entries)  # entries are added between yields
            for batch in batched(copied_entries, SCAN_BATCH_SIZE, strict=False):
                yield [_as_json(entry, to_mesh_ms) for entry in batch if matches_id(entry.id, message_id)]


def _as_json(entry: _Entry, to_mesh_ms: MeshTimeConverter) -> dict[str, Any]:
    match entry:
        case SendEntry():
            return _send_as_json(entry, to_mesh_ms)
        case AttemptEntry():
            return _attempt_as_json(entry, to_mesh_ms)
        case StreamEntry():
            return _stream_as_json(entry, to_mesh_ms)
        case EventEntry():
            return _event_as_json(entry, to_mesh_ms)


def _send_as_json(send: SendEntry, to_mesh_ms: MeshTimeConverter) -> dict[str, Any]:
    return {
        "id": send.id,
        "step": "sent",
        "at": to_mesh_ms(send.started_at),
        "seconds": round(send.ended_at - send.started_at, 6),
        "topic": send.topic,
        "code": send.code,
        "request": format_request(send.method, send.path),
        "durable": send.delay is not None,
        "dueAt": to_mesh_ms(send.ended_at + (send.delay or 0)),
    }


def _attempt_as_json(attempt: AttemptEntry, to_mesh_ms: MeshTimeConverter) -> dict[str, Any]:
    is_retried = attempt.decision is RetryAfterDelay
    return {
        "id": attempt.id,
        "step": "tried",
        "at": to_mesh_ms(attempt.started_at),
        "seconds": round(attempt.ended_at - attempt.started_at, 6),
        "childWaitSeconds": round(attempt.child_wait_seconds, 6),
        "topic": attempt.topic,
        "attempt": attempt.attempt,
        "replays": attempt.replays,
        "code": attempt.code,
        "decision": DECISION_NAMES[attempt.decision],
        "retryAt": to_mesh_ms(attempt.ended_at + attempt.retry_delay_seconds) if is_retried else None,
        "sentAt": attempt.sent_ms,
        "fetchedAt": to_mesh_ms(attempt.fetched_at),
    }


def _stream_as_json(entry: StreamEntry, to_mesh_ms: MeshTimeConverter) -> dict[str, Any]:
    message_id, topic, summary = entry
    return {
        "id": message_id,
        "step": "streamed",
        "at": to_mesh_ms(summary.started_at),
        "seconds": round(summary.ended_at - summary.started_at, 6),
        "topic": topic,
        "outcome": summary.outcome.value,
        "detail": summary.error or ("" if summary.grpc_status is None else summary.grpc_status.name),
        "requestBytes": summary.request_bytes,
        "responseBytes": summary.response_bytes,
    }


def _event_as_json(event: EventEntry, to_mesh_ms: MeshTimeConverter) -> dict[str, Any]:
    return {
        "id": event.id,
        "step": event.kind,
        "at": to_mesh_ms(event.at),
        "topic": event.topic,
        "detail": event.detail,
    }
