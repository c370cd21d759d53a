"""The PROXY protocol, versions 1 and 2 (haproxy.org, proxy-protocol.txt).

A TCP load balancer uses it to send the client's address at the start of each connection.
"""

import asyncio
import socket
import struct
from ipaddress import IPv4Address, IPv6Address, ip_address

from meshq.runtime.tasks import resolve_future

V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
MAX_V1_HEADER_BYTES = 107
MAX_V2_HEADER_BYTES = 4096
"""Size limit for a version 2 header, which can carry extensions after the addresses."""

_V2_PREFIX = struct.Struct(">12xBBH")  # signature, version and command, family and transport, length of the rest
_V2_LOCAL_COMMAND = 0x20
_V2_PROXY_COMMAND = 0x21
_V2_ADDRESS_BYTES_BY_FAMILY = {1: 4, 2: 16}  # IPv4 and IPv6
_V2_PORT_BYTES = 2


async def read_header(sock: socket.socket) -> bytes:
    """Read the PROXY header from the socket without consuming any data after it.

    Raises:
        ValueError: The connection does not start with a valid header.
        OSError: The connection failed or was closed.
    """
    header = b""
    size = None
    while size is None or len(header) < size:
        await _wait_readable(sock)
        peeked_data = header + sock.recv(MAX_V2_HEADER_BYTES, socket.MSG_PEEK)
        if peeked_data == header:
            raise ConnectionResetError("the connection was closed before its PROXY header was complete")
        size = get_header_size(peeked_data)
        available_size = len(peeked_data) if size is None else min(size, len(peeked_data))
        header += sock.recv(available_size - len(header))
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
        if len(prefix) >= _V2_PREFIX.size:
            _, _, length = _V2_PREFIX.unpack_from(prefix)
            size = _V2_PREFIX.size + length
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
    return _parse_v2_address(header) if header.startswith(V2_SIGNATURE) else _parse_v1_address(header)


def _parse_v1_address(header: bytes) -> str | None:
    match header.removesuffix(b"\r\n").decode("ascii").split(" "):
        case ["PROXY", "UNKNOWN", *_]:
            return None
        case ["PROXY", "TCP4", source, _, _, _]:
            return str(IPv4Address(source))
        case ["PROXY", "TCP6", source, _, _, _]:
            return str(IPv6Address(source))
    raise ValueError("malformed PROXY header: expected TCP4 or TCP6 with addresses and ports, or UNKNOWN")


def _parse_v2_address(header: bytes) -> str | None:
    command, family_and_transport, _ = _V2_PREFIX.unpack_from(header)
    if command == _V2_LOCAL_COMMAND:
        return None
    if command != _V2_PROXY_COMMAND:
        raise ValueError("the PROXY header has an unknown version or command")
    address_size = _V2_ADDRESS_BYTES_BY_FAMILY.get(family_and_transport >> 4)
    if address_size is None:
        return None
    # The block has the source address, the destination address and their ports.
    block = header[_V2_PREFIX.size :]
    if len(block) < 2 * (address_size + _V2_PORT_BYTES):
        raise ValueError("the address block of the PROXY header is truncated")
    return str(ip_address(block[:address_size]))
