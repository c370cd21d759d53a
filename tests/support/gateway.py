"""A gateway and services behind it, in this process on the embedded broker, with real ports."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from meshq.broker.embedded.broker import EmbeddedHub
from meshq.core.protocol.declarations import QueueSpec, Topology
from meshq.core.registry.instances import InstanceState
from meshq.gateway.app import Gateway
from meshq.gateway.config.loader import load_config
from meshq.interfaces import HttpHandler
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import SystemClock
from meshq.settings import Settings, load_settings, with_instance_defaults
from meshq.store.client import RedisStore
from meshq_sidecar.app import Sidecar
from tests.support.fakes.doubles import until
from tests.support.http_tools import WAIT_TIMEOUT_SECONDS, RawResponse, connected, echo, running_server
from tests.support.servers.processes import LOOPBACK, free_port

if TYPE_CHECKING:
    from meshq.kube.api.client import ServiceAccount


def make_settings(service: str, **overrides: str) -> Settings:
    ports = {name: str(free_port()) for name in ("MESHQ_PORT", "MESHQ_ADMIN_PORT", "MESHQ_DNS_PORT")}
    environment = {
        "MESHQ_SERVICE": service,
        "MESHQ_SERVICE_VERSION": "1.0.0",
        "MESHQ_BROKER_URL": "embedded:",
        "MESHQ_REGISTRY_URL": "embedded:",
        "MESHQ_DRAIN_TIMEOUT": "5s",
        **ports,
        **{f"MESHQ_{name.upper()}": value for name, value in overrides.items()},
    }
    return with_instance_defaults(load_settings(environment))


class RunningGateway:
    """A gateway under test. `text` is its configuration file, with PORT as a placeholder for its port."""

    gateway: Gateway
    password_suffix = b""
    """Set this to give later replicas and services another broker password."""

    def __init__(self, folder: Path, text: str, account: ServiceAccount | None = None, **overrides: str) -> None:
        self.port = free_port()
        self.file = folder / "gateway.yaml"
        self.write_config(text)
        self._account = account
        self._overrides = overrides
        self._clock = SystemClock()
        self._hub = EmbeddedHub(None, self._clock)
        self._redis = EmbeddedRedis(self._clock)
        self._stack = AsyncExitStack()

    def write_config(self, text: str) -> None:
        self.file.write_text(text.replace("PORT", str(self.port)))

    async def __aenter__(self) -> Self:
        self._stack.push_async_callback(self._hub.close)
        await self._start()
        return self

    async def _start(self) -> None:
        settings = make_settings("gateway", **self._overrides)
        connections = self._connections(settings.service)
        self.gateway = Gateway(
            load_config(self.file), [LOOPBACK], settings, *connections, self._clock, account=self._account
        )
        await self.gateway.start()
        self._stack.push_async_callback(self.gateway.stop)

    async def start_another(self) -> int:
        """Start another gateway, assign it to `gateway`, and return its port."""
        text, old_port = self.file.read_text(), self.port
        self.port = free_port()
        self.file = self.file.with_name(f"gateway-{self.port}.yaml")  # the first gateway keeps watching its own file
        self.write_config(text.replace(str(old_port), "PORT"))
        services = {
            name for name, service in self.gateway.sidecar.watcher.snapshot.services.items() if service.instances
        }
        await self._start()
        for name in services:
            await self.wait_for_state(name, "ready")
        return self.port

    async def __aexit__(self, *error: object) -> None:
        await self._stack.aclose()

    def _connections(self, service: str) -> Any:
        broker = self._hub.connect(service)
        broker.secret += self.password_suffix
        return broker, self.connect_registry(), self.connect_store()

    def connect_store(self) -> RedisStore:
        return RedisStore(self._redis, mesh="default")

    def connect_registry(self) -> Any:
        return RedisRegistry(self._redis, mesh="default")

    async def declare_queue(self, name: str) -> None:
        """Declare the queue of an external AMQP worker."""
        broker = self._hub.connect("worker")
        await broker.open()
        self._stack.push_async_callback(broker.close)
        await broker.declare(Topology(queues=(QueueSpec(name, ()),)))

    async def start_service(self, name: str, handler: HttpHandler = echo, **overrides: str) -> Sidecar:
        """Start a service, and wait until the gateway sees it as ready."""
        _, port = await self._stack.enter_async_context(running_server(handler))
        return await self.start_sidecar(name, port, **overrides)

    async def start_sidecar(self, name: str, port: int, **overrides: str) -> Sidecar:
        """Like `start_service`, for an app that already listens on `port`."""
        settings = make_settings(name, app_port=str(port), **overrides)
        sidecar = Sidecar(settings, *self._connections(settings.service), self._clock)
        await sidecar.start()
        self._stack.push_async_callback(sidecar.stop)
        await until(lambda: self._is_ready(settings))
        return sidecar

    def _is_ready(self, settings: Settings) -> bool:
        """Return whether the gateway sees this very instance as ready. Its service may have others."""
        instances = self.gateway.sidecar.watcher.snapshot.get_instances(settings.service)
        return any(instance.id == settings.instance and instance.state is InstanceState.READY for instance in instances)

    async def wait_for_status(self, status: int, head: str = "GET /") -> None:
        async def has_status() -> bool:
            return (await self.request(head)).status == status

        await poll_until(has_status)

    async def wait_for_state(self, name: str, state: str = "") -> None:
        """Wait until the gateway sees an instance in this state, or none at all."""

        def has_state() -> bool:
            service = self.gateway.sidecar.watcher.snapshot.services.get(name)
            states = [] if service is None else [instance.state.value for instance in service.instances]
            return state in states if state else service is not None and not states

        await until(has_state)

    async def request(self, head: str, body: bytes = b"", port: int | None = None) -> RawResponse:
        """Send a request. `head` is the request line without the HTTP version, followed by any header lines."""
        line, *headers = head.split("\n")
        if not any(header.lower().startswith("host:") for header in headers):
            headers.append("Host: shop.example")
        if body:
            headers.append(f"Content-Length: {len(body)}")
        async with connected(port or self.port) as peer:
            peer.send("\r\n".join([f"{line} HTTP/1.1", *headers, "", ""]).encode() + body)
            return await peer.read_response(line.split()[0].encode())


async def poll_until(condition: Callable[[], Awaitable[object]]) -> None:
    """Poll until `condition` is true. The gateway checks its files for changes once a second."""
    async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
        while not await condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.05)
