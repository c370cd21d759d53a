"""Socket helpers for listening, querying a peer's state, sending immediate TCP ACKs, and closing connections.

A sidecar runs on the same host as its app and its clients, so the kernel has both ends of their connections. On Linux,
sock_diag(7) reports the peer socket's inode, which is nonzero from `accept` until `close`. For a remote peer, on
another operating system or in a sandbox, the peer's state is unknown.

A "redirected" connection is one that the app opened to another address, and that a netfilter rule has sent to the
sidecar's loopback port instead. The helpers catch `AttributeError` because a transport may have no socket (None), and
because `socket.AF_NETLINK` exists only on Linux.
"""

import asyncio
import errno
import fcntl
import os
import select
import socket
import struct
import termios
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Any

ALL_ADDRESSES = "::"
"""The listen address for IPv4 and IPv6, as with a dual-stack socket."""
MAX_READ_BYTES = 256 * 1024
"""The size of the largest read from a socket."""
MAX_UNSENT_BYTES = 256 * 1024
"""TCP_NOTSENT_LOWAT for streams. It does not limit the data in flight, so it does not reduce throughput."""

SO_ORIGINAL_DST = 80
"""The socket option for IPv4 and IPv6, from linux/netfilter_ipv4.h."""
SO_PRIORITY = 12
"""From asm-generic/socket.h."""
SIDECAR_PRIORITY = 5
"""The capture rules recognise the sidecar's sockets by it. It needs no capability, and no `IP_TOS` value maps to it."""

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_NLMSG_ERROR = 2
_ALL_TCP_STATES = 0xFFFFFFFF
_SOCKADDR_IN6_BYTES = 28

_NETLINK_HEADER_STRUCT = struct.Struct("=IHH8x")  # length, type, flags, and zeros for the sequence number and port
_DIAG_REQUEST_STRUCT = struct.Struct("=BB2xI")  # family, protocol, no extensions, states
_PORT_PAIR_STRUCT = struct.Struct("!HH")  # source, destination; their addresses follow, then interface and cookie
_ANY_INTERFACE_AND_COOKIE = struct.pack("=III", 0, 0xFFFFFFFF, 0xFFFFFFFF)
# A sock_diag response has a netlink header (16 bytes), the socket's state (4) and its ID (48), and then five u32
# fields: expires, rqueue, wqueue, uid and inode.
_DIAG_FIELDS_OFFSET = 16 + 4 + 48
_RECEIVE_QUEUE_OFFSET = _DIAG_FIELDS_OFFSET + 4
_INODE_OFFSET = _DIAG_FIELDS_OFFSET + 16

_TCP_QUICKACK = getattr(socket, "TCP_QUICKACK", None)
"""The TCP_QUICKACK socket option, or None outside Linux. Other systems delay ACKs for less time."""
_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""The option's number. conda-forge's Python is built with Linux headers that are too old to define it."""


def has_ipv6_loopback() -> bool:
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as sock:
            sock.bind(("::1", 0))
    except OSError:
        return False
    return True


def list_bind_addresses(host: str) -> tuple[str, ...]:
    """Return the addresses to bind for a listen address. `ALL_ADDRESSES` covers each family that this host has."""
    if host != ALL_ADDRESSES:
        return (host,)
    return ("0.0.0.0", "::") if has_ipv6_loopback() else ("0.0.0.0",)


def is_peer_closed(sock: Any, has_received_eof: bool) -> bool:
    """Return whether the peer has disconnected. This also works while reading is paused.

    A FIN alone is ambiguous: the peer may have closed its socket, or it may have half-closed and still expect a
    response. If the kernel cannot distinguish the two, a FIN counts as a disconnect, as in nginx and Envoy.
    """
    try:
        if _is_peer_local(sock):
            return _get_peer_inode(sock) == 0
    except FileNotFoundError:
        # The peer's socket is gone, unless a redirect has changed its port so that the lookup has missed it.
        if get_original_destination(sock) is None:
            return True
    except OSError, AttributeError, struct.error:
        pass
    # The peer's state is unknown, so any FIN counts: one that was already read, or one that `poll` finds.
    if has_received_eof or sock is None or sock.fileno() < 0:
        return has_received_eof
    poller = select.poll()
    poller.register(sock.fileno(), getattr(select, "POLLRDHUP", 0))  # a reset is reported in any case
    return bool(poller.poll(0))


def count_unacknowledged_bytes(sock: Any) -> int:
    """Return the number of bytes in the kernel's send buffer, or 0 if it is unknown."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))[0])
    except OSError, AttributeError, ValueError:
        return 0


