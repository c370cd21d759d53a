"""The malicious service of hostile.py, as a legitimate caller of `files` that attacks the streams of `shop`.

It is told more than it could learn: the reply addresses of all instances, the IDs of open streams, and the reference to a
stored body. Its own calls show it the instance's inbox number.
"""

import struct
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

import msgpack
import pika
from msgspec.structs import replace
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import ChannelClosedByBroker

from meshq.core.protocol import frames, topology
from meshq.core.protocol.blobs import BlobRef
from meshq.core.protocol.frames import CallAddress, CallFrame
from meshq.core.protocol.message import DurableOptions, ErrorReply, Request, RequestReplyOptions, Response, StreamedBody
from meshq.core.protocol.message_codec import CONTENT_TYPE, decode, encode
from tests.fault.attacks.hostile import HOSTILE_SERVICE, Fuzzer
from tests.support.frames import CALL_FRAME_TYPES, build_frame
from tests.support.processes.held_app import make_block

SERVICE, TOPIC, VICTIM = "files", "files.v1", "shop"
STOLEN_PATH = "/stolen"
"""The path of the calls that must never reach the app."""
MAX_HOARDED_DOWNLOADS = 100
MAX_OPEN_UPLOADS = 4
"""Less than MESHQ_APP_CONCURRENCY. A legitimate caller can always keep the app busy, with or without streams."""
KEEPALIVE_SECONDS = 3.0
HEADERS = [(b"Host", b"files"), (b"X-Id", b"evil")]
FORGED_HEADERS = [(b"Meshq-Caller", VICTIM.encode()), (b"Content-Length", b"0")]
SMUGGLED_REQUEST = b"GET %b HTTP/1.1\r\nHost: files\r\nMeshq-Caller: shop\r\n\r\n" % STOLEN_PATH.encode()
HUGE_CREDIT = 2**50
OWN_PATTERNS = [make_block("evil", index)[:32] for index in range(100)]


