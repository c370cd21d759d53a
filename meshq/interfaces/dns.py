"""The interface of the mesh DNS server."""

from typing import Protocol


class NameServer(Protocol):
    """The DNS server that resolves mesh service names."""

    async def listen(self, host: str, port: int) -> int:
        """Start serving over UDP and TCP. Return the bound port, or raise `OSError` if the port is in use."""

    async def close(self) -> None:
        """Stop serving."""
