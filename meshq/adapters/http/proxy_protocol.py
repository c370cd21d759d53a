"""The PROXY protocol, versions 1 and 2 (haproxy.org, proxy-protocol.txt). A TCP load balancer sends the client's
address at the start of each connection."""

import asyncio
import socket
from ipaddress import IPv4Address, IPv6Address

from meshq.tasks import resolve_future

V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
MAX_V1_HEADER_BYTES = 107
"""Most bytes of a version 1 header."""
MAX_V2_HEADER_BYTES = 4096
"""Most bytes of a version 2 header, which may carry more than the addresses."""


async def read_header(sock: socket.socket) -> bytes:
    """Read the header from the socket, and not a byte more. Raises ValueError, OSError."""
    header = b""
    while (size := get_header_size(header)) is None or len(header) < size:
        await _wait_readable(sock)
        peeked = header + sock.recv(MAX_V2_HEADER_BYTES, socket.MSG_PEEK)
        if peeked == header:
            raise ConnectionResetError("the connection was closed before its PROXY header was whole")
        header += sock.recv(min(get_header_size(peeked) or len(peeked), len(peeked)) - len(header))
    return header


async def _wait_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = loop.create_future()
    loop.add_reader(sock, resolve_future, ready, None)
    try:
        await ready
    finally:
        loop.remove_reader(sock)


def get_header_size(prefix: bytes) -> int | None:
    """The size of the header that starts with `prefix`, or None if that is not known yet. Raises ValueError if no header
    starts that way."""
    size = None
    if prefix.startswith(V2_SIGNATURE):
        size = 16 + int.from_bytes(prefix[14:16], "big") if len(prefix) >= 16 else None
        is_valid = size is None or size <= MAX_V2_HEADER_BYTES
    elif prefix.startswith(b"PROXY "):
        end = prefix.find(b"\r\n", 0, MAX_V1_HEADER_BYTES)
        size = end + 2 if end >= 0 else None
        is_valid = size is not None or len(prefix) < MAX_V1_HEADER_BYTES
    else:
        is_valid = V2_SIGNATURE.startswith(prefix) or b"PROXY ".startswith(prefix)
    if not is_valid:
        raise ValueError("the connection does not begin with a PROXY header")
    return size


def parse_client_address(header: bytes) -> str | None:
    """The client's address; None for the load balancer's own connection (a health check), or if the header names no
    client. Raises ValueError."""
    if not header.startswith(V2_SIGNATURE):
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
