"""Requests of the sidecar to this app over HTTP/1.1, by h11, for sidecars that offer no link."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import h11

from meshq.core.http import Headers, HttpRequest, HttpResponse, header
from meshq.sdk.bodies import MAX_BODY
from meshq.sdk.transport.http import CHUNK, MAX_FIELD_BYTES, written
from meshq.sdk.transport.loop_thread import end_tasks

logger = logging.getLogger(__name__)

Respond = Callable[[HttpRequest], Awaitable[HttpResponse]]

IDLE = 75.0
"""Seconds until an idle connection is closed; the sidecar keeps them for a shorter time."""
_FRAMING = frozenset({b"content-length", b"transfer-encoding", b"connection"})


class HttpServing:
    def __init__(self, respond: Respond) -> None:
        self._respond = respond
        self._server: asyncio.Server | None = None
        self._connections: dict[asyncio.Task[None], bool] = {}
        """Each connection's task -> whether it is between requests, and so can be closed without loss."""
        self._closing = False

    async def listen(self, host: str, port: int) -> int:
        """Returns the port. Raises OSError when it is taken."""
        self._server = await asyncio.start_server(self._accept, host, port, backlog=512)
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self, timeout: float) -> None:
        """Stop accepting connections, and wait up to `timeout` seconds for open requests."""
        self._closing = True
        if self._server is not None:
            self._server.close()
        busy = [task for task, idle in self._connections.items() if not idle]
        if busy:
            logger.info("waiting for %d requests to finish", len(busy))
            await asyncio.wait(busy, timeout=timeout)
        await end_tasks(*self._connections)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections[task] = False
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_FIELD_BYTES)
        try:
            while (request := await self._read(task, http, reader, writer)) is not None:
                writer.write(self._written(http, await self._respond(request), request))
                await writer.drain()
                if http.our_state is not h11.DONE or http.their_state is not h11.DONE:
                    break
                http.start_next_cycle()
        except (OSError, EOFError, h11.RemoteProtocolError) as error:
            logger.debug("a connection ended: %s", error)
        except asyncio.CancelledError:
            pass
        finally:
            del self._connections[task]
            writer.transport.abort() if self._closing else writer.close()

    async def _read(
        self,
        task: "asyncio.Task[None]",
        http: h11.Connection,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> HttpRequest | None:
        """The next request; None if the connection ends instead."""
        head: h11.Request | None = None
        body = bytearray()
        framed = False
        while True:
            event: Any = http.next_event()
            if event is h11.NEED_DATA:
                if http.they_are_waiting_for_100_continue:
                    writer.write(http.send(h11.InformationalResponse(status_code=100, headers=[])) or b"")
                if head is None and self._closing:
                    return None
                self._connections[task] = head is None
                async with asyncio.timeout(IDLE):
                    data = await reader.read(CHUNK)
                self._connections[task] = False
                http.receive_data(data)
            elif isinstance(event, h11.Request):
                head = event
                framed = any(name in (b"content-length", b"transfer-encoding") for name, _ in event.headers)
            elif isinstance(event, h11.Data):
                body += event.data
                if len(body) > MAX_BODY:
                    raise EOFError("a body that is too large")
            elif isinstance(event, h11.EndOfMessage):
                assert head is not None
                fields: Headers = list(head.headers.raw_items())
                return HttpRequest(head.method, head.target, fields, bytes(body) if framed else None)
            else:  # the other end closed
                return None

    def _written(self, http: h11.Connection, response: HttpResponse, request: HttpRequest) -> bytes:
        fields = [field for field in response.headers if field[0].lower() not in _FRAMING]
        has_body = response.status not in (204, 304)
        if has_body:
            # The answer to a HEAD has no body, so its length comes from the handler.
            said = header(response.headers, b"content-length") if request.method == b"HEAD" else None
            fields.append((b"Content-Length", said or b"%d" % len(response.body)))
        if self._closing:
            fields.append((b"Connection", b"close"))
        try:
            head = h11.Response(status_code=response.status, headers=fields)
            return written(http, head, response.body if has_body and request.method != b"HEAD" else None)
        except h11.LocalProtocolError as error:
            logger.error("the answer cannot be sent: %s", error)
            raise EOFError(str(error)) from error
