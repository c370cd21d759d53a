"""One end of a link (frames.py has its frames): requests both ways over one connection, answered in any order.

Both ends run this: the sidecar on a connection that its HTTP server handed over, the SDK on one that it opened.
Everything happens in callbacks of one asyncio.Protocol; the frames of one turn of the event loop leave in one write.

Everything here has a bound:

- Each end says in its HELLO how many requests the other end may have open. One more is a fault that ends the link.
- Requests beyond that number wait here, at most WAITING_MOST. More are REFUSED.
- While the other end's socket is full, no new request is sent. A request stays open until the other end has read its
  answer, so at most as many answers lie here unread as requests were granted, and PIPELINED_PINGS more. If an end sends
  more all the same, this end stops reading from it until it has read its answers.

An end that keeps to these numbers is always read from. If each end stopped reading whenever it cannot write, two ends
that send each other large frames would deadlock."""

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from meshq.core.errors import Code, Problem, Refused
from meshq.core.http import BaseExchange, Failed, Failure, HttpRequest, HttpResponse
from meshq.core.protocol.message import DecodeError
from meshq.core.traffic.limits import SMALL, Held, Unread
from meshq.interfaces import Successor
from meshq.link import frames
from meshq.link.frames import FrameKind, Hello, Pong
from meshq.tasks import guarded, in_time, nothing, settle

logger = logging.getLogger(__name__)

Done = Callable[[HttpResponse | Failed], None]

GRANTED = 4096
"""How many requests the other end may have open, by default. An app's real limit is its capacity."""
WAITING_MOST = 10_000
HELLO_WITHIN = 10.0
STALLED = 60.0
"""The link ends if the other end reads nothing for this many seconds."""
PIPELINED_PINGS = 64
"""The most unread answers to PINGs and to cancelled requests."""

_GONE = Failed(Failure.REFUSED, "the link is closed")
_BROKE = Failed(Failure.BROKEN, "the link broke before the answer came")
_CANCELLED = Failed(Failure.CANCELLED, "not waited for any more")


class LinkExchange(BaseExchange):
    """meshq.interfaces.Exchange for one request that came over a link."""

    __slots__ = ("number",)

    def __init__(self, link: "Link", number: int, request: HttpRequest) -> None:
        self.request = request
        self.number = number
        self._connection: Link | None = link
        self._hangup = None

    def respond(self, response: HttpResponse) -> None:
        if (end := self._settle()) is not None:
            response, held = end.keep(self.request, response)
            try:
                frame = frames.response(self.number, response)
            except frames.TooLong as error:
                frame = frames.failed(self.number, Failed(Failure.TOO_LARGE, str(error), response.status))
            end.answer(self.number, frame, held)

    def fail(self, failed: Failed) -> None:
        if (end := self._settle()) is not None:
            end.answer(self.number, frames.failed(self.number, failed))

    def _settle(self) -> "Link | None":
        end, self._connection, self._hangup = self._connection, None, None
        return end


@dataclass(slots=True, eq=False)
class _Asked:
    """One of our requests that has no answer yet."""

    number: int
    request: HttpRequest
    done: Done
    timer: asyncio.TimerHandle | None = None


