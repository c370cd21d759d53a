"""The receiver's side of streams: connects the app's request and response bodies to a call's stream."""

import asyncio
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import cast

from meshq.aio.tasks import noop
from meshq.core.delivery.timeouts import DEFAULT_CONSUMER_TIMEOUT_SECONDS
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse, RequestFailure
from meshq.core.protocol.message import ErrorReply, FrameType, Response
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import REPLIES_EXCHANGE
from meshq.core.streams import BodyStream, StreamOutcome
from meshq.interfaces import Delivery
from meshq.messaging.streams import Stream, StreamEndpoint
from meshq_sidecar.inbound.caller_monitor import CallerMonitor
from meshq_sidecar.inbound.job import Job

MAX_UNACKED_SECONDS = DEFAULT_CONSUMER_TIMEOUT_SECONDS / 6
"""How long a call with a stream may stay unacknowledged. It may have waited and run for much longer before."""
UPLOAD_DIGEST_HEADER = b"meshq-upload-digest"
"""In a stored response, the hash of the streamed request body. Like any `Meshq-*` header, it is never forwarded."""


class _HashedBody(BodyStream):
    def __init__(self, length: int | None, *, is_tunnel: bool, expects_continue: bool) -> None:
        super().__init__(length, is_tunnel=is_tunnel, expects_continue=expects_continue)
        self.hasher = sha256()

    def write(self, data: bytes) -> None:
        self.hasher.update(data)
        super().write(data)


def get_upload_digest(body: BodyStream | None) -> bytes:
    """Return the hash of a streamed request body, or b"" unless it was hashed and read completely."""
    is_known = isinstance(body, _HashedBody) and body.outcome is StreamOutcome.COMPLETED
    return cast(_HashedBody, body).hasher.hexdigest().encode() if is_known else b""


def add_upload_digest(outcome: HttpResponse | RequestFailure, body: BodyStream | None) -> HttpResponse | RequestFailure:
    """Return the outcome to store for an idempotency key, so that a duplicate's body can be compared with `body`."""
    if isinstance(outcome, HttpResponse) and (digest := get_upload_digest(body)):
        return outcome._replace(headers=[(UPLOAD_DIGEST_HEADER, digest), *outcome.headers])
    return outcome


class InboundStreams:
    """Opens the streams of received calls, and decides when such a call is acknowledged.

    A call that is unacknowledged occupies its consumer's prefetch. Calls are therefore acknowledged as their responses
    start, but only as far as the prefetch fits into MESHQ_APP_MAX_OPEN. At that limit the broker itself keeps further
    calls in the queue, in order and available to other instances.

    Args:
        endpoint: Carries the frames.
        monitor: Routes the callers' frames to the streams.
        max_body_bytes: MESHQ_MAX_STREAM_BODY.
        on_reset: Called with a job whose stream has closed before it had a response.
    """

    def __init__(
        self, endpoint: StreamEndpoint, monitor: CallerMonitor, max_body_bytes: int, on_reset: Callable[[Job], None]
    ) -> None:
        self._endpoint = endpoint
        self._monitor = monitor
        self._max_body_bytes = max_body_bytes
        self._on_reset = on_reset
        self._unacked_jobs: dict[Job, asyncio.TimerHandle] = {}
        self._unacked_responding_jobs: dict[Job, None] = {}
        self._acked_jobs: set[Job] = set()
        self._max_acked_jobs = 0

    def set_max_acked(self, max_calls: int) -> None:
        """Set how many calls with a stream may be acknowledged: MESHQ_APP_MAX_OPEN minus the prefetch."""
        self._max_acked_jobs = max_calls
        self._ack_responding_jobs()

    @property
    def is_near_limit(self) -> bool:
        """Whether further streams would occupy the prefetch."""
        return bool(self._unacked_responding_jobs)

    def is_acked(self, job: Job) -> bool:
        return job in self._acked_jobs

    def count_unacked(self, topic: str) -> int:
        """Return how many of the topic's calls are left unacknowledged although their response has started."""
        return sum(job.source.topic == topic for job in self._unacked_responding_jobs)

    def check_request(self, job: Job) -> Problem | None:
        """Return the reason why the call's streamed body cannot be received, or None."""
        streamed_body = job.request.streamed_body
        if streamed_body is not None and not job.accepts_stream:
            return Problem(Code.BAD_REQUEST, "the call has a streamed body, but no caller that could send it")
        if streamed_body is not None and (streamed_body.length or 0) > self._max_body_bytes:
            return self.body_too_large
        return None

    @property
    def body_too_large(self) -> Problem:
        detail = f"the body exceeds the limit of {self._max_body_bytes} bytes (MESHQ_MAX_STREAM_BODY)"
        return Problem(Code.TOO_LARGE, detail)

    def create_request_body(self, job: Job, *, is_hashed: bool) -> BodyStream:
        """Return the call's streamed body, which the caller is asked for when its reader starts.

        With `is_hashed`, `get_upload_digest` works for it.
        """
        assert job.request.streamed_body is not None
        length, is_tunnel, expects_continue = job.request.streamed_body
        body_type = _HashedBody if is_hashed else BodyStream
        body = body_type(length, is_tunnel=is_tunnel, expects_continue=expects_continue)
        max_bytes = None if is_tunnel else self._max_body_bytes
        body.on_writable = lambda: self._open(job).receive_body(body, max_bytes)
        return body

    def respond(self, job: Job, reply: Response | ErrorReply, body: BodyStream, on_done: Callable[[], None]) -> None:
        """Send a reply over the call's stream. `on_done` is called once the caller has it all, or the stream broke."""
        stream = self._open(job)
        if stream.is_closed:
            body.cancel()
            on_done()
            return
        stream.on_close = lambda _: on_done()
        if isinstance(reply, Response) and reply.status == HTTPStatus.SWITCHING_PROTOCOLS:
            stream.send_head(FrameType.UPGRADE, encode(reply._replace(status=200)), body)
        else:
            stream.send_head(FrameType.HEAD, encode(reply), body)
        if job in self._unacked_jobs:
            self._unacked_responding_jobs[job] = None
            self._ack_responding_jobs()

    def finish(self, job: Job) -> None:
        """Acknowledge a call whose stream has closed, if that has not happened yet."""
        self._ack(job)
        self._acked_jobs.remove(job)
        self._ack_responding_jobs()

    def _open(self, job: Job) -> Stream:
        if job.stream is None:
            address, peer = self._monitor.get_address(job), (REPLIES_EXCHANGE, job.reply_to)
            job.stream = self._endpoint.open(job.request.id, address, peer)
            job.stream.on_close = lambda _: self._on_reset(job)
            self._unacked_jobs[job] = asyncio.get_running_loop().call_later(
                MAX_UNACKED_SECONDS, partial(self._ack, job)
            )
        return job.stream

    def _ack_responding_jobs(self) -> None:
        while self._unacked_responding_jobs and len(self._acked_jobs) < self._max_acked_jobs:
            self._ack(next(iter(self._unacked_responding_jobs)))

    def _ack(self, job: Job) -> None:
        if (timer := self._unacked_jobs.pop(job, None)) is not None:
            timer.cancel()
            self._unacked_responding_jobs.pop(job, None)
            self._acked_jobs.add(job)
            job.delivery.ack()
            # A stream can last for hours, so free the request's memory and its share of the intake budget.
            job.delivery, job.request = cast(Delivery, _SettledDelivery()), job.request._replace(body=None)


class _SettledDelivery:
    """Replaces the delivery of a call that is still in flight, but has been acknowledged."""

    attachment: object = None
    can_settle = True
    ack = staticmethod(noop)
