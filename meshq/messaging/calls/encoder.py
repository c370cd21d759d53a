"""Encodes a routed request-reply call, and builds the `PendingCall` that tracks it.

A call may be published several times, for example after the broker has lost it. Each such *copy* gets a higher number,
by which the caller recognizes obsolete ones. An *appointment*, which allows one instance to run the call, is numbered
from the same sequence.
"""

import sys
from itertools import count

from msgspec.structs import replace

from meshq.core.delivery.appointments import NUMBER_BITS
from meshq.core.delivery.decisions import is_safe_to_retry
from meshq.core.errors import Problem, ProblemError
from meshq.core.http.streams import BodyStream
from meshq.core.protocol.call import DEFAULT_TIMEOUT_MS, without_headers_and_body
from meshq.core.protocol.message import Request, StreamedBody
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import call_destination
from meshq.core.registry.route_policy import CLIENT_AFFINITY
from meshq.core.traffic.eligibility import find_preview, generate_draws, get_session, get_sticky_value, hash_key
from meshq.core.traffic.memory_budget import LARGE_BODY_BYTES, count_large_body_bytes
from meshq.core.traffic.message_size import request_too_large
from meshq.messaging.calls import error_responses
from meshq.messaging.calls.balancer import UNRESTRICTED, Restriction
from meshq.messaging.calls.pending import PendingCall
from meshq.messaging.message import DEADLINE_PASSED_PROBLEM, OutboundCall, build_call_request, get_timeout_ms
from meshq.messaging.sender import Sender