def count_unread_bytes(sock: Any) -> int:
    """Return the number of bytes in the kernel's send buffer and, for a local peer, in its receive buffer.

    These buffers hold megabytes. A socket becomes writable only when a large part of them is free, so this number
    shows the progress of a slow reader much earlier.
    """
    unread_bytes = count_unacknowledged_bytes(sock)
    with suppress(OSError, AttributeError, struct.error):
        if unread_bytes and _is_peer_local(sock):
            unread_bytes += struct.unpack_from("=I", _query_peer(sock), _RECEIVE_QUEUE_OFFSET)[0]
    return unread_bytes


def _is_peer_local(sock: Any) -> bool:
    local_address = sock.getsockname()[0]
    peer_address = sock.getpeername()[0]
    return peer_address == local_address or _is_loopback(peer_address) or _is_loopback(local_address)


def _is_loopback(address: str) -> bool:
    return address == "::1" or address.startswith("127.")


def get_original_destination(sock: Any) -> tuple[str, int] | None:
    """Return the address to which the client connected, or None if the connection was not redirected to loopback."""
    with suppress(OSError):
        if sock.getsockname()[0] in ("127.0.0.1", "::1"):
            return read_original_destination(sock)
    return None


def read_original_destination(sock: Any) -> tuple[str, int] | None:
    """Return the address to which the client connected, even without a redirect. None if it is unknown or loopback."""
    is_ipv6 = sock.family == socket.AF_INET6
    try:
        raw = sock.getsockopt(
            socket.IPPROTO_IPV6 if is_ipv6 else socket.IPPROTO_IP, SO_ORIGINAL_DST, _SOCKADDR_IN6_BYTES
        )
    except OSError:
        return None
    address = ip_address(raw[8:24] if is_ipv6 else raw[4:8])  # struct sockaddr_in6 or sockaddr_in
    port = int.from_bytes(raw[2:4], "big")
    return None if address.is_loopback else (str(address), port)


def get_delivery_source(pod_ip: str) -> str:
    """Return the address from which the app sees its sidecar connect to `pod_ip` (see sidecar/capture.nft)."""
    address = ip_address(pod_ip)
    if address.is_loopback:
        return pod_ip
    last_byte = address.packed[-1]
    flipped_bits = 0x8000 if address.version == 6 else last_byte or 0xFF
    return str(type(address)(int(address) ^ flipped_bits))


def is_accepted(client_socket: socket.socket) -> bool | None:
    """Return whether the server has called `accept` for this connection, or None if that is unknown.

    A client can send before then; the kernel buffers the data.
    """
    try:
        return _get_peer_inode(client_socket) > 0
    except OSError, AttributeError, struct.error:
        return None


def _get_peer_inode(sock: Any) -> int:
    """Return the inode of the peer's socket, or 0 if no process has it open. Raises like `_query_peer`."""
    return int(struct.unpack_from("=I", _query_peer(sock), _INODE_OFFSET)[0])


def _query_peer(sock: Any) -> bytes:
    """Return the kernel's sock_diag message about the peer's socket.

    Raises:
        FileNotFoundError: The peer's socket does not exist.
        OSError: The kernel query failed.
    """
    request = _encode_peer_query(sock)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink_socket:
        netlink_socket.setblocking(False)  # the kernel queues its reply during `send`
        netlink_socket.send(request)
        response = netlink_socket.recv(4096)
    _, message_type, _ = _NETLINK_HEADER_STRUCT.unpack_from(response)
    if message_type == _NLMSG_ERROR:
        code = -struct.unpack_from("=i", response, _NETLINK_HEADER_STRUCT.size)[0]
        raise OSError(code, os.strerror(code))
    return response


