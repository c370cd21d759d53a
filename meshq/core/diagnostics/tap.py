"""Live message capture for `meshq tap`: filtering, buffering and JSON output.

A sidecar captures nothing until a tap is open, and then at most `MAX_MESSAGES_PER_POLL` messages between two polls. The
instance that handled a message reports it. The sender reports messages that the mesh rejected or that timed out.

Every pod can reach the admin port, so a poll needs a token
(docs/internals/code-tour.md, "Message tracing and taps").
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from meshq.core.diagnostics.display import display_message, format_request
from meshq.core.diagnostics.journal import DECISION_NAMES, AttemptEntry, MeshTimeConverter, SendEntry
from meshq.core.http.messages import Headers, HttpResponse, RequestFailure
from meshq.core.names import (
    InvalidNameError,
    Version,
    split_namespace,
    validate_event_name,
    validate_namespace,
    validate_service_name,
)
from meshq.core.parsing.units import parse_duration_ms
from meshq.core.protocol.message import Request
from meshq.core.selectors import Selector, parse_selector

MAX_DISPLAYED_BODY_BYTES = 16 * 1024
MAX_MESSAGES_PER_POLL = 50
IDLE_TIMEOUT_SECONDS = 10.0
"""A tap ends this long after its last poll."""


def is_success_code(code: str) -> bool:
    """Return whether `meshq tap` treats an HTTP status or a mesh code as success."""
    # A withdrawn call has not failed: the caller's sidecar took it back to send it by another path.
    return code.startswith(("1", "2", "3")) or code in ("no-subscriber", "withdrawn")


class TapFilter(NamedTuple):
    """Selects the messages to capture. A message must meet every condition that is set."""

    name: str = ""
    """A service or event name, without a namespace."""
    selector: Selector | None = None
    status: str = ""
    """A status, status class or error code, such as `404`, `5xx` or `timeout`."""
    min_duration_seconds: float = 0.0
    """The minimum duration of a captured message."""
    failed_only: bool = False
    include_payload: bool = False
    """Whether to capture headers and bodies too."""
    namespace: str = ""
    """The namespace of the service or event. If empty, `name` matches in every namespace."""

    def matches(self, entry: SendEntry | AttemptEntry, event: str, version: Version | None) -> bool:
        """Return whether a journal entry passes the filter.

        Args:
            entry: The journal entry.
            event: The topic of the handled event, or "" for a call.
            version: The handling instance's version, or None if the sender reports the message.
        """
        code = str(entry.code)
        is_wait = isinstance(entry, AttemptEntry) and DECISION_NAMES[entry.decision] == "wait"
        if self.failed_only and (is_wait or is_success_code(code)):
            return False
        is_in_status_class = self.status.endswith("xx") and code.startswith(self.status[0])
        if self.status not in ("", code) and not is_in_status_class:
            return False
        if entry.ended_at - entry.started_at < self.min_duration_seconds:
            return False
        return self._matches_topic(entry.topic, version) or (event != "" and self._matches_topic(event, version=None))

    def _matches_topic(self, topic: str, version: Version | None) -> bool:
        bare_topic, namespace = split_namespace(topic)
        if topic and self.namespace not in ("", namespace):  # a call that was not routed has no topic
            return False
        if not self.name:
            return True
        name, _, major = bare_topic.rpartition(".v")  # as in `orders.v2`
        if name != self.name:
            return False
        if self.selector is None:
            return True
        if self.selector.major is not None or version is None:
            return str(self.selector.major) == major
        return self.selector.matches(version)


def parse_tap_filter(query: Mapping[str, str]) -> TapFilter:
    """Parse a filter from URL query parameters. Raise ValueError if one is invalid."""
    name, at_sign, selector_text = query.get("of", "").partition("@")
    if "." in name:
        validate_event_name(name)
    elif name:
        validate_service_name(name)
    for flag in ("failed", "payload"):
        if query.get(flag, "false") not in ("true", "false"):
            raise ValueError(f"{flag}: must be true or false")
    status = query.get("status", "")
    if status and not (status.isascii() and len(status) <= 40):
        raise ValueError("status: expected a value such as 404, 5xx or timeout")
    selector = parse_selector(selector_text) if at_sign else None
    if selector is not None and "." in name and selector.major is None:
        raise InvalidNameError(f"an event selector must be a major version, as in {name}@1")
    return TapFilter(
        name=name,
        selector=selector,
        status=status,
        min_duration_seconds=parse_duration_ms(query["slow"]) / 1000 if "slow" in query else 0.0,
        failed_only=query.get("failed") == "true",
        include_payload=query.get("payload") == "true",
        namespace=validate_namespace(query["namespace"]) if "namespace" in query else "",
    )


class Payload(NamedTuple):
    """The captured headers and body of a request or response."""

    headers: Headers
    body: bytes | None
    """None if there is no body, or it is too large to display."""
    size: int
    is_stored: bool = False
    """Whether the body is in the object store."""


class TappedMessage(NamedTuple):
    """One captured message, not yet redacted."""

    entry: SendEntry | AttemptEntry
    request_line: str
    caller: str
    event: str
    query: bytes
    request_payload: Payload | None = None
    """None unless the filter sets `include_payload`, and the handling instance reports the message."""
    response_payload: Payload | None = None


class Tap:
    """One open `meshq tap` session at one instance, which buffers matching messages between polls.

    Args:
        tap_filter: Selects the messages to capture.
        version: The version of this instance.
        now: The current monotonic time, in seconds.
    """

    def __init__(self, tap_filter: TapFilter, version: Version, now: float) -> None:
        self.filter = tap_filter
        self.last_poll_at = now
        self._version = version
        self._messages: list[TappedMessage] = []
        self._dropped_count = 0

    def on_entry(
        self, entry: SendEntry | AttemptEntry, request: Request | None, outcome: HttpResponse | RequestFailure | None
    ) -> None:
        """Capture a journal entry if it matches. `request` is None if the sender reports the message."""
        is_send_with_http_status = request is None and str(entry.code).isdigit()
        if is_send_with_http_status:
            return  # the instance that responded reports it
        is_returned = isinstance(entry, AttemptEntry) and DECISION_NAMES[entry.decision] in ("retry", "requeued")
        if is_returned and entry.code is None:
            return  # the message was passed on without reaching the app, and is reported when it does
        event = "" if request is None else request.event
        version = None if request is None else self._version
        if not self.filter.matches(entry, event, version):
            return
        if len(self._messages) == MAX_MESSAGES_PER_POLL:
            self._dropped_count += 1
        else:
            self._messages.append(self._capture(entry, request, outcome))

    def _capture(
        self, entry: SendEntry | AttemptEntry, request: Request | None, outcome: HttpResponse | RequestFailure | None
    ) -> TappedMessage:
        if request is None:
            assert isinstance(entry, SendEntry)
            request_line = format_request(entry.method, entry.path)
            return TappedMessage(
                entry=entry,
                request_line=request_line,
                caller="",
                event="" if request_line else entry.topic,  # only a published event has no request line
                query=b"",
            )
        request_payload = None
        response_payload = None
        if self.filter.include_payload:
            request_payload = _capture_request(request)
            if isinstance(outcome, HttpResponse):
                response_payload = _capture_response(outcome, is_durable=request.is_durable)
        caller = request.verified_caller or request.caller
        query = request.target.partition(b"?")[2]
        return TappedMessage(
            entry=entry,
            request_line=format_request(request.method, request.target),
            caller=caller,
            event=request.event,
            query=query,
            request_payload=request_payload,
            response_payload=response_payload,
        )

    def poll(self, now: float) -> tuple[list[TappedMessage], int]:
        """Return the messages captured since the last poll, and the number dropped because the buffer was full."""
        messages = self._messages
        self._messages = []
        dropped_count = self._dropped_count
        self._dropped_count = 0
        self.last_poll_at = now
        return messages, dropped_count


def _capture_request(request: Request) -> Payload:
    if request.blob is not None:
        return Payload(request.headers, body=None, size=request.blob.size, is_stored=True)
    return _make_payload(request.headers, request.body)


def _capture_response(response: HttpResponse, *, is_durable: bool) -> Payload:
    if response.stream is not None and is_durable:
        return Payload(response.headers, body=None, size=response.stream.read_bytes, is_stored=True)
    return _make_payload(response.headers, response.body)


def _make_payload(headers: Headers, body: bytes | None) -> Payload:
    size = len(body or b"")
    return Payload(headers, body if size <= MAX_DISPLAYED_BODY_BYTES else None, size)


def tapped_message_as_json(message: TappedMessage, to_mesh_ms: MeshTimeConverter) -> dict[str, Any]:
    """Convert a captured message to JSON, with credentials redacted."""
    entry = message.entry
    started_ms = to_mesh_ms(message.entry.started_at)
    result: dict[str, Any] = {
        "id": entry.id,
        "at": started_ms,
        "from": message.caller or None,
        "to": entry.topic or None,
        "event": message.event or None,
        "request": message.request_line or None,
        "code": entry.code,
        "seconds": round(entry.ended_at - entry.started_at, 6),
        "attempt": None,
        "decision": None,
        "waitedSeconds": None,
        "childWaitSeconds": None,
        "payload": None,
    }
    if isinstance(entry, AttemptEntry):
        is_first_attempt = entry.attempt == 1 and not entry.replays
        if is_first_attempt and entry.sent_ms is not None:
            wait_seconds = (started_ms - entry.sent_ms) / 1000
        else:
            wait_seconds = entry.started_at - entry.fetched_at
        result |= {
            "attempt": entry.attempt,
            "decision": DECISION_NAMES[entry.decision],
            "waitedSeconds": max(0.0, round(wait_seconds, 6)),
            "childWaitSeconds": round(entry.child_wait_seconds, 6) or None,
        }
    if message.request_payload is not None:
        result["payload"] = {
            "query": display_message(b"?" + message.query).target.removeprefix("?") or None,
            "request": _payload_as_json(message.request_payload),
            "response": None if message.response_payload is None else _payload_as_json(message.response_payload),
        }
    return result


def _payload_as_json(payload: Payload) -> dict[str, Any]:
    displayed = display_message(headers=payload.headers, body=payload.body or b"")
    result: dict[str, Any] = {"headers": displayed.headers, "body": displayed.body or None, "size": payload.size}
    if payload.is_stored:
        result["stored"] = True
    return result


# --- authorisation ----------------------------------------------------------------------------------------------------


def make_tap_authorization(service: str, token: str, until_ms: int) -> str:
    """Create the authorisation record that lets the holder of `token` tap `service` until `until_ms`.

    The record is broadcast to the sidecars through the registry, so it contains only a hash of the token.
    """
    return f"{service}:{until_ms}:{_digest(token)}"


def is_tap_authorized(authorizations: Iterable[str], service: str, token: str, now_ms: int) -> bool:
    """Return whether an unexpired record from `make_tap_authorization` authorises `token` to tap `service`."""
    for authorization in authorizations:
        name, _, rest = authorization.partition(":")
        until_ms, _, digest = rest.partition(":")
        if name == service and digest == _digest(token) and until_ms.isdigit() and now_ms < int(until_ms):
            return True
    return False


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
