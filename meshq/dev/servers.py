"""Connects `meshq dev` to its broker and registry (embedded or external), and creates the sidecars.

An embedded server is an in-process replacement that keeps its data in `.meshq/`. `EmbeddedHub` replaces RabbitMQ, and
`EmbeddedRedis` replaces Redis. Each sidecar has its own clients, as it does for external servers.
"""

import os
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from meshq import backends
from meshq.broker.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.control import SERVICE
from meshq.control.app import build_management_reader, build_mesh
from meshq.control.mesh import ControlledMesh, ListQueues
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS
from meshq.dev.output import current_label
from meshq.dev.plan import GATEWAY_HOST, Plan, PlannedGateway, PlannedReplica
from meshq.interfaces import Broker, Clock, Delivery, QueueStats, Registry, Store
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.tls import ClientTlsFiles
from meshq.settings import Settings, with_instance_defaults
from meshq.settings.servers import tls_files
from meshq.store.client import RedisStore
from meshq_sidecar.app import Sidecar, create_tracer

if TYPE_CHECKING:
    from meshq.gateway.app import Gateway


EMBEDDED_MESH_NAME = "default"
"""The name in the embedded Redis's keys. A renamed mesh keeps its queued jobs, so it must also keep their records."""
EMBEDDED_STATS_INTERVAL_SECONDS = 1.0
"""Sampling interval for the embedded broker, whose statistics are always current."""


class Backends(NamedTuple):
    """The broker and registry connections of `meshq dev`, and factories for its sidecars and gateway."""

    mesh: ControlledMesh
    """The control API's access to the mesh."""
    make_sidecar: Callable[[PlannedReplica], Sidecar]
    """Creates a replica's sidecar. Can raise `StorageUnavailableError`, `ValueError` or `OSError`."""
    make_gateway: Callable[[PlannedGateway], Gateway]
    registry: Registry
    """The registry connection of `meshq dev` itself; each sidecar has a separate one."""
    list_queues: ListQueues
    stats_interval: float
    """Time between updates of the queue statistics, in seconds."""


