"""One client's connection in HTTP/2 (RFC 9113), from its first frame on. The handler gets the same requests as from
connection.py.

frames.py splits the input into frames, and field_blocks.py decodes headers. This module holds the server's policy:

- A body of up to 64 KiB fits the initial window. For a larger body, the stream's window opens once there is room for
  all of it. The connection's own window is always open, so no body holds up another.
- Requests start after all frames of a turn are read, so a request that the client has reset by then costs nothing.
- Answers are interleaved frame by frame, as far as the client's windows and the connection allow. The small answers of
  one turn of the event loop share one write.
- A client that reads its answers slowly may send more requests meanwhile. A client that reads nothing may not.
- A malformed request fails only its own stream. Frames that break the protocol end the connection."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from struct import Struct
from typing import cast

from meshq.adapters.http import frames
from meshq.adapters.http.connection import (
    CROWDED,
    LINGER_CLOSING,
    PIECE,
    ConnectionOwner,
    Guest,
    HttpConnection,
    least_rate,
)
from meshq.adapters.http.field_blocks import NO_TABLE, TABLE, FieldDecoder, encode, render_http2
from meshq.adapters.http.frames import (
    EARNED,
    ENHANCE_YOUR_CALM,
    FRAME,
    RENEWED,
    ClientFault,
    Http2Frame,
    Http2FrameReader,
)
from meshq.adapters.http.reading import check_trailers
from meshq.adapters.http.request import CHUNKED, MalformedRequest, parse_fields, too_large, with_one_cookie
from meshq.adapters.http.response import internal_error, refusal
from meshq.adapters.http.sockets import end_writing
from meshq.core.errors import Refused
from meshq.core.http import BaseExchange, Headers, HttpRequest, HttpResponse, only_method
from meshq.core.sizes import SMALL, Held
from meshq.ports import Successor
from meshq.tasks import guarded, nothing, soon

log = logging.getLogger(__name__)

STREAMS = 100
"""Most unanswered requests of one connection. RFC 9113 section 6.5.2 recommends no fewer."""
WINDOW = 64 * 1024 - 1
"""Bytes of a body that may arrive before there is room for it: HTTP/2's initial window size."""
LARGEST_WINDOW = 2**31 - 1
ALL_WINDOWS = 1024 * 1024
"""The connection's receive window: bytes of all its bodies that may be in transit. The server renews this window
whenever a quarter is used, so no client can exceed it."""
UNTAKEN = 4 * PIECE
"""Reading pauses while this many written bytes wait for the client."""
TURN = 100
"""Most frames read, and most DATA frames written, in one turn of the event loop."""
LIVED = 1.0
"""Seconds after which resetting a stream no longer counts as abuse: clients do time out."""
ENDED = 256
"""How many streams are remembered that the server has reset while the client was still sending."""

_SETTING = Struct(">HI")
_HEADER_TABLE_SIZE = 1
_ENABLE_PUSH, _MAX_CONCURRENT_STREAMS, _INITIAL_WINDOW_SIZE, _MAX_FRAME_SIZE, _MAX_HEADER_LIST_SIZE = range(2, 7)
_CONTINUE = encode(100, [], None) or b""
_AT_ONCE = min(SMALL, FRAME)
"""Most bytes of an answer that is written as one frame, without being counted as unread."""
_NOTHING = only_method(b"")
_NO_REST = memoryview(b"")


@dataclass(slots=True, eq=False, repr=False)
class _Stream(BaseExchange):
    """meshq.ports.Exchange for one request."""

    _connection: "Http2Connection | None"
    ident: int
    window: int  # send window, in bytes
    ended: bool  # the client has sent everything
    begun: float
    # At the last sweep: the time, the connection's received bytes, and the stream's progress.
    since: float
    before: int
    moved: int = 0
    yet: int = WINDOW  # receive window, in bytes
    request: HttpRequest = _NOTHING
    refusal: HttpResponse | None = None
    reading: bool = True  # the request is incomplete and not refused
    length: int | None = None  # as RequestHead.length
    size: int = 0  # the most bytes that the body may have
    body: bytearray = field(default_factory=bytearray)
    held: Held | None = None  # the room for a large body
    awaits_room: bool = False
    rest: memoryview = _NO_REST  # the unsent part of the answer
    unread: Held | None = None
    _hangup: Callable[[], object] | None = None

    def respond(self, response: HttpResponse) -> None:
        connection, self._connection, self._hangup = self._connection, None, None
        if connection is not None:
            connection.answer(self, response)


