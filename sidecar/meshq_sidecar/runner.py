"""Runs one sidecar or one gateway, with the adapters that its settings name, until SIGTERM."""

import asyncio
import ctypes
import gc
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

import uvloop

from meshq import logs
from meshq.adapters import factory
from meshq.adapters.clock import SystemClock
from meshq.adapters.lock import StorageUnavailableError
from meshq.core.scaling.deployment import KubernetesApiError
from meshq.interfaces import Broker, Clock, Registry, Store, Tracer
from meshq.settings import EXIT_INVALID_SETTINGS, Settings
from meshq.settings.ignored import find_ineffective_settings, find_unknown_variables, log_warnings
from meshq.settings.loader import make_password_reader
from meshq.tasks import create_shutdown_event
from meshq_sidecar.api.listeners import PortUnavailableError
from meshq_sidecar.app import Sidecar, create_tracer

logger = logging.getLogger(__name__)

M_MMAP_THRESHOLD = -3
"""From malloc.h, for mallopt(3)."""
MMAP_THRESHOLD_BYTES = 128 * 1024
"""Bytes. glibc returns blocks of at least this size to the system as soon as they are freed. This is its initial
threshold, and also the size of the largest AMQP frame."""

TRIM_INTERVAL_SECONDS = 30


class Component(Protocol):
    """A sidecar, or a program that contains one."""

    async def start(self) -> None:
        """Raises PortUnavailableError, KubernetesApiError."""

    async def drain(self) -> None: ...
    async def stop(self) -> None: ...


class ComponentFactory(Protocol):
    def __call__(
        self,
        settings: Settings,
        broker: Broker,
        registry: Registry,
        store: Store,
        clock: Clock,
        *,
        tracer: Tracer | None,
    ) -> Component: ...


def run(settings: Settings, create_component: ComponentFactory = Sidecar, name: str = "meshq-sidecar") -> int:
    """Returns the exit code."""
    logs.configure_logging(settings.log_level, settings.log_format)
    log_warnings([*find_unknown_variables(os.environ), *find_ineffective_settings(settings)])
    _pin_mmap_threshold()
    return uvloop.run(_run(settings, create_component, name))


@contextmanager
def _without_opentelemetry() -> Iterator[None]:
    """If redis-py finds OpenTelemetry, it loads the SDK for metrics, which meshq never uses. That costs 2 MB and a
    tenth of the start."""
    loaded = sys.modules.setdefault("opentelemetry", None)  # type: ignore[arg-type]  # None makes an import fail
    try:
        yield
    finally:
        if not loaded:
            del sys.modules["opentelemetry"]


def _freeze_and_tune_gc() -> None:
    """Modules and constants stay for ever. Without `freeze` the collector would look at them again and again, because
    each message makes more containers than it frees before its reply comes."""
    gc.freeze()
    gc.set_threshold(10_000, 20, 50)
    gc.enable()


def _pin_mmap_threshold() -> None:
    """Keep glibc from raising its threshold when the first large block is freed. Later large blocks would then come
    from the heap, which cannot shrink below a small block that lies behind them."""
    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)


def _trim_heap_periodically() -> None:
    """Trim the heap periodically: glibc keeps free memory between used blocks, as after thousands of connections."""
    with suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
        asyncio.get_running_loop().call_later(TRIM_INTERVAL_SECONDS, _trim_heap_periodically)


async def _run(settings: Settings, create_component: ComponentFactory, name: str) -> int:
    stop = create_shutdown_event()
    clock = SystemClock()
    tls = (settings.tls_ca, settings.tls_cert, settings.tls_key)
    try:
        client_name = f"meshq {settings.service} {settings.instance}"
        reload_broker_url = make_password_reader(os.environ, "MESHQ_BROKER_URL", "brokerUrl")
        reload_registry_url = make_password_reader(os.environ, "MESHQ_REGISTRY_URL", "registryUrl")
        broker = factory.create_broker(
            settings.broker_url, client_name, settings.service, clock, tls, reload_broker_url
        )
        with _without_opentelemetry():
            registry = factory.create_registry(settings.registry_url, settings.mesh, clock, tls, reload_registry_url)
        store = factory.create_store(settings.registry_url, settings.mesh, clock, tls, reload_registry_url)
        component = create_component(settings, broker, registry, store, clock, tracer=create_tracer(settings, clock))
    except (ValueError, OSError, StorageUnavailableError) as error:
        print(f"{name}: {error}", file=sys.stderr)
        return EXIT_INVALID_SETTINGS
    _freeze_and_tune_gc()
    _trim_heap_periodically()
    try:
        await component.start()
    except (PortUnavailableError, KubernetesApiError) as startup_error:
        print(f"{name}: {startup_error}", file=sys.stderr)
        return EXIT_INVALID_SETTINGS
    await stop.wait()
    logger.info("stopping after a drain")
    await component.drain()
    await component.stop()
    return 0
