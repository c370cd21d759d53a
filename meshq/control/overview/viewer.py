"""One client that watches the mesh: server-sent events (HTML standard, section 9.2) over a connection that the HTTP
server handed over.

A client that reads slowly misses changes, and gets the whole state again once it has caught up. All clients share the
bytes of an event, so that many stalled clients take little more memory than one.
"""

import asyncio
import json
from collections.abc import Callable
from typing import Any, cast

from meshq.ports import Successor

SILENCE = 15.0
"""Seconds of silence after which a comment is sent, so that proxies keep the connection open."""
STALLED = 60.0
"""Seconds that a client may read nothing before it is disconnected."""


def event(kind: str, data: Any) -> bytes:
    """The data fits one `data:` line, because JSON escapes newlines."""
    return b"event: %b\ndata: %b\n\n" % (kind.encode(), json.dumps(data, ensure_ascii=False).encode())


class Viewer(asyncio.Protocol):
    """`begin` writes the whole state to the viewer: at the start, and after missed changes."""

    def __init__(self, begin: Callable[["Viewer"], None]) -> None:
        self._begin = begin
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._ended: list[Callable[[Successor], None]] = []
        self._full_since: float | None = None
        self._written = 0.0
        self._missed = False

    def write(self, data: bytes) -> None:
        self._written = asyncio.get_running_loop().time()
        self._transport.write(data)

    def tell(self, change: bytes) -> None:
        if self._full_since is None:
            self.write(change)
        else:
            self._missed = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._begin(self)

    def data_received(self, data: bytes) -> None:
        """Input from the client is ignored."""

    def pause_writing(self) -> None:
        self._full_since = asyncio.get_running_loop().time()

    def resume_writing(self) -> None:
        self._full_since = None
        if self._missed:
            self._missed = False
            self._begin(self)

    def connection_lost(self, exc: Exception | None) -> None:
        for callback in self._ended:
            callback(self)

    def ended(self, callback: Callable[[Successor], None]) -> None:
        self._ended.append(callback)

    def drain(self) -> None:
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()

    def sweep(self, now: float) -> None:
        if self._full_since is not None:
            if now - self._full_since > STALLED:
                self._transport.abort()
        elif now - self._written > SILENCE:
            self.write(b":\n\n")
