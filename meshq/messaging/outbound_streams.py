"""The caller's side of streams and cancellation.

The first instance that sends a response head, or asks for the request body, gets the call's stream. Any other frame
about a call that the caller no longer waits for gets a reset, which cancels the call in that instance.
"""

from collections.abc import Callable
from functools import partial

from meshq.core.errors import Code, Problem
from meshq.core.protocol.message import ErrorReply, FrameType, Response, StreamAddress, StreamFrame
from meshq.core.protocol.message_codec import DecodeError, decode
from meshq.core.protocol.topology import CALLS_EXCHANGE, inbox_routing_key
from meshq.core.streams import BodyStream
from meshq.messaging.pending_calls import PendingCall, PendingCalls
from meshq.messaging.sender import Sender
from meshq.messaging.streams import CALLER_GONE, Peer, Stream, StreamEndpoint

SWITCHING_PROTOCOLS = 101
MAX_CALLED_SERVICES = 1000


class OutboundStreams:
    """Handles the stream frames that instances send about this instance's request-reply calls.

    Args:
        sender: The identity and connections of this instance.
        calls: The table of pending calls. A call leaves it when its response head arrives.
        on_opened: Called with the ID of a call that has got its stream, and must therefore not be resent.
        on_reply: Called with a pending call's response head and its body, or with its error reply.
        reject: Called with the ID of a call whose stream broke before the response head.
    """

    def __init__(
        self,
        sender: Sender,
        calls: PendingCalls[PendingCall],
        on_opened: Callable[[str], None],
        on_reply: Callable[[Response | ErrorReply, BodyStream | None], None],
        reject: Callable[[str, Problem], None],
    ) -> None:
        self.endpoint = StreamEndpoint(
            sender.broker, sender.clock, sender.metrics, sender.denials.find, is_caller=True, budget=None
        )
        self._sender = sender
        self._pending_calls = calls
        self._on_opened = on_opened
        self._on_reply = on_reply
        self._reject_call = reject
        self._streams: dict[str, Stream] = {}
        self._holders: dict[str, StreamAddress] = {}
        """The instance that has most recently reported each pending call as taken."""
        self._called_services: set[str] = set()
        """The services that may be sent a reset. Publishing to any other might be denied, and close the channel."""

    def get(self, call_id: str) -> Stream | None:
        return self._streams.get(call_id)

    def cancel(self, pending_call: PendingCall) -> None:
        """Cancel a call that has left the table of pending calls without a reply. Call this before `forget`."""
        self.remember_service(pending_call.call.address.service)
        if (holder := self._holders.get(pending_call.id)) is not None and pending_call.id not in self._streams:
            self._send(pending_call.id, FrameType.RESET, holder)

    def forget(self, call_id: str) -> None:
        """Release what belongs to a call that is no longer pending, except the stream of its response."""
        if self._holders:
            self._holders.pop(call_id, None)
        if self._streams and (stream := self._streams.get(call_id)) is not None and not stream.has_head:
            stream.reset(CALLER_GONE)

    def on_frame(self, frame: StreamFrame) -> None:
        """Handle a frame whose sender has been authenticated as an instance of the service in its address."""
        stream, pending_call = self._streams.get(frame.id), self._pending_calls.get(frame.id)
        if stream is not None and stream.address == frame.address:
            stream.on_frame(frame)
        elif stream is None and pending_call is not None:
            if pending_call.call.address.service == frame.address.service and pending_call.call.accepts_stream:
                self._on_frame_for_pending_call(pending_call, frame)
        elif frame.type is not FrameType.RESET and frame.address.service in self._called_services:
            self._send(frame.id, FrameType.RESET, frame.address)

    def _on_frame_for_pending_call(self, pending_call: PendingCall, frame: StreamFrame) -> None:
        body = pending_call.call.stream
        if frame.type in (FrameType.CHECK, FrameType.RUNNING):
            self._holders[frame.id] = frame.address
            if frame.type is FrameType.CHECK:
                self._send(frame.id, FrameType.WAITING, frame.address)
        elif frame.type in (FrameType.HEAD, FrameType.UPGRADE) or (frame.type is FrameType.ACK and body is not None):
            self.remember_service(frame.address.service)
            stream = self._streams[frame.id] = self.endpoint.open(frame.id, frame.address, _get_peer(frame.address))
            stream.on_head = partial(self._on_head, stream, body)
            stream.on_close = partial(self._on_close, frame.id, pending_call.route.topic)
            self._on_opened(frame.id)
            if body is not None and not body.is_tunnel:
                stream.send_body(body)
            stream.on_frame(frame)

    def _on_head(self, stream: Stream, request_body: BodyStream | None, frame: StreamFrame) -> None:
        tunnel = request_body if request_body is not None and request_body.is_tunnel else None
        is_upgrade = frame.type is FrameType.UPGRADE
        try:
            reply = decode(frame.payload)[0]
        except DecodeError:
            reply = frame
        if not isinstance(reply, Response | ErrorReply) or reply.id != stream.id or (is_upgrade and tunnel is None):
            stream.reset("the other sidecar sent an invalid response head")
            return
        body = BodyStream(frame.size, is_tunnel=is_upgrade)
        body.on_cancel = partial(stream.reset, CALLER_GONE)
        stream.receive_body(body)
        if isinstance(reply, ErrorReply) or (frame.size == 0 and not is_upgrade):
            self._on_reply(reply, None)
            return
        self._on_reply(reply._replace(status=SWITCHING_PROTOCOLS if is_upgrade else reply.status, body=b""), body)
        if is_upgrade and tunnel is not None:
            stream.send_body(tunnel)

    def _on_close(self, call_id: str, topic: str, reason: str) -> None:
        summary = self._streams.pop(call_id).summary
        self._sender.journal.record_stream(call_id, topic, summary)
        if self._sender.tracer is not None:
            self._sender.tracer.end_stream(call_id, summary)
        if self._pending_calls.get(call_id) is not None:
            detail = f"the stream broke before the response, so the outcome of the call is unknown: {reason}"
            self._reject_call(call_id, Problem(Code.BAD_GATEWAY, detail, retryable=False))

    def remember_service(self, service: str) -> None:
        """Record that this instance may call the service."""
        if len(self._called_services) >= MAX_CALLED_SERVICES:
            self._called_services.clear()
        self._called_services.add(service)

    def _send(self, call_id: str, frame_type: FrameType, address: StreamAddress) -> None:
        error = CALLER_GONE if frame_type is FrameType.RESET else ""
        self.endpoint.send(_get_peer(address), StreamFrame(call_id, frame_type, address, True, error=error))


def _get_peer(address: StreamAddress) -> Peer:
    return CALLS_EXCHANGE, inbox_routing_key(address.service, address.inbox)
