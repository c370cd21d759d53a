"""Connects to a server by host and port, trying both loopback addresses for `localhost`."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

LOCALHOST = "localhost"
_LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")
"""An app that listens on `localhost` binds one or both of these. Node.js binds only the first that resolves."""

Connect = Callable[[Callable[[], asyncio.BaseProtocol]], Awaitable[tuple[asyncio.Transport, Any]]]
"""Opens a connection like `HttpAddress.connect`."""


class HttpAddress:
    """A server address. The host `LOCALHOST` means both loopback addresses, IPv4 and IPv6."""

    def __init__(self, host: str, port: int) -> None:
        self.port = port
        self._hosts = list(_LOOPBACK_ADDRESSES) if host == LOCALHOST else [host]
        """The hosts to try, starting with the one that most recently accepted a connection."""

    async def connect(self, protocol_factory: Callable[[], asyncio.BaseProtocol]) -> tuple[asyncio.Transport, Any]:
        """Connect like `loop.create_connection`, trying each host. If all fail, raise the first `OSError`."""
        loop = asyncio.get_running_loop()
        first_host, *other_hosts = self._hosts
        try:
            return await loop.create_connection(protocol_factory, first_host, self.port)
        except OSError:
            # Keeping the error in a variable would form a reference cycle with its traceback, which holds the caller's
            # request and thus its memory reservation.
            for host in other_hosts:
                with suppress(OSError):
                    connection = await loop.create_connection(protocol_factory, host, self.port)
                    self._hosts = [host] + [other for other in self._hosts if other != host]
                    return connection
            raise


async def connect_to_first(
    connectors: Sequence[Connect], protocol_factory: Callable[[], asyncio.BaseProtocol]
) -> tuple[asyncio.Transport, Any]:
    """Return the first connection that succeeds. If all fail, raise the last `OSError`."""
    for connect in connectors[:-1]:
        with suppress(OSError):
            return await connect(protocol_factory)
    return await connectors[-1](protocol_factory)
