"""The fixture of the SDK contract tests: a calling sidecar (`checkout`) and one that serves app.py.

They use either the embedded broker, or RabbitMQ and Redis. Everything runs on one event loop in a background thread,
because the tests' own loops are short-lived.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, NamedTuple

import uvloop

from meshq import Mesh, ServiceView, SyncJob, SyncMesh, backends
from meshq.broker.embedded.broker import EmbeddedHub
from meshq.control.dead_letters.manager import DeadLetterManager
from meshq.control.dead_letters.views import DeadLetterFilter
from meshq.core.protocol.declarations import dead_letter_topology, shared_topology
from meshq.core.registry.instances import Snapshot
from meshq.interfaces import Broker, Clock, QueueStats, Registry, Store
from meshq.messaging.durable.send import DurableSender
from meshq.messaging.publisher import Publisher
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import SystemClock
from meshq.settings import load_settings, with_instance_defaults
from meshq.store.client import RedisStore
from meshq_sidecar.app import Sidecar
from tests.contract.sdk.app import HandlerGates, Observations, build_orders_service
from tests.support.servers.processes import free_port

APIS = ("async", "sync")
TOPIC = "orders.v2"
TIMEOUT_SECONDS = 90


class AdapterFactories(NamedTuple):
    """Factories for the adapters that each sidecar uses."""

    broker: Callable[[str], Broker]
    registry_and_store: Callable[[], tuple[Registry, Store]]
    close: Callable[[], Coroutine[Any, Any, None]]
    max_body_bytes: int
    """The maximum body size."""


def embedded_adapters(clock: Clock) -> AdapterFactories:
    hub = EmbeddedHub(None, clock)
    redis = EmbeddedRedis(clock)
    return AdapterFactories(
        hub.connect, lambda: (RedisRegistry(redis, "sdk"), RedisStore(redis, "sdk")), hub.close, 4 * 2**20
    )


def external_adapters(broker_url: str, registry_url: str, clock: Clock) -> AdapterFactories:
    async def close() -> None:
        """Do nothing: the adapters stay open."""

    return AdapterFactories(
        lambda service: backends.create_broker(broker_url, f"sdk {service}", service, clock, (None, None, None)),
        lambda: backends.create_registry_and_store(registry_url, "sdk", clock),
        close,
        500_000,
    )


class SidecarPair:
    """Two sidecars on their own event loop, created with `sidecar_pair`. `run` executes a coroutine on that loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, adapters_factory: Callable[[Clock], AdapterFactories]) -> None:
        self.seen = Observations()
        self.gates = HandlerGates()
        self.urls = {service: f"http://127.0.0.1:{free_port()}" for service in ("checkout", "orders")}
        self._adapters_factory = adapters_factory
        self._loop = loop

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(TIMEOUT_SECONDS)

    @asynccontextmanager
    async def lifespan(self) -> AsyncIterator[None]:
        clock = SystemClock()
        servers = self._adapters_factory(clock)
        self.max_body_bytes = servers.max_body_bytes
        sidecars = [await self._sidecar(servers, clock, service) for service in self.urls]
        mesh, blocking = Mesh(self.urls["orders"]), SyncMesh(self.urls["orders"])
        self.client = servers.broker("desk")
        await self.client.open()
        self.dead_letters = await _dead_letters(self.client, clock)
        try:
            async with build_orders_service(mesh, blocking, self.seen, self.gates).serving():
                async with Mesh(self.urls["checkout"]) as caller:
                    async for view in caller.watch("orders"):
                        if view.ready:
                            break
                yield
        finally:
            await asyncio.to_thread(blocking.close)
            for sidecar in sidecars:
                await sidecar.drain()
                await sidecar.stop()
            await self.client.close()
            await servers.close()

    async def _sidecar(self, servers: AdapterFactories, clock: Clock, service: str) -> Sidecar:
        environment = {
            "MESHQ_SERVICE": service,
            "MESHQ_SERVICE_VERSION": "2.0.0",
            "MESHQ_BROKER_URL": "embedded:",
            "MESHQ_REGISTRY_URL": "embedded:",
            "MESHQ_PORT": self.urls[service].rpartition(":")[2],
            "MESHQ_ADMIN_PORT": str(free_port()),
            "MESHQ_DNS_PORT": str(free_port()),
            "MESHQ_APP_CONCURRENCY": "64",
            "MESHQ_RETRY": "2:1s",
            "MESHQ_DRAIN_TIMEOUT": "5s",
        }
        settings = with_instance_defaults(load_settings(environment))
        sidecar = Sidecar(settings, servers.broker(service), *servers.registry_and_store(), clock)
        await sidecar.start()
        return sidecar

    async def dead_letter(self, call_id: str) -> dict[str, Any]:
        """Wait for the call to be dead-lettered, and return the dead letter's details."""
        while True:
            for row in (await self.dead_letters.list_summaries(TOPIC, DeadLetterFilter())).rows:
                if row["id"] == call_id:
                    return row
            await asyncio.sleep(0.02)


