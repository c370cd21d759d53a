"""The mesh of one test: its pods, servers, control plane and event loop."""

import asyncio
import gc
import inspect
import logging
import os
import random
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

import meshq_sidecar.app
from meshq import backends
from meshq.broker.embedded.broker import EmbeddedHub
from meshq.broker.embedded.delivery import ConsumerState, EmbeddedDelivery, QueuedMessage
from meshq.broker.rabbitmq import frames
from meshq.broker.rabbitmq.delivery import AmqpDelivery
from meshq.control import SERVICE as CONTROL_USER
from meshq.control.app import ControlServer, build_management_reader, build_mesh
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.names import qualify
from meshq.core.protocol.declarations import Binding
from meshq.interfaces import Broker, Publication, PublishOutcome, QueueStats
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import ManualClock, SystemClock
from meshq.runtime.tls import SYSTEM_TLS_FILES
from meshq.scaling.sampling.sampler import Sampler
from meshq.store.client import RedisStore
from meshq_sidecar.capture import rules
from tests.support.harness import cli
from tests.support.harness.cli import CliResult
from tests.support.harness.faults import Disk, FaultInjector
from tests.support.harness.http import App, Response, fetch
from tests.support.harness.network import Network
from tests.support.harness.pod import Pod
from tests.support.harness.redis import ClientProxy, EndpointProxy
from tests.support.servers.rabbitmq import Cluster
from tests.support.virtual_time import VirtualLoop

VIRTUAL_WAIT_TIMEOUT_SECONDS, REAL_WAIT_TIMEOUT_SECONDS = 600.0, 60.0
"""Seconds after which waiting for one event fails the test."""
VIRTUAL_TEST_TIMEOUT_SECONDS, REAL_TEST_TIMEOUT_SECONDS = 2 * 24 * 3600.0, 240.0
"""Seconds after which the whole test fails."""


class QueueDepth(NamedTuple):
    ready: int
    in_flight: int


class NativeDelivery(EmbeddedDelivery):
    """Delivers `Publication.native_properties` (native AMQP properties), which the embedded broker ignores."""

    def __init__(self, entry: QueuedMessage, holder: ConsumerState, body: bytes) -> None:
        super().__init__(entry, holder, body)
        self._native = None
        if entry.publication.native_properties is not None:
            wire = frames.encode_publication(replace(entry.publication, body=b""), 1, False, "", "", 0, 2**17)
            header = wire[frames.peek_frame_size(wire, 0) + 7 : -1]
            raw = frames.RawDelivery(tag=0, redelivered=False, exchange=b"", routing_key=b"", header=header, body=body)
            self._native = AmqpDelivery(raw, self.queue)
            self.content_type, self.encoded_properties = self._native.content_type, self._native.encoded_properties

    def properties(self) -> dict[str, Any]:
        embedded, native = super().properties(), self._native.properties() if self._native else {}
        headers = embedded.get("headers", {}) | native.get("headers", {})
        return embedded | native | ({"headers": headers} if headers else {})


