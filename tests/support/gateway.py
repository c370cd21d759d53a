"""A gateway and services behind it, in this process on the embedded broker, with real ports."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.gateway import config
from meshq.gateway.app import Gateway
from meshq.interfaces import HttpHandler
from meshq.settings import Settings, load, with_instance
from meshq_sidecar.app import Sidecar
from tests.support.fakes.doubles import until
from tests.support.http_tools import PATIENCE, Answer, connected, echo, serving
from tests.support.registries import EmbeddedRegistryHub
from tests.support.servers.processes import LOOPBACK, free_port

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import ServiceAccount


def settings(service: str, **more: str) -> Settings:
    ports = {name: str(free_port()) for name in ("MESHQ_PORT", "MESHQ_ADMIN_PORT", "MESHQ_DNS_PORT")}
    given = {
        "MESHQ_SERVICE": service,
        "MESHQ_SERVICE_VERSION": "1.0.0",
        "MESHQ_BROKER_URL": "embedded:",
        "MESHQ_REGISTRY_URL": "embedded:",
        "MESHQ_DRAIN_TIMEOUT": "5s",
        **ports,
        **{f"MESHQ_{name.upper()}": value for name, value in more.items()},
    }
    return with_instance(load(given))


class RunningGateway:
    """`text` is the file of the gateway, with PORT for its port."""

    gateway: Gateway

    def __init__(self, folder: Path, text: str, account: "ServiceAccount | None" = None, **more: str) -> None:
        self.port = free_port()
        self.file = folder / "gateway.yaml"
        self.write(text)
        self._account = account
        self._more = more
        self._clock = SystemClock()
        self._hub = EmbeddedHub(None, self._clock)
        self._registry = EmbeddedRegistryHub(self._clock)
        self._store = EmbeddedStore(self._clock)
        self._stack = AsyncExitStack()

    def write(self, text: str) -> None:
        self.file.write_text(text.replace("PORT", str(self.port)))

    async def __aenter__(self) -> Self:
        self._stack.push_async_callback(self._hub.close)
        await self._start()
        return self

    async def _start(self) -> None:
        given = settings("gateway", **self._more)
        connections = self._connections("gateway")
        self.gateway = Gateway(
            config.read(self.file), [LOOPBACK], given, *connections, self._clock, account=self._account
        )
        await self.gateway.start()
        self._stack.push_async_callback(self.gateway.stop)

    async def another(self) -> int:
        """Start one more gateway, which `gateway` is from now on. Returns its port."""
        text, old = self.file.read_text(), self.port
        self.port = free_port()
        self.file = self.file.with_name(f"gateway-{self.port}.yaml")  # the first one follows its own
        self.write(text.replace(str(old), "PORT"))
        services = {name for name, each in self.gateway.sidecar.pictures.picture.services.items() if each.instances}
        await self._start()
        for name in services:
            await self.known(name, "ready")
        return self.port

    async def __aexit__(self, *error: object) -> None:
        await self._stack.aclose()

    def _connections(self, service: str) -> Any:
        return self._hub.connect(service), self._registry.connect(), self._store

    async def service(self, name: str, handler: HttpHandler = echo, **more: str) -> Sidecar:
        """One that the gateway knows as ready."""
        _, port = await self._stack.enter_async_context(serving(handler))
        return await self.sidecar(name, port, **more)

    async def sidecar(self, name: str, port: int, **more: str) -> Sidecar:
        """Like `service`, for an app that listens on `port`."""
        sidecar = Sidecar(settings(name, app_port=str(port), **more), *self._connections(name), self._clock)
        await sidecar.start()
        self._stack.push_async_callback(sidecar.stop)
        await self.known(name, "ready")
        return sidecar

    async def known(self, name: str, state: str = "") -> None:
        """Wait until the gateway sees an instance in this state, or none at all."""

        def seen() -> bool:
            service = self.gateway.sidecar.pictures.picture.services.get(name)
            states = [] if service is None else [each.state.value for each in service.instances]
            return state in states if state else service is not None and not states

        await until(seen)

    async def ask(self, head: str, body: bytes = b"", port: int | None = None) -> Answer:
        """`head` is the request line without its version, and fields in further lines."""
        line, *fields = head.split("\n")
        if not any(each.lower().startswith("host:") for each in fields):
            fields.append("Host: shop.example")
        if body:
            fields.append(f"Content-Length: {len(body)}")
        async with connected(port or self.port) as peer:
            peer.send("\r\n".join([f"{line} HTTP/1.1", *fields, "", ""]).encode() + body)
            return await peer.answer(line.split()[0].encode())


async def becomes(good: Callable[[], Awaitable[object]]) -> None:
    """Ask again until the answer is good: the gateway looks once a second whether its files have changed."""
    async with asyncio.timeout(PATIENCE):
        while not await good():  # noqa: ASYNC110 - a file tells nobody that it was read
            await asyncio.sleep(0.05)


def run(scene: Any) -> None:
    asyncio.run(scene)
