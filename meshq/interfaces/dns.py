"""The interface of the mesh DNS server."""

from typing import Protocol


class NameServer(Protocol):
    """The DNS server that resolves mesh service names."""

    async def listen(self, host: str, port: int) -> int:
        """Start serving over UDP and TCP. The result and errors are those of `HttpServer.listen`."""

    async def close(self) -> None:
        """Stop serving."""