class Harness:
    """A mesh for one test. Use the fixture `harness` in an `async def` test.

    Time passes whenever the test waits: `asyncio.sleep(300)` returns at once, after five minutes of mesh time. An
    exception that a sidecar logs, or that reaches the event loop, fails the test.

    Args:
        rabbitmq: A real RabbitMQ to use instead of the embedded broker. Time is then real too.
        vhost: The mesh's virtual host on it.
    """

    def __init__(self, rabbitmq: Cluster | None = None, vhost: str = "") -> None:
        self.rabbitmq, self.vhost = rabbitmq, vhost
        self.virtual = rabbitmq is None
        self.logins: Mapping[str, tuple[str, str]] = {}
        """RabbitMQ user name and password by service. Other services connect as the administrator."""
        self.clock = ManualClock() if self.virtual else SystemClock()
        self.pods: list[Pod] = []
        self.faults = FaultInjector(self)
        self.logs: list[logging.LogRecord] = []
        """The records that meshq has logged at level INFO and above."""
        self.on_log: Callable[[logging.LogRecord], None] = self.logs.append
        self.exceptions: list[BaseException] = []
        """Unhandled exceptions. A test that expects one removes it."""
        self.jitter = 0.0
        """The random number, from 0 to 1, that lengthens every retry delay by up to a fifth."""
        self.broker_limits: dict[str, int] = {}
        """Limits of the embedded broker, such as `max_messages` or `max_message_bytes`. Set them before the first pod."""
        self.retention = RetentionLimits()
        """The store's quotas and TTLs in later pods."""
        self.store_url = ""
        """A real Redis for the store of later pods."""
        self.simulates_remote_redis = False
        """Whether later clients time out and skip registry changes, as with a real Redis. `sync` does not work then."""
        self.restricts_stats = False
        """Whether later pods on the embedded broker read queue depths from the registry, as on RabbitMQ 4.2.6."""
        self.broker_address = ""
        """The `host:port` of a proxy through which later pods reach RabbitMQ."""
        self.control_options: dict[str, Any] = {}
        """Keyword arguments of `ControlServer`, such as `access` or `tokens`. Set them before the first control request."""
        self.blob_url = ""
        """MESHQ_BLOB_URL of all later pods and of the control API. Set it before the first control request."""
        self.sdk_cleanup = AsyncExitStack()
        """SDK clients and services, which are closed before the pods stop."""
        self._cleanup = AsyncExitStack()
        self._wait_timeout = VIRTUAL_WAIT_TIMEOUT_SECONDS if self.virtual else REAL_WAIT_TIMEOUT_SECONDS
        self._pod_counts = Counter[str]()
        self._tasks: list[asyncio.Task[Any]] = []
        self._hub: EmbeddedHub | None = None
        self._clients: dict[str, Broker] = {}
        self._control_port: int | None = None

    # --- pods ---------------------------------------------------------------------------------------------------------

    async def start(self, service: str, version: str = "1.0.0", *, user: str = "", **settings: str) -> Pod:
        """Start a pod with an application, and return when it is ready and every sidecar knows that.

        Args:
            user: The sidecar's broker user. By default it is the service's name, so the broker authenticates it.
            settings: Environment variables of the sidecar: `MESHQ_RETRY="3:1s,5s"`.

        Raises:
            InvalidSettingsError: A setting is invalid.
        """
        pod = self.create(service, version, user=user, **settings)
        await pod.app.start()
        return await self._start(pod)

    async def start_client(self, service: str, version: str = "1.0.0", *, user: str = "", **settings: str) -> Pod:
        """Like `start`, without `MESHQ_APP_PORT`: the pod only calls out, or serves with the SDK."""
        return await self._start(self.create(service, version, user=user, app=False, **settings))

    def create(self, service: str, version: str = "1.0.0", *, user: str = "", app: bool = True, **settings: str) -> Pod:
        """Create a pod without starting it, for tests of startup: call `pod.start()` and `pod.app.start()`."""
        self._pod_counts[service] += 1
        application = App(self.network, self._wait_timeout) if app else None
        environment = {
            "MESHQ_SERVICE": service,
            "MESHQ_SERVICE_VERSION": version,
            "MESHQ_INSTANCE": f"{service}-{self._pod_counts[service]}",
            "MESHQ_BROKER_URL": self.rabbitmq.url(self.vhost) if self.rabbitmq else "embedded:",
            "MESHQ_REGISTRY_URL": "embedded:",
            **{
                f"MESHQ_{name}": str(self.network.new_port())
                for name in ("PORT", "ADMIN_PORT", "DNS_PORT", "PEER_PORT")
            },
            **({"MESHQ_APP_PORT": str(application.port)} if application else {}),
            **({"MESHQ_BLOB_URL": self.blob_url} if self.blob_url else {}),
            **settings,
        }
        user = user or qualify(service, settings.get("MESHQ_NAMESPACE", ""))
        self.pods.append(Pod(self, environment, user, application))
        return self.pods[-1]

    async def _start(self, pod: Pod) -> Pod:
        await pod.start()
        await self.until(pod.is_ready)
        await self.sync()
        return pod

    # --- time ---------------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """The event loop's time, in seconds."""
        return self.clock.monotonic()

    @property
    def now_ms(self) -> int:
        """Mesh time, in Unix milliseconds, as in `Meshq-Deadline`."""
        return self.clock.mesh_ms()

    async def settle(self) -> None:
        """Return when everything that is due now has happened. On a real broker, use `until` instead."""
        await asyncio.sleep(1e-6)

    async def until[T](self, condition: Callable[[], T | Awaitable[T]]) -> T:
        """Let time pass until `condition`, which may be async, returns a true value, and return that value."""
        deadline, started_at = self.now + self._wait_timeout, self.now
        while True:
            await self.settle()
            value = condition()
            if result := await value if inspect.isawaitable(value) else value:
                return result  # type: ignore[return-value]
            assert self.now < deadline, f"the condition was still false after {self._wait_timeout:g} s"
            await asyncio.sleep(max(0.01, (self.now - started_at) / 20))

    async def sync(self) -> None:
        """Return when every sidecar that can reach the registry has its latest snapshot."""

        async def is_synced() -> bool:
            revision = await self.registry.get_revision()
            connected = (pod for pod in self.pods if pod.running and not self.faults.hit("registry outage", pod))
            return all(pod.revision == revision for pod in connected)

        await self.until(is_synced)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` in the background. It is cancelled at the end of the test."""
        task = asyncio.ensure_future(work)
        self._tasks.append(task)
        return task

    # --- the control plane --------------------------------------------------------------------------------------------

    def connect_registry(self, pod: Pod | None = None) -> Any:
        """Return a registry client of a pod, or of the control plane, which only faults without a `pod` affect."""
        registry = RedisRegistry(EndpointProxy(self, "registry", pod), mesh="default")
        return ClientProxy("registry", registry, self.faults, pod)

    def connect_store(self, pod: Pod | None = None) -> Any:
        """Like `connect_registry`, for the store."""
        endpoint = RemoteRedis(self.store_url) if self.store_url else EndpointProxy(self, "store", pod)
        store = RedisStore(endpoint, mesh="default", retention=self.retention)
        self._cleanup.push_async_callback(store.close)
        return ClientProxy("store", store, self.faults, pod)

    def _use_redis(self, redis: EmbeddedRedis) -> None:
        """Use another Redis for later pods, and for the test's own clients `registry` and `store`, which have no faults."""
        self.redis = redis
        self.registry = RedisRegistry(redis, mesh="default")
        self.store = RedisStore(redis, mesh="default")
        self._cleanup.push_async_callback(self.store.close)

    def sampler(self, **options: Any) -> Sampler:
        """Return the core of `meshq signals` for this mesh. Spawn its `run`, or await `evaluate` for one sample."""
        return Sampler(self.list_queues, self.connect_registry(), self.clock, **options)

    async def control_port(self) -> int:
        """Return the port of the control API, which starts when it is first used."""
        if self._control_port is None:
            control = self._create_control(**self.control_options)
            self._cleanup.push_async_callback(control.close)
            self._control_port = await control.start(0)
        return self._control_port

    async def start_control_replica(self, *, gets_requests: bool = False) -> AsyncExitStack:
        """Start another replica of the control API. Closing the result stops it."""
        control = self._create_control()
        replica = await self._cleanup.enter_async_context(AsyncExitStack())
        replica.push_async_callback(control.close)
        port = await control.start(0)
        if gets_requests:
            self._control_port = port
        return replica

    def _create_control(self, **options: Any) -> ControlServer:
        broker = self.connect_broker(CONTROL_USER)
        blob_store = backends.create_blob_store(self.blob_url, "default")
        store = self.connect_store()
        mesh = build_mesh(
            broker,
            self.connect_registry(),
            self.list_queues,
            self.clock,
            blob_store=blob_store,
            store=store,
            list_bindings=self.list_bindings,
        )
        options.setdefault("records_history", False)  # it would slow down every test that skips much virtual time
        return ControlServer(mesh, dict, **options)

    async def control(
        self, operation: str, *, headers: Mapping[str, str] = {}, csrf: bool = True, **options: Any
    ) -> Response:
        """Send a request to the control API, with the CSRF protection header unless `csrf` is false."""
        headers = {"Meshq-Api": "1", **headers} if csrf else headers
        return await fetch(await self.control_port(), operation, headers=headers, **options)

    async def cli(self, *arguments: str, stdin: str = "", **environment: str) -> CliResult:
        """Run `meshq` with these arguments against this mesh."""
        url = f"http://127.0.0.1:{await self.control_port()}"
        return await cli.run(arguments, stdin, {"MESHQ_CONTROL_URL": url, **environment})

    async def set_route(self, service: str, **policy: Any) -> None:
        """Replace the service's route policy, such as `allow=["checkout"]`, and wait until every sidecar has it."""
        response = await self.control(f"PUT /v1/routes/{service}", json={"service": service, **policy})
        assert response.status in (200, 201), response
        await self.sync()

    async def select_call_path(self, caller: Pod, service: str, fast_path: bool) -> None:
        """Set `fastPath`, and call the service until a call takes that path. Its app must respond."""

        async def count_calls() -> list[float]:
            return [await caller.metric(f"meshq_fast_path_{name}_total") for name in ("sent", "fallbacks")]

        async def takes_path() -> bool:
            sent, fallbacks = await count_calls()
            assert (await caller.call(service)).status == 200
            return await count_calls() == [sent + fast_path, fallbacks]

        await self.set_route(service, fastPath=fast_path)
        await self.until(takes_path)

    async def dead_letters(self, topic: str) -> list[dict[str, Any]]:
        """Return the dead letters of a topic such as `orders.v1`, as the control API shows them, oldest first."""
        await self.settle()
        response = await self.control(f"GET /v1/dead/{topic}?full=true")
        assert response.status == 200, response
        return list(response.json())

    # --- the broker ---------------------------------------------------------------------------------------------------

    @property
    def hub(self) -> EmbeddedHub:
        """The embedded broker."""
        if self._hub is None:
            self._hub = EmbeddedHub(None, self.clock, **self.broker_limits)
        return self._hub

    async def use_files(self, directory: Path) -> None:
        """Replace the embedded broker and Redis with new ones that keep their data in `directory`, as in `meshq dev`.

        No pod may be running.
        """
        await self._close_servers()
        self._clients.clear()
        self._hub = EmbeddedHub(directory / "broker.db", self.clock, **self.broker_limits)
        self._use_redis(EmbeddedRedis(self.clock, directory / "registry.db"))

    async def _close_servers(self) -> None:
        if self._hub is not None:
            await self._hub.close()
        await self.redis.shutdown()

    def connect_broker(self, user: str) -> Broker:
        """Return a new broker connection. The caller opens and closes it."""
        if self.rabbitmq is None:
            client = self.hub.connect(user)
            client.restricts_stats = self.restricts_stats and user != CONTROL_USER
            return client
        url = self.rabbitmq.url(self.vhost, *self.logins.get(user, ()))
        if self.broker_address:
            url = re.sub("@[^/]*", f"@{self.broker_address}", url)
        return backends.create_broker(url, f"harness {user}", user, self.clock, SYSTEM_TLS_FILES)

    async def broker_client(self, user: str = "operator") -> Broker:
        """Return an open broker connection without a sidecar: an external AMQP client, or an attacker."""
        if user not in self._clients:
            client = self._clients[user] = self.connect_broker(user)
            self._cleanup.push_async_callback(client.close)
            await client.open()
        return self._clients[user]

    async def publish_raw(self, publication: Publication, user: str) -> None:
        """Publish a message that no sidecar would send, and assert that the broker confirms it."""
        outcome: asyncio.Future[PublishOutcome] = asyncio.get_running_loop().create_future()
        (await self.broker_client(user)).publish(publication, outcome.set_result)
        assert await outcome is PublishOutcome.CONFIRMED

    async def depth(self, queue: str) -> QueueDepth:
        """Return the message counts of a queue such as `meshq.orders.v1.work`, after pending acknowledgements."""
        await asyncio.sleep(0.05 if self.virtual else 0.1)  # acknowledgements are batched for up to 50 ms
        (stats,) = await (await self.broker_client()).stats([queue])
        return QueueDepth(stats.ready or 0, stats.in_flight or 0)

    async def list_queues(self) -> list[QueueStats]:
        """Return the statistics of all queues, as the broker's management API does."""
        if self.faults.hit("statistics outage", None):
            raise OSError("injected statistics outage")
        if self.rabbitmq is None:
            return self.hub.stats(self.hub.queue_names)
        management = build_management_reader(self.rabbitmq.url(self.vhost), self.rabbitmq.management_url, self.clock)
        return await management.queues()

    async def list_bindings(self, exchange: str) -> list[Binding]:
        if self.rabbitmq is None:
            return await self.hub.bindings(exchange)
        management = build_management_reader(self.rabbitmq.url(self.vhost), self.rabbitmq.management_url, self.clock)
        return await management.bindings(exchange)

    # --- running a test -----------------------------------------------------------------------------------------------

    def run[T](self, test: Callable[[], Awaitable[T]], *, seed: int = 0) -> T:
        """Run `test` on a new event loop, then stop everything. In virtual time, `seed` determines all random values."""
        with pytest.MonkeyPatch.context() as patch:
            make_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.SelectorEventLoop
            if isinstance(clock := self.clock, ManualClock):
                disk = Disk(patch, self.faults)
                make_loop = lambda: VirtualLoop(clock, disk.commit)
                patch.setattr("meshq.broker.embedded.delivery.EmbeddedDelivery", NativeDelivery)
                random.seed(seed)
                patch.setattr(os, "urandom", random.Random(seed).randbytes)
                patch.setattr(random, "_urandom", os.urandom)  # the source of the module `secrets`
                patch.setattr(rules, "SOCKET_TABLES", ())  # the machine's sockets are not the pod's
                patch.setattr(rules, "had_recent_connection", lambda _: False)
            patch.setattr(meshq_sidecar.app, "read_nameservers", tuple)
            recorder = logging.Handler()
            recorder.emit = self._record  # type: ignore[method-assign]
            for name in ("meshq", "meshq_sidecar"):
                logger = logging.getLogger(name)
                patch.setattr(logger, "handlers", [recorder])
                self._cleanup.callback(logger.setLevel, logger.level)
                logger.setLevel(logging.INFO)
            with asyncio.Runner(loop_factory=make_loop) as runner:
                result = runner.run(self._run(test, patch))
        gc.collect(0)  # reports tasks whose exception was never retrieved
        if self.exceptions:
            raise BaseExceptionGroup("unhandled exceptions in the mesh", self.exceptions)
        return result

    async def _run[T](self, test: Callable[[], Awaitable[T]], patch: pytest.MonkeyPatch) -> T:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: self.exceptions.append(context.get("exception") or RuntimeError(context["message"]))
        )
        self.network = Network(patch, isolated=self.virtual)
        self._use_redis(EmbeddedRedis(self.clock))
        try:
            async with asyncio.timeout(VIRTUAL_TEST_TIMEOUT_SECONDS if self.virtual else REAL_TEST_TIMEOUT_SECONDS):
                return await test()
        finally:
            await self._close()

    async def _close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.sdk_cleanup.aclose()
        await asyncio.gather(*(pod.stop() for pod in self.pods))
        await self._cleanup.aclose()
        await self._close_servers()
        self.network.close()
        await self.settle()

    def _record(self, record: logging.LogRecord) -> None:
        self.on_log(record)
        if record.exc_info and record.exc_info[1] and record.levelno >= logging.ERROR:
            self.exceptions.append(record.exc_info[1])