def _encode_peer_query(sock: Any) -> bytes:
    """Encode a netlink message with a `struct inet_diag_req_v2` for the other end of the connection."""
    peer_host, peer_port, *_ = sock.getpeername()
    local_host, local_port, *_ = get_original_destination(sock) or sock.getsockname()
    if local_host == peer_host and sock.getsockopt(socket.SOL_SOCKET, SO_PRIORITY) == SIDECAR_PRIORITY:
        local_host = get_delivery_source(local_host)
    request = _DIAG_REQUEST_STRUCT.pack(sock.family, socket.IPPROTO_TCP, _ALL_TCP_STATES)
    request += _PORT_PAIR_STRUCT.pack(peer_port, local_port)
    for host in (peer_host, local_host):
        request += socket.inet_pton(sock.family, host).ljust(16, b"\0")  # padded to the size of an IPv6 address
    request += _ANY_INTERFACE_AND_COOKIE
    size = _NETLINK_HEADER_STRUCT.size + len(request)
    return _NETLINK_HEADER_STRUCT.pack(size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + request


def is_reset(transport: asyncio.Transport) -> bool:
    """Return whether an EOF is really a reset. libuv reports EOF if a reset arrives together with the last data."""
    sock = transport.get_extra_info("socket")
    return sock is not None and sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET


def read_data_after_reset(transport: asyncio.Transport) -> Iterator[bytes]:
    """Yield the data that arrived before the peer reset the connection. Yield nothing over TLS.

    Call this from `connection_lost`, while the socket is still open.
    """
    sock = transport.get_extra_info("socket")
    if sock is not None and transport.get_extra_info("sslcontext") is None:
        with suppress(OSError):
            while data := os.read(sock.fileno(), 2**16):
                yield data


@lru_cache(maxsize=8)
def get_read_buffer(thread_id: int) -> memoryview:
    """Return the buffer that all connections of a thread share. Its data is copied immediately after each read."""
    return memoryview(bytearray(MAX_READ_BYTES))


def restart_reading(transport: asyncio.Transport) -> None:
    """Make uvloop notice a new protocol. It checks for a `BufferedProtocol` only when reading starts."""
    transport.pause_reading()
    transport.resume_reading()


def half_close(transport: asyncio.Transport) -> None:
    """Half-close the connection, and keep reading. Does nothing over TLS, which has no half-close."""
    if transport.can_write_eof() and not transport.is_closing():
        with suppress(OSError):  # the client has reset the connection, and the event loop has not seen it yet
            transport.write_eof()


def set_reset_on_close(transport: asyncio.Transport, is_enabled: bool) -> None:
    """Choose whether closing the socket sends a reset instead of a FIN. It also applies if the process is killed."""
    _set_option(transport, socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_enabled, 0))


def limit_unsent_bytes(transport: asyncio.Transport) -> None:
    """Keep the kernel from buffering megabytes for a slow reader, during which a stream would appear to be idle."""
    _set_option(transport, socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)


def _set_option(transport: asyncio.Transport, level: int, option: int, value: int | bytes) -> None:
    sock = None if transport.is_closing() else transport.get_extra_info("socket")
    if sock is not None:
        with suppress(OSError):  # the connection is already broken, or a sandbox does not support the option
            sock.setsockopt(level, option, value)


def send_quick_ack(transport: asyncio.Transport) -> None:
    """Acknowledge received data immediately. TCP_QUICKACK stays in effect only until the next send.

    Some servers write the head and the body separately with Nagle's algorithm enabled (RFC 896; Django's runserver,
    Java's HttpServer, `http.server`). They send the body only after the head is acknowledged, and a delayed ACK would
    add 40 ms.
    """
    sock = transport.get_extra_info("socket")
    if _TCP_QUICKACK is not None and sock is not None and not transport.is_closing():
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_QUICKACK, 1)
