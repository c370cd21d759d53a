"""The broker and the registry of a run, embedded or as named in mesh.yaml, and the in-process sidecars."""

import os
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

from meshq.adapters import factory as choose
from meshq.adapters.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.adapters.tls import Files
from meshq.control import SERVICE
from meshq.control.app import management, mesh_on
from meshq.control.mesh import ControlledMesh, ListQueues
from meshq.core.scaling.model import EVERY
from meshq.dev.output import speaker
from meshq.dev.plan import Plan, PlannedReplica
from meshq.interfaces import Broker, Clock, Delivery, QueueStats, Registry
from meshq.settings import Settings, with_instance
from meshq.settings.servers import tls_files
from meshq_sidecar.app import Sidecar, spans_of

AT_ONCE = 1.0
"""Seconds between two looks at the queues of this process, whose figures are always fresh."""


class Servers(NamedTuple):
    mesh: ControlledMesh
    make_sidecar: Callable[[PlannedReplica], Sidecar]
    """Raises meshq.adapters.lock.Unusable, ValueError, OSError."""
    registry: Registry
    """The runner's own connection."""
    list_queues: ListQueues
    count_every: float
    """Seconds after which the queues have new figures."""


def connect(plan: Plan, folder: Path, clock: Clock, stack: AsyncExitStack) -> Servers:
    """Embedded servers have their files in `folder`, and end with `stack`. Raises meshq.adapters.lock.Unusable,
    ValueError, OSError."""
    # The runner's own connections need the same certificates as the sidecars' if the environment names none.
    candidates = (tls_files(os.environ), *(_tls_files(unit.settings) for unit in plan.units))
    tls = next(filter(any, candidates), candidates[0])
    hub = known = store = None
    if plan.broker == "embedded:":
        hub = EmbeddedHub(folder / "broker.db", clock)
        stack.push_async_callback(hub.close)
    if plan.registry == "embedded:":
        known = EmbeddedRegistry(clock, folder / "registry.json")
        store = EmbeddedStore(clock, folder / "store.db")
        stack.push_async_callback(store.end)

    def registry(files: Files = tls) -> Registry:
        return known or choose.registry(plan.registry, plan.mesh, clock, files)

    def broker(name: str) -> Broker:
        return hub.connect(SERVICE) if hub is not None else choose.broker(plan.broker, name, SERVICE, clock, tls)

    def make_sidecar(unit: PlannedReplica) -> Sidecar:
        settings = with_instance(unit.settings)
        files = _tls_files(settings)
        if hub is not None:
            own: Broker = _LabelledBroker(hub, settings.service, unit.label)
        else:
            name = f"meshq {settings.service} {settings.instance}"
            own = choose.broker(plan.broker, name, settings.service, clock, files)
        kept = store or choose.store(plan.registry, plan.mesh, clock, files)
        return Sidecar(settings, own, registry(files), kept, clock, spans=spans_of(settings, clock))

    if hub is not None:
        list_queues, every = _counted(hub), AT_ONCE
    else:
        list_queues, every = management(plan.broker, os.environ.get("MESHQ_MANAGEMENT_URL", ""), clock), EVERY
    mesh = mesh_on(broker("meshq control"), registry(), list_queues, clock, every)
    return Servers(mesh, make_sidecar, registry(), list_queues, every)


def _tls_files(settings: Settings) -> Files:
    return settings.tls_ca, settings.tls_cert, settings.tls_key


def _counted(hub: EmbeddedHub) -> ListQueues:
    async def list_queues() -> list[QueueStats]:
        return hub.stats(hub.queue_names)

    return list_queues


class _LabelledBroker(EmbeddedBroker):
    """Makes consumers log under their own app's label. Deliveries would otherwise run in the sender's context."""

    def __init__(self, hub: EmbeddedHub, user: str, label: str) -> None:
        super().__init__(hub, user)
        self._label = label

    def _wrap_consumer(self, on_delivery: Callable[[Delivery], None]) -> Callable[[Delivery], None]:
        def deliver(delivery: Delivery) -> None:
            token = speaker.set(self._label)
            try:
                on_delivery(delivery)
            finally:
                speaker.reset(token)

        return deliver