async def _dead_letters(client: Broker, clock: Clock) -> DeadLetterManager:
    await client.declare(shared_topology() + dead_letter_topology(TOPIC))

    async def get_snapshot() -> Snapshot:
        return Snapshot(1, {})

    async def list_queues() -> list[QueueStats]:
        return []

    publisher = DurableSender(Publisher(client, clock))
    return DeadLetterManager(client, clock, publisher.send, get_snapshot, list_queues)


@contextmanager
def sidecar_pair(adapters_factory: Callable[[Clock], AdapterFactories]) -> Iterator[SidecarPair]:
    runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    loop = runner.get_loop()
    thread = threading.Thread(target=loop.run_forever, name="pair")
    thread.start()
    pair = SidecarPair(loop, adapters_factory)
    lifespan = pair.lifespan()
    try:
        pair.run(lifespan.__aenter__())
        try:
            yield pair
        finally:
            pair.gates.release()
            pair.run(lifespan.__aexit__(None, None, None))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        runner.close()  # also cancels remaining tasks, whose collection would log an error in a later test


# --- Running one suite against Mesh and SyncMesh ---


class SdkClients:
    """A sidecar pair and the client API under test. `mesh` returns an async client backed by Mesh or SyncMesh."""

    def __init__(self, pair: SidecarPair, api: str) -> None:
        self.pair = pair
        self.api = api

    @property
    def seen(self) -> Observations:
        return self.pair.seen

    @asynccontextmanager
    async def mesh(self, service: str = "checkout") -> AsyncIterator[Any]:
        url = self.pair.urls[service]
        if self.api == "async":
            async with Mesh(url) as mesh:
                yield mesh
        else:
            with SyncMesh(url) as blocking:
                yield ThreadedSyncMesh(blocking)
                await asyncio.to_thread(blocking.close)

    async def dead_letter(self, call_id: str) -> dict[str, Any]:
        return await asyncio.to_thread(self.pair.run, self.pair.dead_letter(call_id))


class ThreadedSyncMesh:
    """An async wrapper that runs each method of a SyncMesh, or of an object that it returns, in a thread."""

    def __init__(self, inner: SyncMesh | SyncJob) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._inner, name)
        if not callable(attribute):
            return attribute

        async def call(*arguments: Any, **kwargs: Any) -> Any:
            result = await asyncio.to_thread(attribute, *arguments, **kwargs)
            return ThreadedSyncMesh(result) if isinstance(result, SyncJob) else result

        return call

    def job(self, call_id: str, returns: Any = Any) -> ThreadedSyncMesh:
        assert isinstance(self._inner, SyncMesh)
        return ThreadedSyncMesh(self._inner.job(call_id, returns))

    async def watch(self, service: str) -> AsyncIterator[ServiceView]:
        assert isinstance(self._inner, SyncMesh)
        changes = self._inner.watch(service)
        try:
            while True:
                yield await asyncio.to_thread(next, changes)
        finally:
            await asyncio.to_thread(changes.close)  # type: ignore[attr-defined]  # a generator