class CallEncoder:
    """Encodes the calls of one caller. `numbers` yields the numbers of their copies and appointments."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        random_number = int.from_bytes(sender.random_bytes(8)) >> (64 - NUMBER_BITS)
        self.numbers = count(start=random_number + 1)
        self._draws = generate_draws(sender.instance.encode())
        """Each *draw* is a number that assigns a call to one side of a traffic split."""

    def encode(self, message: OutboundCall, reply_credit: int) -> PendingCall:
        """Encode the first copy. Raise `ProblemError` if the call cannot be sent, or if its deadline has passed."""
        sender = self._sender
        app_request = message.call
        route = message.route
        # Only a client that accepts a streamed response can send a streamed request.
        if app_request.stream is not None and not app_request.accepts_stream:
            raise ProblemError(error_responses.STREAMED_BODY_UNSUPPORTED)
        destination = call_destination(route.topic)
        if problem := sender.denials.find(destination.exchange, destination.key):
            raise ProblemError(problem)
        waited_ms = int(1000 * (sender.clock.monotonic() - message.started_at))  # for its service's registry data
        arrival_ms = sender.clock.mesh_ms() - waited_ms
        timeout_ms = get_timeout_ms(message, arrival_ms)
        if waited_ms >= timeout_ms:
            raise ProblemError(DEADLINE_PASSED_PROBLEM)
        number = next(self.numbers)
        request = build_call_request(message, sender.service, arrival_ms, timeout_ms, number, reply_credit)
        if waited_ms:
            request = replace(request, remaining_ms=timeout_ms - waited_ms)
        if app_request.stream is not None:
            request = _with_streamed_body(request, app_request.stream)

        # The default timeout limits the wait for an instance, and not the app's work, so it is extended (timers.py)
        # and is no deadline for the app. Where it does limit the response, it must still not cut off a long upload.
        is_open_ended = request.is_open_ended
        is_upload = app_request.stream is not None and not app_request.stream.is_tunnel
        is_default = not (app_request.timeout_ms or route.timeout_ms) and timeout_ms == DEFAULT_TIMEOUT_MS
        limits_only_waiting = is_default and (is_open_ended or app_request.external is None)
        is_timeout_extensible = limits_only_waiting or (is_default and is_upload)
        if is_timeout_extensible:
            request = replace(request, deadline_ms=app_request.deadline_ms)

        is_restricted = route.selector or route.selects_instances or app_request.capture
        encoded_message = encode(request)
        large_body_bytes = count_large_body_bytes(request.body)
        return PendingCall(
            id=message.id,
            service=app_request.address.service,
            app_request=without_headers_and_body(app_request),
            route=route,
            destination=destination,
            encoded_message=encoded_message,
            memory_bytes=len(encoded_message) - large_body_bytes,
            deadline_ms=arrival_ms + timeout_ms,
            timeout_ms=timeout_ms,
            started_at=message.started_at,
            sequence=number,
            copy_number=number,
            is_idempotent=is_safe_to_retry(request),
            has_large_body=large_body_bytes > 0,
            is_timeout_extensible=is_timeout_extensible,
            limits_only_waiting=limits_only_waiting,
            is_open_ended=is_open_ended,
            restriction=self._get_restriction(message) if is_restricted else UNRESTRICTED,
        )

    def _get_restriction(self, message: OutboundCall) -> Restriction:
        """Return what limits the choice of an instance: version selector, traffic split, session and Service port."""
        app_request = message.call
        policy = self._sender.snapshots.snapshot.get_policy(app_request.address.service)
        port = app_request.address.port
        affinity = policy.affinity
        if not affinity and port is not None and port.has_affinity:
            affinity = CLIENT_AFFINITY
        session = get_session(affinity, app_request, self._sender.instance)
        # Calls with the same sticky value or session get the same draw, and so the same side of a traffic split.
        sticky_value = get_sticky_value(policy.sticky, app_request.headers) or session
        return Restriction(
            selector=app_request.address.selector if message.route.selector else None,
            draw=hash_key(sticky_value) if sticky_value else next(self._draws),
            preview=find_preview(policy.split, app_request.headers) if policy.split else None,
            session=session,
            is_own_session=affinity == CLIENT_AFFINITY and not app_request.client,
            port=port,
            may_pass_through=app_request.capture is not None and app_request.capture.may_pass_through,
            may_start=None if app_request.capture is None else app_request.capture.may_start,
        )

    def renumber(self, call: PendingCall) -> None:
        """Give the next copy a new number, and the time that now remains."""
        call.copy_number = next(self.numbers)
        remaining_ms = max(1, call.deadline_ms - self._sender.clock.mesh_ms())
        request = call.decode_request().with_delivery(number=call.copy_number)
        call.encoded_message = encode(replace(request, remaining_ms=remaining_ms))

    def encode_copy(self, call: PendingCall) -> bytes:
        """Return the message for the call's queue. The broker would write a large body to the disk of every replica."""
        return encode(replace(call.decode_request(), body=None)) if call.has_large_body else call.encoded_message

    def fit_to_broker(self, call: PendingCall) -> Problem | None:
        """Choose how the body of a waiting call travels. Return an error if the call is too large for the broker.

        A large body stays here as a stream until the app reads it, so it does not fill the memory of a busy instance.
        A stream cannot be sent twice, so an idempotent call keeps its body if the broker accepts that.
        """
        max_bytes = self._sender.broker.max_message_bytes or sys.maxsize
        max_whole_bytes = max_bytes if call.is_idempotent else min(max_bytes, LARGE_BODY_BYTES)
        if len(call.encoded_message) <= max_whole_bytes:
            return None
        request = call.decode_request()
        if call.app_request.accepts_stream and request.body:
            stream = BodyStream.from_bytes(request.body, is_whole=True)
            call.app_request = replace(call.app_request, stream=stream)
            call.encoded_message = encode(_with_streamed_body(request, stream))
        size = len(call.encoded_message)
        return request_too_large(size, max_bytes) if size > max_bytes else None


def _with_streamed_body(request: Request, stream: BodyStream) -> Request:
    body = StreamedBody(length=stream.length, is_tunnel=stream.is_tunnel, expects_continue=stream.expects_continue)
    return replace(request, body=None).with_delivery(streamed_body=body)
