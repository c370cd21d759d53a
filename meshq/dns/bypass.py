"""Resolves the sidecar's own host names without its own DNS port.

If resolv.conf names the sidecar, the C library sends the sidecar's lookups to the sidecar. Each blocks one of the event
loop's four resolver threads, which the forwarder needs in order to answer it. The C library cannot be told to skip a
nameserver, so this module replaces the event loop's name resolution instead.
"""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import dns.asyncresolver
from dns.exception import DNSException

from meshq.core.hosts import is_ip_address

HOSTS_PATH = Path("/etc/hosts")


def resolve_with(loop: asyncio.AbstractEventLoop, nameservers: Sequence[str]) -> None:
    """Make `loop` resolve host names from /etc/hosts and `nameservers`, with the search list from resolv.conf."""
    resolver = dns.asyncresolver.Resolver()
    resolver.nameservers = list(nameservers)
    connect = loop.create_connection

    async def resolve(host: str) -> list[str]:
        if addresses := [host] if is_ip_address(host) else _find_in_hosts_file(host):
            return addresses
        try:
            answers = await resolver.resolve_name(host, search=True)
        except DNSException as error:
            raise socket.gaierror(socket.EAI_NONAME, f"cannot resolve {host}: {error}") from error
        return sorted(answers.addresses(), key=lambda address: ":" in address)  # a pod may have no IPv6 route

    async def getaddrinfo(host: str, port: int | None, **options: int) -> list[Any]:
        options["flags"] = options.get("flags", 0) | socket.AI_NUMERICHOST  # so that the call cannot block
        return [info for address in await resolve(host) for info in socket.getaddrinfo(address, port, **options)]

    async def create_connection(factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        if host is None:
            return await connect(factory, **options)
        if options.get("ssl") and options.get("server_hostname") is None:
            options["server_hostname"] = host
        *other_addresses, last_address = await resolve(host)
        for address in other_addresses:
            with suppress(OSError):
                return await connect(factory, address, port, **options)
        return await connect(factory, last_address, port, **options)

    # uvloop's `create_connection` does not call `getaddrinfo`, so both are replaced.
    vars(loop).update(getaddrinfo=getaddrinfo, create_connection=create_connection)


def _find_in_hosts_file(host: str) -> list[str]:
    try:
        lines = HOSTS_PATH.read_text(errors="replace").lower().splitlines()
    except OSError:
        return []
    entries = (line.partition("#")[0].split() for line in lines)
    return [entry[0] for entry in entries if host.lower() in entry[1:] and is_ip_address(entry[0])]