class Link(asyncio.Protocol):
    """`on_request` gets the other end's requests. `on_hello` is called once; `on_goodbye` when the other end wants no
    more requests; `on_end` when the connection is gone. `health` returns our state. `unread` limits the bytes of large
    answers that the other end has not read; None sets no limit."""

    def __init__(
        self,
        on_request: Callable[[LinkExchange], None],
        *,
        serves: bool = False,
        port: bool = False,
        granted: int = GRANTED,
        max_body: int = frames.MAX_FRAME,
        health: Callable[[], Pong] = Pong,
        unread: Unread | None = None,
        on_hello: Callable[["Link"], None] = nothing,
        on_goodbye: Callable[["Link"], None] = nothing,
        on_end: Callable[["Link"], None] = nothing,
    ) -> None:
        self.peer: Hello | None = None
        """The other end's HELLO."""
        self.leaving = False
        self.left = False
        self.closed = asyncio.Event()
        self._on_request = on_request
        self._hello = Hello(granted, serves, port)
        self._max_body = max_body
        self._health = health
        self._room = unread
        self._on_hello = on_hello
        self._on_goodbye = on_goodbye
        self._on_end = on_end
        self._ended: Callable[[Successor], None] = nothing
        self._loop = asyncio.get_running_loop()
        self._transport = cast(asyncio.Transport, None)
        self._reader = frames.FrameReader()
        # Since when this end waits for HELLO, or for the other end to read any of the `_unsent` bytes.
        self._since = self._loop.time()
        self._unsent = 0
        # Our requests.
        self._number = 0
        self._open: dict[int, _Asked] = {}
        self._waiting: dict[int, _Asked] = {}
        """Requests that wait until the other end takes more, in order."""
        self._pings: dict[int, asyncio.Future[Pong | None]] = {}
        self._farewell = 0
        """The number of the PING after our GOODBYE."""
        self._heard = False
        """That PING was answered: no more requests can come."""
        # Their requests.
        self._theirs: dict[int, LinkExchange] = {}
        # Bytes.
        self._out: list[bytes] = []
        self._queued = 0
        """All bytes written so far."""
        self._handed = 0
        """The bytes handed to the transport so far."""
        self._write_paused = False
        self._read_paused = False
        self._unread: deque[tuple[int, Held | None]] = deque()
        """The end offset (as in `_queued`) of each answer that is large or was written while the other end did not
        read."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        sock = transport.get_extra_info("socket")
        if sock is not None and sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._write(frames.hello(self._hello))

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._reader.feed(data):
                take = _TAKE.get(frame[0])
                if take is not None:
                    if self.peer is None and frame[0] != FrameKind.HELLO:
                        raise DecodeError(f"a frame of kind {frame[0]} came before HELLO")
                    take(self, frame)
                if self._transport.is_closing():
                    return
        except DecodeError as error:
            logger.warning("the link is closed: %s", error)
            self.abort()

    def eof_received(self) -> None:
        """The other end has gone. An end that leaves in order closes only after the answers."""

    def pause_writing(self) -> None:
        self._write_paused = True
        self._note_unsent()

    def resume_writing(self) -> None:
        self._write_paused = False
        self._unread.clear()
        if self._read_paused:
            self._read_paused = False
            self._transport.resume_reading()
        self._go_on()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        self.left = True
        self._unread.clear()
        asked, self._open = self._open, {}
        waiting, self._waiting = self._waiting, {}
        theirs, self._theirs = self._theirs, {}
        pings, self._pings = self._pings, {}
        for each in asked.values():
            self._tell(each, _BROKE)
        for each in waiting.values():
            self._tell(each, _GONE)
        for exchange in theirs.values():
            guarded(exchange.hung_up)
        for future in pings.values():
            settle(future, None)
        self._ended(self)
        self._on_end(self)

    @property
    def descriptors(self) -> list[int]:
        sock = self._transport.get_extra_info("socket")
        return [sock.fileno()] if sock is not None and sock.fileno() >= 0 else []

    @property
    def busy(self) -> int:
        """The number of our requests without an answer."""
        return len(self._open) + len(self._waiting)

    def request(self, request: HttpRequest, timeout: float | None, done: Done) -> Callable[[], None]:
        """As ports.HttpClient, but `done` may be called before this returns. REFUSED means that the other end never saw
        the request."""
        if self.left or self._transport.is_closing():
            done(_GONE)
            return nothing
        if len(self._waiting) >= WAITING_MOST:
            done(Failed(Failure.REFUSED, f"{WAITING_MOST} requests wait for the other end of the link"))
            return nothing
        self._number += 1
        asked = _Asked(self._number, request, done)
        if timeout is not None:
            asked.timer = self._loop.call_later(timeout, self._on_timeout, asked, timeout)
        if self._may_ask and not self._waiting:
            self._ask(asked)
        else:
            self._waiting[asked.number] = asked
        return lambda: self._give_up(asked, _CANCELLED)

    async def ping(self, timeout: float) -> Pong | None:
        """The other end's state; None if it does not answer within `timeout` seconds."""
        if self._transport.is_closing():
            return None
        self._number += 1
        number = self._number
        future: asyncio.Future[Pong | None] = self._loop.create_future()
        self._pings[number] = future
        self._write(frames.ping(number))
        try:
            return future.result() if await in_time(future, timeout) else None
        finally:
            self._pings.pop(number, None)

    @property
    def _may_ask(self) -> bool:
        return self.peer is not None and len(self._open) < self.peer.requests and not self._write_paused

    def _ask(self, asked: _Asked) -> None:
        try:
            frame = frames.request(asked.number, asked.request)
        except frames.TooLong as error:
            self._tell(asked, _too_large(str(error)))
            return
        self._open[asked.number] = asked
        self._write(frame)

    def _go_on(self) -> None:
        while self._waiting and self._may_ask:
            self._ask(self._waiting.pop(next(iter(self._waiting))))

    def _on_timeout(self, asked: _Asked, timeout: float) -> None:
        if asked.number in self._waiting:
            self._give_up(
                asked,
                Failed(Failure.REFUSED, f"the other end of the link had no room for the request within {timeout:g} s"),
            )
        else:
            self._give_up(asked, Failed(Failure.TIMEOUT, f"no answer within {timeout:g} s"))

    def _give_up(self, asked: _Asked, why: Failed) -> None:
        if self._open.pop(asked.number, None) is not None:
            self._write(frames.cancel(asked.number))
            self._go_on()
        elif self._waiting.pop(asked.number, None) is None:
            return
        self._tell(asked, why)
        self._close_if_done()

    def _tell(self, asked: _Asked, outcome: HttpResponse | Failed) -> None:
        if asked.timer is not None:
            asked.timer.cancel()
        guarded(asked.done, outcome)

    def _take_hello(self, frame: list[object]) -> None:
        if self.peer is not None:
            raise DecodeError("HELLO came twice")
        self.peer = frames.read_hello(frame)
        self._on_hello(self)
        self._go_on()

    def _take_request(self, frame: list[object]) -> None:
        number = frames.read_number(frame)
        if number in self._theirs or len(self._theirs) >= self._hello.requests:
            raise DecodeError(f"REQUEST {number} is open already, or more requests are open than were granted")
        try:
            request = frames.read_request(frame)
        except DecodeError as error:  # only this request fails; the link goes on
            refusal = Problem(Code.BAD_REQUEST, str(error)).as_response()
            self._write_answer(frames.response(number, refusal))
            return
        exchange = LinkExchange(self, number, request)
        self._theirs[number] = exchange
        if self.leaving:
            exchange.fail(Failed(Failure.REFUSED, "this end of the link takes no more requests"))
        elif request.body is not None and len(request.body) > self._max_body:
            detail = f"the body is over {self._max_body} bytes, the limit of MESHQ_MAX_BODY"
            exchange.respond(_too_large(detail))
        else:
            try:
                self._on_request(exchange)
            except Refused as refused:
                exchange.respond(refused.problem.as_response())
            except Exception:
                logger.exception("a request over the link could not be handled")
                exchange.fail(Failed(Failure.BROKEN, "an internal error"))

    def _take_response(self, frame: list[object]) -> None:
        asked = self._open.pop(frames.read_number(frame), None)
        if asked is None:  # cancelled meanwhile
            return
        try:
            response: HttpResponse | Failed = frames.read_response(frame)
        except DecodeError as error:
            response = Failed(Failure.BROKEN, str(error))
        if isinstance(response, HttpResponse) and len(response.body) > self._max_body:
            detail = f"the response is over {self._max_body} bytes"
            response = Failed(Failure.TOO_LARGE, detail, response.status)
        self._answered(asked, response)

    def _take_failed(self, frame: list[object]) -> None:
        number, failed = frames.read_number(frame), frames.read_failed(frame)
        asked = self._open.pop(number, None)
        if asked is not None:
            self._answered(asked, failed)

    def _answered(self, asked: _Asked, outcome: HttpResponse | Failed) -> None:
        self._tell(asked, outcome)
        if self._waiting:
            self._go_on()
        self._close_if_done()

    def _take_cancel(self, frame: list[object]) -> None:
        exchange = self._theirs.pop(frames.read_number(frame), None)
        if exchange is not None:
            guarded(exchange.hung_up)
            self._close_if_done()

    def _take_goodbye(self, frame: list[object]) -> None:
        if self.left:
            return
        self.left = True
        waiting, self._waiting = self._waiting, {}
        for asked in waiting.values():
            self._tell(asked, _GONE)
        self._on_goodbye(self)
        self._close_if_done()

    def _take_ping(self, frame: list[object]) -> None:
        self._write_answer(frames.pong(frames.read_number(frame), self._health()))

    def _take_pong(self, frame: list[object]) -> None:
        number, said = frames.read_number(frame), frames.read_pong(frame)
        if self.leaving and number == self._farewell:
            self._heard = True
            self._close_if_done()
        future = self._pings.get(number)
        if future is not None:
            settle(future, said)

    def keep(self, request: HttpRequest, response: HttpResponse) -> tuple[HttpResponse, Held | None]:
        """See Unread.take."""
        if self._room is None or len(response.body) < SMALL:
            return response, None
        self._forget_read()
        return self._room.take(request, response)

    def answer(self, number: int, frame: bytes, held: Held | None = None) -> None:
        """`held` counts until the other end has read the answer."""
        if self._theirs.pop(number, None) is not None:
            self._write_answer(frame, held)
            self._close_if_done()

    def leave(self) -> None:
        """Accept no more requests, answer the others, wait for our answers, then close. Idempotent."""
        if not self.leaving and not self._transport.is_closing():
            self.leaving = True
            self._number += 1
            self._farewell = self._number
            self._write(frames.goodbye())
            self._write(frames.ping(self._farewell))

    def _close_if_done(self) -> None:
        """Close if this end leaves and nothing is open or can come any more."""
        if self._heard and not (self._theirs or self._open or self._waiting):
            self._flush()
            self._note_unsent()
            self._transport.close()

    def abort(self) -> None:
        self._transport.abort()

    def ended(self, callback: Callable[[Successor], None]) -> None:
        self._ended = callback

    def drain(self) -> None:
        self.leave()

    def sweep(self, now: float) -> None:
        """Check the time limits, about once a second."""
        self._forget_read()
        if self._write_paused or self._transport.is_closing():
            unsent = self._transport.get_write_buffer_size()
            if unsent < self._unsent:
                self._unsent, self._since = unsent, now
            elif now - self._since >= STALLED:
                self.abort()
        elif self.peer is None and now - self._since >= HELLO_WITHIN:
            self.abort()

    def _note_unsent(self) -> None:
        self._since, self._unsent = self._loop.time(), self._transport.get_write_buffer_size()

    def _write_answer(self, frame: bytes, held: Held | None = None) -> None:
        """Write an answer. Reading pauses if the other end sends more without reading answers."""
        self._write(frame)
        if held is None and not self._write_paused:
            return
        self._unread.append((self._queued, held))
        self._forget_read()
        unread = len(self._unread) + len(self._theirs)
        if self._write_paused and unread > self._hello.requests + PIPELINED_PINGS and not self._read_paused:
            self._read_paused = True
            self._transport.pause_reading()

    def _forget_read(self) -> None:
        unread = self._unread
        if unread:
            sent = self._handed - self._transport.get_write_buffer_size()
            while unread and unread[0][0] <= sent:
                unread.popleft()

    def _write(self, frame: bytes) -> None:
        self._queued += len(frame)
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out.append(frame)

    def _flush(self) -> None:
        out, self._out = self._out, []
        if out and not self._transport.is_closing():
            self._handed = self._queued
            self._transport.write(b"".join(out))
            self._forget_read()


_TAKE: dict[int, Callable[[Link, list[object]], None]] = {
    FrameKind.HELLO: Link._take_hello,
    FrameKind.REQUEST: Link._take_request,
    FrameKind.RESPONSE: Link._take_response,
    FrameKind.FAILED: Link._take_failed,
    FrameKind.CANCEL: Link._take_cancel,
    FrameKind.GOODBYE: Link._take_goodbye,
    FrameKind.PING: Link._take_ping,
    FrameKind.PONG: Link._take_pong,
}


def _too_large(detail: str) -> HttpResponse:
    return Problem(Code.TOO_LARGE, detail).as_response()