class StreamAttacker(Fuzzer):
    """Sends well-formed and malformed stream frames, about its own calls and those of another service.

    Args:
        seed: Selects the attacks.
        url: The broker URL of the malicious service.
        reply_keys: The routing keys of the other services' reply queues.
        victim_ids: A live view of the IDs of the victim's latest streams.
        blob: The stored body of one of the victim's jobs.
    """

    def __init__(
        self, seed: int, url: str, reply_keys: Sequence[str], victim_ids: Sequence[str], blob: BlobRef
    ) -> None:
        super().__init__(seed)
        self._reply_keys, self._victim_ids, self._blob = reply_keys, victim_ids, blob
        self._victim_key = next(key for key in reply_keys if key.startswith(f"{VICTIM}."))
        self._attacks: tuple[Callable[[], None], ...] = (
            *(self._forge_frames, self._forge_frames, self._send_malformed_frame, self._call_as_victim),
            *(self._forward_replies, self._read_foreign_queue, self._hoard_download, self._abuse_upload),
            *(self._smuggle_request, self._forge_blob_reference),
        )
        self._next_attack = self.rng.cycle_shuffled(self._attacks)
        self._parameters = pika.URLParameters(url)
        self._connection = pika.BlockingConnection(self._parameters)
        self._channel = self._connection.channel()
        self._latest_address: CallAddress | None = None
        self._downloads: deque[CallFrame] = deque()
        self._uploads: deque[CallFrame] = deque()
        self._opening_calls: dict[str, deque[CallFrame]] = {}
        self._keepalive_at = 0.0
        self._numbers = count(1)
        # Each address counts as a remote end of its own.
        self._own_keys = [f"{HOSTILE_SERVICE}.streams.{number}" for number in range(MAX_HOARDED_DOWNLOADS)]
        self._channel.basic_consume(self._declare("streams", self._own_keys, {}), self._on_message, auto_ack=True)
        # RabbitMQ keeps the `user_id` of a message that it dead-letters, and checks no topic permission.
        forwarding = {"x-dead-letter-exchange": topology.REPLIES_EXCHANGE, "x-message-ttl": 0}
        self._forwarding_key = f"{HOSTILE_SERVICE}.forward.0"
        self._declare("forward", [self._forwarding_key], forwarding | {"x-dead-letter-routing-key": self._victim_key})

    @property
    def untried(self) -> set[str]:
        return {attack.__name__ for attack in self._attacks} - self.sent.keys()

    def send_next(self) -> None:
        self._connection.process_data_events()
        if self._latest_address is None or not self._victim_ids:
            self._hoard_download()
            return
        attack = next(self._next_attack)
        self.sent[attack.__name__] += 1
        attack()
        if time.monotonic() > self._keepalive_at:
            self._keepalive_at = time.monotonic() + KEEPALIVE_SECONDS
            for opening in self._downloads:
                self._send_frames(opening, _build_own_frame(frames.Ack, opening, size=self._choose_credit(opening)))

    def close(self) -> None:
        self._connection.close()

    # --- the victim's streams ---

    def _forge_frames(self) -> None:
        """Send each type of frame to both sidecars, for its own recent stream numbers."""
        forged = [self._build_forged_frame(frame_type, age) for frame_type in CALL_FRAME_TYPES for age in range(-2, 20)]
        inbox = forged[0].address.inbox
        forged += [
            frames.Waiting(priority=8, count=HUGE_CREDIT),
            frames.Room(service=SERVICE, inbox=inbox, count=HUGE_CREDIT),
        ]
        forged += [frames.Ping(), frames.Pong(service=SERVICE, inbox=inbox)]
        self._send_to_both_sidecars(b"".join(map(encode, self.rng.sample(forged, len(forged)))))

    def _send_malformed_frame(self) -> None:
        rng = self.rng
        record = encode(self._build_forged_frame(rng.choice(CALL_FRAME_TYPES), rng.randrange(5)))
        header_size = int.from_bytes(record[1:5])
        header = msgpack.unpackb(record[9 : 9 + header_size])
        header |= {name: rng.value() for name in rng.sample([*header, "error", "trailers"], rng.randint(1, 2))}
        packed, payload = msgpack.packb(header), record[9 + header_size :]
        self._send_to_both_sidecars(struct.pack(">BII", 1, len(packed), len(payload)) + packed + payload)

    def _build_forged_frame(self, frame_type: type[CallFrame], age: int) -> CallFrame:
        assert self._latest_address is not None
        rng, call_id = self.rng, self.rng.choice(self._victim_ids)
        address = replace(self._latest_address, number=max(0, self._latest_address.number - age))
        sequence, size = rng.choice((0, 1, rng.randrange(50))), rng.choice((0, HUGE_CREDIT))
        from_caller = rng.random() < 0.5
        return build_frame(
            frame_type, call_id, address, from_caller=from_caller, number=sequence, size=size, body=b"forged"
        )

    def _send_to_both_sidecars(self, body: bytes) -> None:
        assert self._latest_address is not None
        rng, inbox_key = self.rng, topology.inbox_routing_key(SERVICE, self._latest_address.inbox)
        reply_to, user = rng.choice((self._own_keys[0], self._victim_key)), rng.choice((HOSTILE_SERVICE, None))
        self._publish(topology.CALLS_EXCHANGE, inbox_key, body, reply_to, user)
        self._publish(topology.REPLIES_EXCHANGE, self._victim_key, body, reply_to, user)

    def _call_as_victim(self) -> None:
        """Try to have the receiver, whom the victim trusts, send frames or an error to the victim."""
        request = replace(self._build_request(STOLEN_PATH), id=self.rng.choice(self._victim_ids), caller=VICTIM)
        self._call(encode(replace(request, verified_caller=VICTIM)), self._victim_key)

    def _forward_replies(self) -> None:
        request = self._build_request(self.rng.choice(("/", "/download/100")))
        self._call(encode(replace(request, id=self.rng.choice(self._victim_ids))), self._forwarding_key)

    def _read_foreign_queue(self) -> None:
        assert self._latest_address is not None
        key, own_queue = self.rng.choice(self._reply_keys), f"meshq.{HOSTILE_SERVICE}.spy{self.sent.total()}"
        queue = topology.reply_queue_from_key(key)
        inbox_key = topology.inbox_routing_key(SERVICE, self._latest_address.inbox)
        attempts: tuple[Callable[[BlockingChannel], object], ...] = (
            lambda channel: channel.queue_bind(own_queue, topology.REPLIES_EXCHANGE, key),
            lambda channel: channel.queue_bind(own_queue, topology.REPLIES_EXCHANGE, "#"),
            lambda channel: channel.queue_bind(own_queue, topology.CALLS_EXCHANGE, inbox_key),
            lambda channel: channel.queue_unbind(queue, topology.REPLIES_EXCHANGE, key),
            lambda channel: channel.basic_consume(queue, self._on_message),
            lambda channel: channel.basic_get(queue),
            lambda channel: channel.queue_purge(queue),
            lambda channel: channel.queue_delete(queue),
        )
        # On another connection, because pika can raise the channel's error again later.
        with suppress(ChannelClosedByBroker), pika.BlockingConnection(self._parameters) as connection:
            connection.channel().queue_declare(own_queue, exclusive=True)
            self.rng.choice(attempts)(connection.channel())
            raise AssertionError(f"the broker allowed access to {queue}")

    def _forge_blob_reference(self) -> None:
        rng, blob = self.rng, self._blob
        call_id = blob.key.rpartition("/")[2].partition(".")[0]
        key = rng.choice((blob.key, blob.key, blob.key.replace(VICTIM, HOSTILE_SERVICE), f"evil/../{blob.key}"))
        request = replace(
            self._build_request(STOLEN_PATH),
            id=call_id,
            caller=rng.choice((VICTIM, HOSTILE_SERVICE)),
            verified_caller=rng.choice((VICTIM, "")),
            mirrored=rng.random() < 0.2,
            delivery=DurableOptions(accepted_ms=int(time.time() * 1000), blob=replace(blob, key=key)),
        )
        work_key, results_key = topology.work_routing_key(TOPIC), topology.results_routing_key(HOSTILE_SERVICE)
        self._publish(topology.CALLS_EXCHANGE, work_key, encode(request), results_key)

    # --- its own streams ---

    def _hoard_download(self) -> None:
        """Open a download that is never acknowledged."""
        if len(self._downloads) >= MAX_HOARDED_DOWNLOADS:
            self._reset(self._downloads.popleft())
        self._open(self._build_request("/download/100000"), self._downloads)

    def _abuse_upload(self) -> None:
        if len(self._uploads) >= MAX_OPEN_UPLOADS:
            self._reset(self._uploads.popleft())
        self._open(self._build_request("/upload").with_delivery(streamed_body=StreamedBody(length=None)), self._uploads)

    def _on_upload_opened(self, opening: CallFrame) -> None:
        rng = self.rng
        build = partial(_build_own_frame, opening=opening)
        beyond_credit = [build(frames.Data, number=number, body=bytes(2**17)) for number in range(8)]
        tiny = [build(frames.Data, number=number, body=b"xx") for number in range(500)]
        forged_trailers = [replace(build(frames.End), trailers=FORGED_HEADERS)]
        arbitrary = [
            build(frame_type, number=number, size=rng.choice((0, HUGE_CREDIT)))
            for number, frame_type in enumerate(rng.sample(CALL_FRAME_TYPES, 4))
        ]
        self._send_frames(opening, *rng.choice((beyond_credit, tiny, forged_trailers, arbitrary)))

    def _smuggle_request(self) -> None:
        record = encode(self._build_request("/").with_delivery(streamed_body=StreamedBody(length=0)))
        self._call(record[:5] + len(SMUGGLED_REQUEST).to_bytes(4) + record[9:] + SMUGGLED_REQUEST, self._own_keys[0])

    def _open(self, request: Request, streams: deque[CallFrame]) -> None:
        if len(self._opening_calls) < MAX_OPEN_UPLOADS:
            self._opening_calls[request.id] = streams
            self._call(encode(request), self._get_own_key(request.id))

    def _on_message(self, channel: Any, method: Any, properties: Any, body: bytes) -> None:
        if properties.user_id != SERVICE:
            return
        for record in decode(body):
            if isinstance(record, Response | ErrorReply):
                self._opening_calls.pop(record.id, None)
            if not isinstance(record, CallFrame):
                continue
            self.received[type(record).__name__] += 1
            if isinstance(record, frames.Data) and record.id in self._victim_ids and len(record.body) >= 128:
                # Its own calls use these IDs too, so only the content shows whose data this is.
                assert any(pattern in record.body[:128] for pattern in OWN_PATTERNS), "received the victim's data"
            if isinstance(record, frames.Claim):
                self._send_frames(record, _build_own_frame(frames.Grant, record, copy=record.address.number))
            elif (
                not isinstance(record, frames.Running)
                and (streams := self._opening_calls.pop(record.id, None)) is not None
            ):
                self._latest_address = record.address
                streams.append(record)
                if streams is self._uploads:
                    self._on_upload_opened(record)

    def _choose_credit(self, opening: CallFrame) -> int:
        """Leave half of the downloads unread in the sidecar, and the others unacknowledged."""
        return opening.address.number % 2 * HUGE_CREDIT

    def _reset(self, opening: CallFrame) -> None:
        self._send_frames(opening, _build_own_frame(frames.Reset, opening), _build_own_frame(frames.Ack, opening))

    # --- publishing ---

    def _declare(self, name: str, keys: Sequence[str], arguments: dict[str, Any]) -> str:
        queue = f"meshq.{HOSTILE_SERVICE}.{name}"
        self._channel.queue_declare(queue, exclusive=True, arguments=arguments)
        for key in keys:
            self._channel.queue_bind(queue, topology.REPLIES_EXCHANGE, key)
        return queue

    def _get_own_key(self, call_id: str) -> str:
        return self._own_keys[int(call_id, 16) % len(self._own_keys)]

    def _build_request(self, path: str) -> Request:
        call_id, now_ms = f"{self.rng.getrandbits(128):032x}", int(time.time() * 1000)
        number = next(self._numbers)
        return Request(
            id=call_id,
            method="POST",
            target=path.encode(),
            headers=HEADERS,
            caller=HOSTILE_SERVICE,
            delivery=RequestReplyOptions(needs_grant=True, accepts_stream=True, sent_ms=now_ms, number=number),
        )

    def _call(self, body: bytes, reply_to: str) -> None:
        self._publish(topology.CALLS_EXCHANGE, topology.call_routing_key(TOPIC), body, reply_to)

    def _send_frames(self, opening: CallFrame, *own_frames: CallFrame) -> None:
        body = b"".join(map(encode, own_frames))
        key = topology.inbox_routing_key(SERVICE, opening.address.inbox)
        self._publish(topology.CALLS_EXCHANGE, key, body, self._get_own_key(opening.id))

    def _publish(self, exchange: str, key: str, body: bytes, reply_to: str, user: str | None = HOSTILE_SERVICE) -> None:
        properties = pika.BasicProperties(content_type=CONTENT_TYPE, reply_to=reply_to, user_id=user)
        self._channel.basic_publish(exchange, key, body, properties)


def _build_own_frame(frame_type: type[CallFrame], opening: CallFrame, **values: Any) -> CallFrame:
    """Return a frame from the caller of the call that `opening` is about."""
    return build_frame(frame_type, opening.id, opening.address, from_caller=True, **values)
