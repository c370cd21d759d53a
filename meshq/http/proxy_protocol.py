"""The PROXY protocol, versions 1 and 2 (haproxy.org, proxy-protocol.txt).

A TCP load balancer uses it to send the client's address at the start of each connection.
"""

import asyncio
import socket
from ipaddress import IPv4Address, IPv6Address

from meshq.runtime.tasks import resolve_future

V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
MAX_V1_HEADER_BYTES = 107
MAX_V2_HEADER_BYTES = 4096
"""Size limit for a version 2 header, which can carry extensions after the addresses."""


async def read_header(sock: socket.socket) -> bytes:
    """Read the PROXY header from the socket without consuming any data after it.

    Raises:
        ValueError: The connection does not start with a valid header.
        OSError: The connection failed or was closed.
    """
    header = b""
    while (size := get_header_size(header)) is None or len(header) < size:
        await _wait_readable(sock)
        peeked_bytes = header + sock.recv(MAX_V2_HEADER_BYTES, socket.MSG_PEEK)
        if peeked_bytes == header:
            raise ConnectionResetError("the connection was closed before its PROXY header was complete")
        header += sock.recv(min(get_header_size(peeked_bytes) or len(peeked_bytes), len(peeked_bytes)) - len(header))
    return header


async def _wait_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable_future = loop.create_future()
    loop.add_reader(sock, resolve_future, readable_future, None)
    try:
        await readable_future
    finally:
        loop.remove_reader(sock)


def get_header_size(prefix: bytes) -> int | None:
    """Return the size of the header that starts with `prefix`, or None if more bytes are needed.

    Raises:
        ValueError: `prefix` cannot be the start of a valid header.
    """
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
    """Return the client's IP address from a complete PROXY header.

    Returns:
        The address, or None if the header has none, as for the load balancer's own health checks.

    Raises:
        ValueError: The header is malformed.
    """
    if not header.startswith(V2_SIGNATURE):
        match header[:-2].decode("ascii").split(" "):
            case ["PROXY", "UNKNOWN", *_]:
                return None
            case ["PROXY", "TCP4", source, _, _, _]:
                return str(IPv4Address(source))
            case ["PROXY", "TCP6", source, _, _, _]:
                return str(IPv6Address(source))
        raise ValueError("malformed PROXY header: expected TCP4 or TCP6 with addresses and ports, or UNKNOWN")
    command = header[12]
    family = header[13] >> 4
    addresses = header[16:]
    if command == 0x20:
        return None
    if command != 0x21:
        raise ValueError("the PROXY header has an unknown version or command")
    if family == 1 and len(addresses) >= 12:
        return str(IPv4Address(addresses[:4]))
    if family == 2 and len(addresses) >= 36:
        return str(IPv6Address(addresses[:16]))
    if family in (1, 2):
        raise ValueError("the address block of the PROXY header is truncated")
    return None