def connect(plan: Plan, state_dir: Path, clock: Clock, stack: AsyncExitStack) -> Backends:
    """Create the embedded servers, or the clients for external ones.

    Args:
        plan: Specifies the broker and the registry.
        state_dir: The directory for the embedded servers' files.
        clock: Source of monotonic and mesh time.
        stack: Shuts down the embedded servers when it is closed.

    Raises:
        StorageUnavailableError: An embedded server's file is locked or unusable.
        ValueError: A URL is invalid.
        OSError: A file cannot be accessed.
    """
    own_tls_files = _choose_own_tls_files(plan)
    embedded_hub = None
    embedded_redis = None
    if plan.broker == "embedded:":
        embedded_hub = EmbeddedHub(state_dir / "broker.db", clock)
        stack.push_async_callback(embedded_hub.close)
    if plan.registry == "embedded:":
        embedded_redis = EmbeddedRedis(clock, state_dir / "registry.db")
        stack.push_async_callback(embedded_redis.shutdown)

    def make_registry() -> Registry:
        if embedded_redis is not None:
            return RedisRegistry(embedded_redis, EMBEDDED_MESH_NAME)
        return backends.create_registry(plan.registry, plan.mesh, clock, own_tls_files)

    def make_registry_and_store(files: ClientTlsFiles) -> tuple[Registry, Store]:
        if embedded_redis is not None:
            return RedisRegistry(embedded_redis, EMBEDDED_MESH_NAME), RedisStore(embedded_redis, EMBEDDED_MESH_NAME)
        return backends.create_registry_and_store(plan.registry, plan.mesh, clock, files)

    def make_sidecar_or_gateway[T](constructor: Callable[..., T], settings: Settings, label: str) -> T:
        """Create a sidecar or a gateway, which take the same arguments. `label` prefixes its log lines."""
        settings = with_instance_defaults(settings)
        files = _get_tls_files(settings)
        if embedded_hub is not None:
            sidecar_broker: Broker = _LabelledBroker(embedded_hub, settings.service, label)
        else:
            name = f"meshq {settings.service} {settings.instance}"
            sidecar_broker = backends.create_broker(plan.broker, name, settings.service, clock, files)
        registry, store = make_registry_and_store(files)
        return constructor(settings, sidecar_broker, registry, store, clock, tracer=create_tracer(settings, clock))

    def make_sidecar(spec: PlannedReplica) -> Sidecar:
        constructor = partial(Sidecar, is_autoscaled=spec.app.scale is not None)
        return make_sidecar_or_gateway(constructor, spec.settings, spec.label)

    def make_gateway(planned_gateway: PlannedGateway) -> Gateway:
        from meshq.gateway.app import Gateway  # imported lazily: it needs optional packages

        constructor = partial(Gateway, planned_gateway.loaded_config, (GATEWAY_HOST,))
        return make_sidecar_or_gateway(constructor, planned_gateway.settings, label=planned_gateway.settings.service)

    if embedded_hub is not None:
        control_broker: Broker = embedded_hub.connect(SERVICE)
        list_queues = _make_queue_lister(embedded_hub)
        list_bindings = embedded_hub.bindings
        stats_interval = EMBEDDED_STATS_INTERVAL_SECONDS
    else:
        control_broker = backends.create_broker(plan.broker, "meshq control", SERVICE, clock, own_tls_files)
        management_url = os.environ.get("MESHQ_MANAGEMENT_URL", "")
        management = build_management_reader(plan.broker, management_url, clock, own_tls_files)
        list_queues = management.queues
        list_bindings = management.bindings
        stats_interval = SAMPLE_INTERVAL_SECONDS
    blob_store = backends.create_blob_store(plan.blob_url, plan.mesh)
    control_registry, control_store = make_registry_and_store(own_tls_files)
    mesh = build_mesh(
        broker=control_broker,
        registry=control_registry,
        list_queues=list_queues,
        clock=clock,
        sample_interval=stats_interval,
        blob_store=blob_store,
        store=control_store,
        list_bindings=list_bindings,
    )
    if embedded_redis is not None:
        mesh.history_started_ms = embedded_redis.get_created_ms()
    return Backends(
        mesh=mesh,
        make_sidecar=make_sidecar,
        make_gateway=make_gateway,
        registry=make_registry(),
        list_queues=list_queues,
        stats_interval=stats_interval,
    )


def _choose_own_tls_files(plan: Plan) -> ClientTlsFiles:
    """Return the files for the runner's own connections: those in the environment, or else those of a sidecar."""
    environment_files = tls_files(os.environ)
    if not any(environment_files):
        for spec in plan.replicas:
            sidecar_files = _get_tls_files(spec.settings)
            if any(sidecar_files):
                return sidecar_files
    return environment_files


def _get_tls_files(settings: Settings) -> ClientTlsFiles:
    return settings.tls_ca, settings.tls_cert, settings.tls_key


def _make_queue_lister(hub: EmbeddedHub) -> ListQueues:
    async def list_queues() -> list[QueueStats]:
        return hub.stats(hub.queue_names)

    return list_queues


class _LabelledBroker(EmbeddedBroker):
    """An embedded broker whose consumers log under their own app's label.

    Deliveries would otherwise run in the sender's context, and log under its label.
    """

    def __init__(self, hub: EmbeddedHub, user: str, label: str) -> None:
        super().__init__(hub, user)
        self._label = label

    def _wrap_consumer(self, on_delivery: Callable[[Delivery], None]) -> Callable[[Delivery], None]:
        def deliver(delivery: Delivery) -> None:
            token = current_label.set(self._label)
            try:
                on_delivery(delivery)
            finally:
                current_label.reset(token)

        return deliver
