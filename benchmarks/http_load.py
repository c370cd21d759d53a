"""A minimal HTTP load generator that sends POST requests over one keep-alive connection per call in flight.

It runs a closed loop for `--seconds`. With `--count`, it sends that many messages to fill a queue and prints nothing.
"""

import argparse
import asyncio
import json
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import cast

import httptools
import uvloop
from hpack import Encoder

from benchmarks.arrivals import run_arrivals
from benchmarks.measure import BODY, build_body, repeat_calls, run_closed_loop
from meshq.http.connection import HTTP2_PREFACE

DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
END_STREAM, END_HEADERS = 1, 4
HPACK_STATUS_200 = b"\x88"
"""The HPACK encoding of `:status: 200`, found at the start of a header block."""
KEY_COUNT = 100


class Http1Caller(asyncio.Protocol):
    """One connection with one call at a time."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._parser = httptools.HttpResponseParser(self)
        self._chunks: list[bytes] = []
        self._response: asyncio.Future[tuple[int, bytes]]

    def call(self, request: bytes) -> asyncio.Future[tuple[int, bytes]]:
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return self._response

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_body(self, body: bytes) -> None:
        self._chunks.append(body)

    def on_message_complete(self) -> None:
        body, self._chunks = b"".join(self._chunks), []
        self._response.set_result((self._parser.get_status_code(), body))

    def connection_lost(self, error: Exception | None) -> None:
        if not self._response.done():
            self._response.set_exception(error or ConnectionError("closed"))


class Http2Caller(Http1Caller):
    """An HTTP/2 caller. After the first request, headers are sent as HPACK table indexes, as a browser does."""

    def __init__(self, path: str, port: int, size: int) -> None:
        encoder = Encoder()
        headers = [(":method", "POST"), (":scheme", "http"), (":authority", f"localhost:{port}"), (":path", path)]
        headers += [("content-type", "application/json"), ("content-length", str(size))]
        self._first_header_block, self._indexed_header_block = encoder.encode(headers), encoder.encode(headers)
        self._stream = 1
        self._data = b""
        self._status = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._transport.write(
            HTTP2_PREFACE + _encode_frame(SETTINGS) + _encode_frame(WINDOW_UPDATE, (2**30).to_bytes(4, "big"))
        )

    def call(self, request: bytes) -> asyncio.Future[tuple[int, bytes]]:
        """Send a request. Unlike in the base class, `request` is only the body."""
        header = self._first_header_block if self._stream == 1 else self._indexed_header_block
        frames = _encode_frame(HEADERS, header, self._stream, END_HEADERS) + _encode_frame(
            DATA, request, self._stream, END_STREAM
        )
        self._stream += 2
        return super().call(frames)

    def data_received(self, data: bytes) -> None:
        self._data += data
        while len(self._data) >= 9 and len(self._data) >= (end := 9 + int.from_bytes(self._data[:3], "big")):
            kind, flags, payload = self._data[3], self._data[4], self._data[9:end]
            self._data = self._data[end:]
            if kind == HEADERS:
                self._status = 200 if HPACK_STATUS_200 in payload[:3] else 0
            elif kind == DATA:
                self._chunks.append(payload)
                if flags & END_STREAM:
                    body, self._chunks = b"".join(self._chunks), []
                    self._response.set_result((self._status, body))
            elif kind == SETTINGS and not flags:
                self._transport.write(_encode_frame(SETTINGS, flags=1))


def _encode_frame(kind: int, payload: bytes = b"", stream: int = 0, flags: int = 0) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


def _is_accepted(status: int, body: bytes) -> bool:
    """Return whether every message was accepted and routed to a queue."""
    return status == 202 and b'"rejected"' not in body and b'"subscribers": 0' not in body


def build_batch(size: int) -> bytes:
    """Return a batch of `size` CloudEvents, each with `BODY` as its data."""
    data = json.loads(BODY)
    common = {"specversion": "1.0", "source": "/bench", "type": "bench.happened", "datacontenttype": "application/json"}
    return json.dumps([{**common, "id": str(number), "data": data} for number in range(size)]).encode()


def encode_request(port: int, path: str, headers: list[str], content_type: str, body: bytes) -> bytes:
    length = f"Content-Length: {len(body)}"
    lines = [f"POST {path} HTTP/1.1", f"Host: localhost:{port}", f"Content-Type: {content_type}", length, *headers]
    return "\r\n".join([*lines, "", ""]).encode() + body


def fill_placeholders(request: bytes) -> bytes:
    """Replace `{unique}` with a new value, and `{key}` with one of `KEY_COUNT` values."""
    number = random.getrandbits(128)
    return request.replace(b"{unique}", b"%032x" % number, 1).replace(b"{key}", b"%d" % (number % KEY_COUNT), 1)


async def _connect(port: int, body: bytes, arguments: argparse.Namespace) -> Callable[[], Awaitable[None]]:
    """Open a connection, and return a function that sends one request on it and checks the response."""
    protocol_factory = partial(Http2Caller, arguments.path, port, len(body)) if arguments.http2 else Http1Caller
    _, caller = await asyncio.get_running_loop().create_connection(protocol_factory, arguments.host, port)
    if arguments.http2:
        request = body
    elif arguments.batch:
        request = encode_request(port, arguments.path, [], "application/cloudevents-batch+json", body)
    else:
        headers = [*arguments.header, *(["Prefer: respond-async"] if arguments.durable else [])]
        request = encode_request(port, arguments.path, headers, "application/json", body)
    is_durable = arguments.batch or arguments.durable

    async def call_once() -> None:
        status, response = await caller.call(fill_placeholders(request) if arguments.header else request)
        if not (_is_accepted(status, response) if is_durable else status == 200 and response == body):
            raise RuntimeError(f"unexpected response: {status} {response[:300]!r}")

    return call_once


async def generate_load(arguments: argparse.Namespace) -> None:
    body = build_batch(arguments.batch) if arguments.batch else build_body(arguments.body_bytes)
    ports = arguments.ports
    if arguments.rate:
        await run_arrivals(
            [partial(_connect, port, body, arguments) for port in ports], arguments.rate, arguments.seconds
        )
        return
    calls = [await _connect(ports[number % len(ports)], body, arguments) for number in range(arguments.concurrency)]
    messages = arguments.batch or 1
    if arguments.count:
        await repeat_calls(calls, -(-arguments.count // messages))
    else:
        await run_closed_loop(calls, arguments.seconds, messages)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("ports", type=int, nargs="+", help="the connections are spread evenly over these ports")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--body-bytes", type=int, default=len(BODY))
    parser.add_argument("--concurrency", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--rate", type=float, help="run an open loop with this many calls per second")
    parser.add_argument(
        "--durable", action="store_true", help="expect 202; single messages are sent with Prefer: respond-async"
    )
    parser.add_argument("--header", action="append", default=[], help="may contain {unique} or {key}")
    parser.add_argument("--http2", action="store_true", help="use HTTP/2 (request-reply calls only)")
    parser.add_argument("--batch", type=int, default=0, help="number of events per request")
    parser.add_argument(
        "--count", type=int, default=0, help="stop after this many messages, rounded up to whole batches"
    )
    uvloop.run(generate_load(parser.parse_args()))


if __name__ == "__main__":
    main()
