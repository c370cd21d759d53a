"""The ports of a sidecar. Those for the app listen on loopback, over IPv4 and IPv6. The admin port listens on all
addresses."""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from typing import Protocol

from meshq.interfaces import HttpHandler, HttpServer, NameServer
from meshq.settings import USUAL_DNS_PORT, Settings
from meshq_sidecar.api.routes import Admin
from meshq_sidecar.outbound.proxy import Outbound

logger = logging.getLogger(__name__)

Listen = Callable[[str, int], Awaitable[object]]
"""Listens on a host and a port. Raises OSError."""


class PortTaken(Exception):
    """The sidecar cannot open one of its ports. The message says which setting changes the port."""


class SidecarPorts(Protocol):
    """Where a sidecar listens. A gateway (meshq.gateway) has other ports than an app's sidecar."""

    without_names: str
    """Why mesh DNS does not answer; "" if it does."""

    async def open(self, settings: Settings, outbound: Outbound, admin: Admin) -> None:
        """Raises PortTaken; then every port is closed again."""

    async def close_to_the_app(self, timeout: float) -> None:
        """Answer open requests, for at most `timeout` seconds."""

    async def close(self, timeout: float) -> None: ...


class Listening:
    """The ports of a sidecar beside an app."""

    def __init__(self, server: HttpServer, admin_server: HttpServer, name_server: NameServer) -> None:
        self._server = server
        self._admin_server = admin_server
        self._name_server = name_server
        self.without_names = ""

    async def open(self, settings: Settings, outbound: Outbound, admin: Admin) -> None:
        try:
            await _loopback(self._for(outbound.handle), settings.port, "MESHQ_PORT")
            for port in settings.intercept:
                await _loopback(self._for(outbound.handle_intercepted(port)), port, "MESHQ_INTERCEPT")
            for port in settings.host_ports:
                await _loopback(self._for(outbound.handle_named), port, "MESHQ_HOST_PORTS")
            await self._answer_names(settings)
            await listen_for_admin(self._admin_server, settings.admin_port, admin)
        except PortTaken:
            await self.close(0)
            raise

    async def _answer_names(self, settings: Settings) -> None:
        """Several sidecars on one machine share the default DNS port. The first one gets it, and the others run without
        mesh DNS, unless a setting needs it."""
        try:
            await _loopback(self._name_server.listen, settings.dns_port, "MESHQ_DNS_PORT")
        except PortTaken as taken:
            if settings.dns_port != USUAL_DNS_PORT or settings.host_ports or settings.dns_capture:
                raise
            await self._name_server.close()
            self.without_names = str(taken)
            logger.warning("no mesh DNS here: %s", taken)

    async def close_to_the_app(self, timeout: float) -> None:
        await self._server.close(timeout)

    async def close(self, timeout: float) -> None:
        await asyncio.gather(self._server.close(timeout), self._admin_server.close(timeout), self._name_server.close())

    def _for(self, handler: HttpHandler) -> Listen:
        return lambda host, port: self._server.listen(host, port, handler)


async def listen_for_admin(server: HttpServer, port: int, admin: Admin) -> None:
    """On all addresses, because kubelets and Prometheus may use either protocol. Raises PortTaken."""
    for host in ("0.0.0.0", "::") if has_ipv6_loopback() else ("0.0.0.0",):
        await listen_at(lambda host, port: server.listen(host, port, admin.handle), host, port, "MESHQ_ADMIN_PORT")


async def _loopback(listen: Listen, port: int, setting: str) -> None:
    await listen_at(listen, "127.0.0.1", port, setting)
    if has_ipv6_loopback():
        await listen_at(listen, "::1", port, setting)


async def listen_at(listen: Listen, host: str, port: int, setting: str) -> None:
    """`setting` names the variable that sets the port, for the error message. Raises PortTaken."""
    try:
        await listen(host, port)
    except PermissionError as error:
        raise PortTaken(
            f"cannot listen on {host}:{port}: this user may not use ports below 1024. Set the sysctl net.ipv4.ip_unprivileged_port_start to "
            f"{port} or less (a pod may, in its securityContext), or set {setting} to a port from 1024 on"
        ) from error
    except OSError as error:
        raise PortTaken(
            f"cannot listen on {host}:{port}: {error.strerror or error}. Stop the program that uses the port, or set {setting} to another port"
        ) from error


def has_ipv6_loopback() -> bool:
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as trial:
            trial.bind(("::1", 0))
    except OSError:
        return False
    return True