class Http2Connection(HttpConnection):
    """The meshq.ports.Successor of a connection.Connection that has read the HTTP/2 preface."""

    def __init__(self, server: ConnectionOwner, guest: Guest) -> None:
        self.unread = server.unread
        self.client = guest.name
        self._server = server
        self._limits = server.limits
        self._handler = guest.handler
        self._lost: Callable[[Successor], None] = nothing
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._port = 0
        self._going = False  # the client was told to send further requests elsewhere
        self._over = False  # nothing is read or answered any more; the client should close
        self._since = 0.0  # when `_over` was set; until then, when the last request ended
        self._write_paused = False
        self._read_paused = False
        self._busy = False  # `_advance` or `_write` is running, and will write the output
        self._behind = False  # complete frames may be left for the next turn
        self._resting = False  # other connections may write first
        self._streams: dict[int, _Stream] = {}
        self._due: list[_Stream] = []  # to be handled or refused once the frames of this turn are read
        self._unsent: deque[_Stream] = deque()  # streams with a `rest`
        self._taken = 0  # body bytes received since the connection's last WINDOW_UPDATE
        self._frames = Http2FrameReader(server.limits.max_header, self._streams)
        # Over the limit the answer is 431. Far over it, the connection ends.
        self._decoder = FieldDecoder(2 * server.limits.max_header)
        self._last = 0  # the newest stream
        self._told = LARGEST_WINDOW  # the last stream id announced in a GOAWAY
        self._ended: dict[int, None] = {}  # reset streams on which the client may still send
        self._window = WINDOW  # the connection's send window, in bytes
        self._first_window = WINDOW  # the send window of each new stream
        self._before_header = b""  # NO_TABLE, if the client has to be told
        self._out: list[bytes] = []
        self._out_size = 0  # bytes of the payloads in `_out`
        self._write_due = False  # the next turn of the event loop writes `_out`
        self._received = 0  # all bytes received from the client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._port = transport.get_extra_info("sockname")[1]
        self._since = self._server.now()
        most = ((_MAX_CONCURRENT_STREAMS, STREAMS), (_MAX_HEADER_LIST_SIZE, self._limits.max_header))
        self._say(frames.SETTINGS, b"".join([_SETTING.pack(*each) for each in most]))
        self._say(frames.WINDOW_UPDATE, frames.number(ALL_WINDOWS - WINDOW))
        self._write()
        if self._server.closing:
            self.drain()

    def data_received(self, data: bytes) -> None:
        if self._over:
            return
        self._received += len(data)
        now = self._server.now()
        self._frames.feed(data, now)
        if not self._behind:
            self._advance(now)

    def pause_writing(self) -> None:
        self._write_paused = True

    def resume_writing(self) -> None:
        self._write_paused = False
        if self._behind:
            self._write()
        else:
            self._advance(self._server.now())  # frames may have piled up while the client was not reading

    def connection_lost(self, exc: Exception | None) -> None:
        self._over = True
        self._forsake()
        self._lost(self)

    def ended(self, callback: Callable[[Successor], None]) -> None:
        self._lost = callback

    # --- requests ---------------------------------------------------------------------------------------------------------

    def _advance(self, now: float) -> None:
        """Read some frames, start the complete requests, and write once."""
        self._busy = True
        try:
            self._behind = self._read_frames(now)
        except ClientFault as fault:
            self._end(fault, fault.code)
        else:
            self._start_due()
        self._busy = False
        if self._out or self._unsent or self._going:
            self._write()
        if self._behind:  # other connections have their turn first
            soon(asyncio.get_running_loop(), self._go_on)
        self._regulate_reading()

    def _go_on(self) -> None:
        self._behind = False
        if not (self._over or self._takes_nothing):
            self._advance(self._server.now())

    def _read_frames(self, now: float) -> bool:
        """Returns whether more frames may be waiting. Raises ClientFault."""
        for _ in range(TURN):
            frame = self._frames.next(now)
            if frame is None:
                return False
            if frame.kind == frames.DATA:
                self._take_data(frame, now)
            elif frame.kind == frames.HEADERS:
                self._take_header(frame, now)
            elif frame.kind == frames.RST_STREAM:
                self._check_begun(frame.stream)
                self._take_back(frame.stream, now)
            elif frame.kind == frames.WINDOW_UPDATE:
                self._take_window(frame, now)
            elif frame.kind == frames.SETTINGS:
                self._take_settings(frame)
            elif frame.kind == frames.PING and not frame.flags & frames.ACK:
                self._say(frames.PING, frame.payload, flags=frames.ACK)
            # A client's GOAWAY only declines pushes. Priorities have no effect.
        return True

    def _check_begun(self, ident: int) -> None:
        if ident > self._last or not ident % 2:
            raise ClientFault(frames.PROTOCOL_ERROR, "a frame is for a request that has not begun")

    def _take_header(self, frame: Http2Frame, now: float) -> None:
        # Decode even if the request will be refused: later headers may refer to this one.
        fields = self._decoder.decode(frame.payload)
        ident, ended = frame.stream, bool(frame.flags & frames.END_STREAM)
        if ident > self._last and ident % 2:
            self._last = ident
            if self._going or len(self._streams) >= STREAMS:
                self._frames.disturbed()
                self._reset(ident, frames.REFUSED_STREAM, ended=ended)  # the client may retry elsewhere or later
            else:
                self._open(ident, fields, now, more=not ended)
            return
        stream = self._streams.get(ident)
        if stream is not None and not stream.ended and ended:
            self._take_trailers(stream, fields)
            self._end_request(stream)
        elif ident in self._ended:
            self._hear_end(frame)
        else:
            over = ident == self._last and (stream is None or stream.ended)
            code = frames.STREAM_CLOSED if over else frames.PROTOCOL_ERROR
            raise ClientFault(code, "a HEADERS frame neither opens a stream nor ends one")

    def _open(self, ident: int, fields: Headers, now: float, *, more: bool) -> None:
        stream = self._streams[ident] = _Stream(self, ident, self._first_window, not more, now, now, self._received)
        try:
            head = parse_fields(fields, more, self._limits)
        except MalformedRequest as fault:
            method = next((value for name, value in fields if name == b":method"), b"")
            stream.request = only_method(method)
            self._refuse(stream, refusal(fault.status, fault.detail))
            return
        method, target, headers, length, _, _, expects_continue = head
        stream.request = HttpRequest(method, target, headers, None)
        stream.length = length
        stream.size = self._limits.max_body + 1 if length == CHUNKED else length or 0
        if not more:
            self._end_request(stream)
        elif expects_continue:
            self._say_header(ident, _CONTINUE, end=False)
        elif method == b"CONNECT":  # its client sends nothing before the answer
            stream.reading = False
            self._due.append(stream)

    def _take_data(self, frame: Http2Frame, now: float) -> None:
        size = len(frame.payload)
        data = frames.unpadded(frame)
        self._taken += size
        stream = self._streams.get(frame.stream)
        if stream is not None and not stream.ended and size > stream.yet:
            raise ClientFault(frames.FLOW_CONTROL_ERROR, "a DATA frame exceeds the flow-control window")
        if self._taken >= ALL_WINDOWS // 4:
            self._say(frames.WINDOW_UPDATE, frames.number(self._taken))
            self._taken = 0
        if stream is None or stream.ended:
            self._check_begun(frame.stream)
            if frame.stream in self._ended:
                self._hear_end(frame)
            else:
                self._take_back(frame.stream, now)
                self._reset(frame.stream, frames.STREAM_CLOSED, ended=True)
            return
        stream.yet -= size
        ended = bool(frame.flags & frames.END_STREAM)
        if stream.reading:
            stream.body += data
            if len(stream.body) > self._limits.max_body:
                fault = too_large(self._limits.max_body)
                self._refuse(stream, refusal(fault.status, fault.detail))
            elif not ended:
                if not data:
                    self._frames.disturbed()
                if size > len(data):
                    self._ask_for(stream, size - len(data))
                if stream.size > WINDOW and len(stream.body) > WINDOW // 2:
                    self._make_room(stream)
        if ended:
            self._end_request(stream)

    def _ask_for(self, stream: _Stream, more: int) -> None:
        stream.yet += more
        self._say(frames.WINDOW_UPDATE, frames.number(more), stream.ident)

    def _make_room(self, stream: _Stream) -> None:
        """Open the stream's window for the whole body, now or when there is room."""
        if stream.held is not None or stream.awaits_room:
            return
        bodies = self._server.bodies
        if bodies.has_room(stream.size, self.client):
            stream.held = Held(bodies, stream.size, self.client)
            self._ask_for(stream, stream.size - WINDOW)
        else:
            stream.awaits_room = True
            on_room = partial(soon, asyncio.get_running_loop(), partial(self._on_room, stream.ident))
            bodies.wait(stream.size, on_room, self.client)

    def _on_room(self, ident: int) -> None:
        stream = self._streams.get(ident)
        if stream is not None and stream.reading:
            stream.awaits_room = False
            self._make_room(stream)
            self._write()

    def _take_trailers(self, stream: _Stream, fields: Headers) -> None:
        if stream.reading and fields:
            try:
                check_trailers(b"".join([b"%b:%b\r\n" % each for each in fields]))
            except MalformedRequest as fault:
                self._refuse(stream, refusal(fault.status, fault.detail))

    def _end_request(self, stream: _Stream) -> None:
        stream.ended = True
        if not stream.reading:
            return
        if stream.length not in (None, CHUNKED, len(stream.body)):
            self._refuse(stream, refusal(400, "the size of the body does not match Content-Length"))
            return
        method, target, headers, _ = stream.request
        body = None if stream.length is None else bytes(stream.body)
        stream.request = HttpRequest(method, target, with_one_cookie(headers), body)
        if stream.held is not None:  # a body of unknown size had reserved the maximum
            stream.held = Held(self._server.bodies, len(stream.body), self.client)
        stream.body = bytearray()
        stream.reading = False
        self._due.append(stream)

    def _take_back(self, ident: int, now: float) -> None:
        """The client has reset the stream, or has made the server do so."""
        self._ended.pop(ident, None)
        stream = self._streams.get(ident)
        if stream is not None:
            if now - stream.begun < LIVED:
                self._frames.disturbed()
            self._drop(stream)

    def _take_window(self, frame: Http2Frame, now: float) -> None:
        more = int.from_bytes(frame.payload, "big") & LARGEST_WINDOW
        code = frames.FLOW_CONTROL_ERROR if more else frames.PROTOCOL_ERROR
        if not frame.stream:
            self._window += more
            if not more or self._window > LARGEST_WINDOW:
                raise ClientFault(code, "a WINDOW_UPDATE is zero or overflows the window")
            return
        self._check_begun(frame.stream)
        stream = self._streams.get(frame.stream)
        if stream is not None:
            stream.window += more
            if not more or stream.window > LARGEST_WINDOW:
                self._take_back(stream.ident, now)
                self._reset(stream.ident, code, ended=stream.ended)

    def _take_settings(self, frame: Http2Frame) -> None:
        """Answers use the smallest frame size and no dynamic table, so those settings need no action. But a client that
        shrinks its table must still get a table size update."""
        if len(frame.payload) % _SETTING.size or (frame.flags & frames.ACK and frame.payload):
            raise ClientFault(frames.FRAME_SIZE_ERROR, "SETTINGS has a wrong size")
        if frame.flags & frames.ACK:
            return
        for setting, value in _SETTING.iter_unpack(frame.payload):
            if setting == _INITIAL_WINDOW_SIZE:
                self._resize_windows(value)
            elif setting == _HEADER_TABLE_SIZE and value < TABLE:
                self._before_header = NO_TABLE
            elif (setting == _ENABLE_PUSH and value > 1) or (setting == _MAX_FRAME_SIZE and not FRAME <= value < 2**24):
                raise ClientFault(frames.PROTOCOL_ERROR, "a setting has an invalid value")
        self._say(frames.SETTINGS, flags=frames.ACK)

    def _resize_windows(self, size: int) -> None:
        more, self._first_window = size - self._first_window, size
        for stream in self._streams.values():
            stream.window += more
        if max(size, *(stream.window for stream in self._streams.values()), 0) > LARGEST_WINDOW:
            raise ClientFault(frames.FLOW_CONTROL_ERROR, "a window opens too far")

    def _reset(self, ident: int, code: int, *, ended: bool = False) -> None:
        """`ended`: the client sends nothing more on this stream."""
        self._say(frames.RST_STREAM, frames.number(code), ident)
        if not ended:
            self._ended[ident] = None
            if len(self._ended) > ENDED:
                del self._ended[next(iter(self._ended))]

    def _hear_end(self, frame: Http2Frame) -> None:
        """Discard a frame of a stream that the server has reset."""
        if frame.flags & frames.END_STREAM:
            del self._ended[frame.stream]

    def _refuse(self, stream: _Stream, response: HttpResponse) -> None:
        """Refuse an incomplete request, once the frames of this turn are read."""
        stream.reading = False
        stream.refusal = response
        stream.body = bytearray()
        stream.held = None
        self._due.append(stream)

    def _start_due(self) -> None:
        due, self._due = self._due, []
        for stream in due:
            if self._streams.get(stream.ident) is not stream:
                continue  # reset by the client
            try:
                if stream.refusal is None:
                    self._handler(stream)
                else:
                    stream.respond(stream.refusal)
            except Refused as refused:
                stream.respond(refused.problem.as_response())
            except Exception:
                log.exception("the handler of port %d raised", self._port)
                stream.respond(internal_error())

    @property
    def _takes_nothing(self) -> bool:
        """A client that is merely slow stays below UNTAKEN, because its answers wait in `_unsent`."""
        return self._write_paused and self._transport.get_write_buffer_size() >= UNTAKEN

    def _regulate_reading(self) -> None:
        paused = not self._over and (self._behind or self._takes_nothing)
        if paused is self._read_paused or self._transport.is_closing():
            return
        self._read_paused = paused
        if paused:
            self._transport.pause_reading()
        else:
            self._frames.since = self._server.now()
            self._transport.resume_reading()

    # --- answers ----------------------------------------------------------------------------------------------------------

    def answer(self, stream: _Stream, response: HttpResponse) -> None:
        at_once = 0
        if not self._unsent and not self._write_paused and self._out_size < FRAME:
            at_once = min(_AT_ONCE, stream.window, self._window)
        fits = len(response.body) <= at_once
        if not fits:
            response, stream.unread = self.unread.take(stream.request, response, self)
        block, body = render_http2(response, stream.request.method)
        stream.request, stream.held = _NOTHING, None  # because the answer may wait for its client
        self._say_header(stream.ident, block, end=not body)
        if not body:
            self._finish(stream)
        elif fits and len(body) <= at_once:  # an error may have replaced the body
            self._say_data(stream, body, last=True)
        else:
            stream.rest = memoryview(body)
            self._unsent.append(stream)
        # A small answer waits for the end of the turn, but only if another answer may share its write.
        if self._unsent or self._out_size >= FRAME or not self._streams:
            self._write()
        elif not (self._write_due or self._busy):
            self._write_due = True
            self._server.soon(self._write_when_due)

    def _write_when_due(self) -> None:
        self._write_due = False
        self._write()

    def _write(self) -> None:
        """Write the frames that are ready, and as much of the answers as the windows and the transport allow."""
        if self._busy:
            return
        self._busy = True
        stuck = sent = 0
        while stuck < len(self._unsent) and not (self._write_paused or self._resting):
            stream = self._unsent.popleft()
            size = min(FRAME, stream.window, self._window)
            if size <= 0:
                self._unsent.append(stream)
                stuck += 1
                continue
            stuck = 0
            piece, stream.rest = stream.rest[:size], stream.rest[size:]
            self._say_data(stream, piece, last=not stream.rest)
            if stream.rest:
                self._unsent.append(stream)
            sent += 1
            if sent % (PIECE // FRAME) == 0:
                self._pass_on()
            if sent == TURN:
                self._resting = True
                soon(asyncio.get_running_loop(), self._rested)
        self._pass_on()
        self._busy = False
        if self._going and not self._streams and not self._over:
            self._end("it was the last answer")

    def _rested(self) -> None:
        self._resting = False
        self._write()

    def _say(self, kind: int, payload: bytes | memoryview = b"", ident: int = 0, flags: int = 0) -> None:
        """Queue a frame. The caller must write it afterwards."""
        self._out.append(frames.write(kind, payload, ident, flags))
        self._out_size += len(payload)

    def _say_data(self, stream: _Stream, piece: bytes | memoryview, *, last: bool) -> None:
        size = len(piece)
        stream.window -= size
        self._window -= size
        self._say(frames.DATA, piece, stream.ident, frames.END_STREAM if last else 0)
        self._frames.sent_data(size)
        if last:
            self._finish(stream)

    def _say_header(self, ident: int, block: bytes, *, end: bool) -> None:
        block, self._before_header = self._before_header + block, b""
        kind, flags = frames.HEADERS, frames.END_STREAM if end else 0
        while len(block) > FRAME:
            self._say(kind, block[:FRAME], ident, flags)
            kind, flags, block = frames.CONTINUATION, 0, block[FRAME:]
        self._say(kind, block, ident, flags | frames.END_HEADERS)

    def _pass_on(self) -> None:
        if self._out:
            if not self._transport.is_closing():
                self._transport.write(b"".join(self._out))
            self._out.clear()
            self._out_size = 0

    def _finish(self, stream: _Stream) -> None:
        """Close a stream whose whole answer is queued."""
        if not stream.ended:  # the rest of the request is not wanted
            self._reset(stream.ident, frames.NO_ERROR)
        self._frames.renew(EARNED)
        self._forget(stream)

    def _drop(self, stream: _Stream) -> None:
        """Abandon a stream: the client gets no answer, or only part of it."""
        if stream.rest:
            self._unsent.remove(stream)
        self._forget(stream)
        guarded(stream.hung_up)

    def _forget(self, stream: _Stream) -> None:
        del self._streams[stream.ident]
        stream.unread = None
        if not self._unsent:
            self.unread.recipients.pop(self, None)
        self._since = self._server.now()

    @property
    def unread_bytes(self) -> int:
        return self._transport.get_write_buffer_size() + sum(len(stream.rest) for stream in self._unsent)

    def cut_off(self) -> None:
        """Reset the streams with unsent answers. The client's other requests continue."""
        for stream in list(self._unsent):
            self._cut(stream)

    def _cut(self, stream: _Stream) -> None:
        self._reset(stream.ident, ENHANCE_YOUR_CALM, ended=stream.ended)
        self._drop(stream)
        self._write()

    # --- the end ----------------------------------------------------------------------------------------------------------

    def drain(self) -> None:
        """Send GOAWAY and answer the requests already received. The client knows that later ones were not processed,
        and can retry them elsewhere."""
        if self._going or self._over:
            return
        self._going = True
        self._say_goodbye(frames.NO_ERROR)
        self._write()

    def _say_goodbye(self, code: int) -> None:
        self._told = min(self._told, self._last)  # later streams were refused, and may have been retried
        self._say(frames.GOAWAY, frames.number(self._told) + frames.number(code))

    def _end(self, why: object, code: int | None = None) -> None:
        """End the connection, and wait for the client to close it. Closing while the client still sends would cause a
        TCP reset, and the client could lose data that it has not read yet."""
        log.debug("port %d: an HTTP/2 connection ends: %s", self._port, why)
        if code is not None:
            self._say_goodbye(code)
        self._over = True
        self._since = self._server.now()
        self._pass_on()
        self._forsake()
        self._regulate_reading()
        end_writing(self._transport)

    def _forsake(self) -> None:
        """Hang up on the remaining streams: their answers will not be read."""
        streams = list(self._streams.values())
        self._streams.clear()
        self._due.clear()
        self._unsent.clear()
        self._frames.drop()
        self.unread.recipients.pop(self, None)
        for stream in streams:
            stream.unread = None
            guarded(stream.hung_up)

    def abort(self) -> None:
        self._pass_on()  # the answers of this turn
        self._transport.abort()

    def sweep(self, now: float) -> None:
        """Enforce the time limits."""
        limits = self._limits
        self._frames.renew(RENEWED)
        if self._over:
            if now - self._since >= limits.idle_timeout:
                self._transport.abort()  # the client does not read the rest
            elif now - self._since >= LINGER_CLOSING:
                self._transport.close()
        elif not self._read_paused and self._frames.awaits_head(now) >= limits.header_timeout:
            self._end(f"a header was not whole after {limits.header_timeout:g} s", ENHANCE_YOUR_CALM)
        elif not self._streams and now - self._since >= limits.idle_timeout:
            self.drain()
        else:
            for stream in list(self._streams.values()):
                if stream.reading:
                    self._check_body_rate(stream, now)
                elif stream.rest:
                    self._check_reader(stream, now)
            self._start_due()

    def _check_body_rate(self, stream: _Stream, now: float) -> None:
        came, waited = len(stream.body) + self._frames.begun(stream.ident), now - stream.since
        if not self._behind and not stream.awaits_room:
            if waited < self._limits.body_grace:
                return
            least = least_rate(self._server, 0 if stream.held is None else stream.size)
            slow = came - stream.moved < waited * least
            if slow and least <= self._limits.body_rate:
                # The bodies of one connection are interleaved. Together they may be fast enough.
                bodies = sum(each.reading for each in self._streams.values())
                slow = self._received - stream.before < waited * least * bodies
            if slow:
                self._refuse(stream, refusal(408, f"the body came slower than {least:.0f} bytes a second"))
                return
        stream.moved, stream.before, stream.since = came, self._received, now

    def _check_reader(self, stream: _Stream, now: float) -> None:
        sent = -len(stream.rest)
        if sent != stream.moved:
            stream.moved, stream.since = sent, now
        elif now - stream.since >= self._limits.idle_timeout:
            if min(stream.window, self._window) > 0:  # the client reads nothing at all
                self._transport.abort()
            else:
                self._cut(stream)

    @property
    def makes_way(self) -> bool:
        return not self._streams

    def unfinished(self, now: float) -> int:
        slow = now - 2 * self._limits.sweep_interval
        bodies = (len(each.body) for each in self._streams.values() if each.held is None and each.begun <= slow)
        return sum(bodies) + (self._frames.unread if self._frames.since <= slow else 0)

    def refuse_rest(self) -> None:
        for stream in self._streams.values():
            if stream.reading and stream.held is None:
                self._refuse(stream, CROWDED.as_response())
        if self._due:
            self._start_due()
        else:  # the slow part is a header
            self._end(CROWDED.detail, ENHANCE_YOUR_CALM)
