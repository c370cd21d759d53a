"""The broker and the registry of a run, embedded or as named in mesh.yaml, and the in-process sidecars."""

import os
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from meshq.adapters import choose
from meshq.adapters.embedded.broker import EmbeddedBroker, EmbeddedHub, EmbeddedSubscription
from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.control import SERVICE
from meshq.control.app import management, mesh_on
from meshq.control.mesh import ControlledMesh, ListQueues
from meshq.core.scaling.values import EVERY
from meshq.dev.output import speaker
from meshq.dev.plan import Plan, PlannedReplica
from meshq.ports import Broker, Clock, Delivery, QueueStats, Registry
from meshq.settings import Settings, load, with_instance
from meshq.settings.servers import tls_files
from meshq_sidecar.app import Sidecar, spans_of

AT_ONCE = 1.0
"""Seconds between two looks at the queues of this process, whose figures are always fresh."""


class Servers(NamedTuple):
    mesh: ControlledMesh
    make_sidecar: Callable[[PlannedReplica], Sidecar]
    """Raises meshq.settings.BadSettings, ValueError, OSError."""
    registry: Registry
    """The runner's own connection."""
    list_queues: ListQueues
    count_every: float
    """Seconds after which the queues have new figures."""


def connect(plan: Plan, folder: Path, clock: Clock, stack: AsyncExitStack) -> Servers:
    """Embedded servers have their files in `folder`, and end with `stack`. Raises meshq.adapters.lock.Unusable,
    ValueError, OSError."""
    tls = tls_files(os.environ)
    hub = known = store = None
    if plan.broker == "embedded:":
        hub = EmbeddedHub(folder / "broker.db", clock)
        stack.push_async_callback(hub.close)
    if plan.registry == "embedded:":
        known = EmbeddedRegistry(clock, folder / "registry.json")
        store = EmbeddedStore(clock, folder / "store.db")
        stack.push_async_callback(store.end)

    def registry() -> Registry:
        return known or choose.registry(plan.registry, plan.mesh, clock, tls)

    def broker(name: str) -> Broker:
        return hub.connect(SERVICE) if hub is not None else choose.broker(plan.broker, name, SERVICE, clock, tls)

    def make_sidecar(unit: PlannedReplica) -> Sidecar:
        settings = with_instance(settings_of(unit))
        if hub is not None:
            own: Broker = _LabelledBroker(hub, settings.service, unit.label)
        else:
            name = f"meshq {settings.service} {settings.instance}"
            own = choose.broker(plan.broker, name, settings.service, clock, tls)
        kept = store or choose.store(plan.registry, plan.mesh, clock, tls)
        return Sidecar(settings, own, registry(), kept, clock, spans=spans_of(settings, clock))

    if hub is not None:
        list_queues, every = _counted(hub), AT_ONCE
    else:
        list_queues, every = management(plan.broker, os.environ.get("MESHQ_MANAGEMENT_URL", ""), clock), EVERY
    mesh = mesh_on(broker("meshq control"), registry(), list_queues, clock, every)
    return Servers(mesh, make_sidecar, registry(), list_queues, every)


def _counted(hub: EmbeddedHub) -> ListQueues:
    async def list_queues() -> list[QueueStats]:
        return hub.stats(hub.queue_names)

    return list_queues


def settings_of(unit: PlannedReplica) -> Settings:
    """Raises BadSettings."""
    return replace(load(unit.sidecar_environment), intercept=dict(unit.intercept))


class _LabelledBroker(EmbeddedBroker):
    """Makes consumers log under their own app's label. Deliveries would otherwise run in the sender's context."""

    def __init__(self, hub: EmbeddedHub, user: str, label: str) -> None:
        super().__init__(hub, user)
        self._label = label

    def subscribe(
        self,
        queue: str,
        prefetch: int,
        on_delivery: Callable[[Delivery], None],
        *,
        offset: int | str | None = None,
        in_order: bool = False,
    ) -> EmbeddedSubscription:
        def deliver(delivery: Delivery) -> None:
            token = speaker.set(self._label)
            try:
                on_delivery(delivery)
            finally:
                speaker.reset(token)

        return super().subscribe(queue, prefetch, deliver, offset=offset, in_order=in_order)
