"""The PROXY protocol, versions 1 and 2 (haproxy.org, proxy-protocol.txt). A TCP load balancer sends the client's
address at the start of each connection."""

import asyncio
import socket
from ipaddress import IPv4Address, IPv6Address

from meshq.tasks import settle

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
LONGEST_LINE = 107
"""Most bytes of a version 1 header."""
LONGEST = 4096
"""Most bytes of a version 2 header, which may carry more than the addresses."""


async def read_header(sock: socket.socket) -> bytes:
    """Read the header from the socket, and not a byte more. Raises ValueError, OSError."""
    header = b""
    while (size := whole_size(header)) is None or len(header) < size:
        await _readable(sock)
        seen = header + sock.recv(LONGEST, socket.MSG_PEEK)
        if seen == header:
            raise ConnectionResetError("the connection was closed before its PROXY header was whole")
        header += sock.recv(min(whole_size(seen) or len(seen), len(seen)) - len(header))
    return header


async def _readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = loop.create_future()
    loop.add_reader(sock, settle, ready, None)
    try:
        await ready
    finally:
        loop.remove_reader(sock)


def whole_size(begun: bytes) -> int | None:
    """The size of the header that starts with `begun`, or None if that is not known yet. Raises ValueError if no header
    starts that way."""
    size = None
    if begun.startswith(SIGNATURE):
        size = 16 + int.from_bytes(begun[14:16], "big") if len(begun) >= 16 else None
        fits = size is None or size <= LONGEST
    elif begun.startswith(b"PROXY "):
        end = begun.find(b"\r\n", 0, LONGEST_LINE)
        size = end + 2 if end >= 0 else None
        fits = size is not None or len(begun) < LONGEST_LINE
    else:
        fits = SIGNATURE.startswith(begun) or b"PROXY ".startswith(begun)
    if not fits:
        raise ValueError("the connection does not begin with a PROXY header")
    return size


def client_address(header: bytes) -> str | None:
    """The client's address; None for the load balancer's own connection (a health check), or if the header names no
    client. Raises ValueError."""
    if not header.startswith(SIGNATURE):
        match header[:-2].decode("ascii").split(" "):
            case ["PROXY", "UNKNOWN", *_]:
                return None
            case ["PROXY", "TCP4", source, _, _, _]:
                return str(IPv4Address(source))
            case ["PROXY", "TCP6", source, _, _, _]:
                return str(IPv6Address(source))
        raise ValueError("the PROXY header has no TCP4, TCP6 or UNKNOWN")
    command, family, addresses = header[12], header[13] >> 4, header[16:]
    if command == 0x20:
        return None
    if command != 0x21:
        raise ValueError("the PROXY header has an unknown version or command")
    if family == 1 and len(addresses) >= 12:
        return str(IPv4Address(addresses[:4]))
    if family == 2 and len(addresses) >= 36:
        return str(IPv6Address(addresses[:16]))
    if family in (1, 2):
        raise ValueError("the PROXY header ends within its addresses")
    return None
