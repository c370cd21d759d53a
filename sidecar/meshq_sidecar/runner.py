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
from meshq.adapters import factory as choose
from meshq.adapters.clock import SystemClock
from meshq.adapters.lock import Unusable
from meshq.core.scaling.deployment import ClusterFault
from meshq.interfaces import Broker, Clock, Registry, Spans, Store
from meshq.settings import EXIT_BAD_SETTINGS, Settings
from meshq.settings.ignored import ineffective_settings, log_warnings, unknown_variables
from meshq.settings.loader import renewed
from meshq.tasks import told_to_stop
from meshq_sidecar.api.listeners import PortTaken
from meshq_sidecar.app import Sidecar, spans_of

logger = logging.getLogger(__name__)

M_MMAP_THRESHOLD = -3
"""From malloc.h, for mallopt(3)."""
LARGE = 128 * 1024
"""Bytes. glibc returns blocks of at least this size to the system as soon as they are freed. This is its initial
threshold, and also the size of the largest AMQP frame."""

TRIM_SECONDS = 30


class Program(Protocol):
    """A sidecar, or a program that contains one."""

    async def start(self) -> None:
        """Raises PortTaken, ClusterFault."""

    async def drain(self) -> None: ...
    async def stop(self) -> None: ...


class Make(Protocol):
    def __call__(
        self, settings: Settings, broker: Broker, registry: Registry, store: Store, clock: Clock, *, spans: Spans | None
    ) -> Program: ...


def run(settings: Settings, make: Make = Sidecar, name: str = "meshq-sidecar") -> int:
    """Returns the exit code."""
    logs.configure(settings.log_level, settings.log_format)
    log_warnings([*unknown_variables(os.environ), *ineffective_settings(settings)])
    _return_large_blocks()
    return uvloop.run(_run(settings, make, name))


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


def _collect_only_new_objects() -> None:
    """Modules and constants stay for ever. Without `freeze` the collector would look at them again and again, because
    each message makes more containers than it frees before its reply comes."""
    gc.freeze()
    gc.set_threshold(10_000, 20, 50)
    gc.enable()


def _return_large_blocks() -> None:
    """Keep glibc from raising its threshold when the first large block is freed. Later large blocks would then come
    from the heap, which cannot shrink below a small block that lies behind them."""
    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, LARGE)


def _return_small_blocks() -> None:
    """Trim the heap periodically: glibc keeps free memory between used blocks, as after thousands of connections."""
    with suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
        asyncio.get_running_loop().call_later(TRIM_SECONDS, _return_small_blocks)


async def _run(settings: Settings, make: Make, name: str) -> int:
    stop = told_to_stop()
    clock = SystemClock()
    tls = (settings.tls_ca, settings.tls_cert, settings.tls_key)
    try:
        client = f"meshq {settings.service} {settings.instance}"
        at_broker = renewed(os.environ, "MESHQ_BROKER_URL", "brokerUrl")
        at_registry = renewed(os.environ, "MESHQ_REGISTRY_URL", "registryUrl")
        broker = choose.broker(settings.broker_url, client, settings.service, clock, tls, at_broker)
        with _without_opentelemetry():
            registry = choose.registry(settings.registry_url, settings.mesh, clock, tls, at_registry)
        store = choose.store(settings.registry_url, settings.mesh, clock, tls, at_registry)
        server = make(settings, broker, registry, store, clock, spans=spans_of(settings, clock))
    except (ValueError, OSError, Unusable) as error:
        print(f"{name}: {error}", file=sys.stderr)
        return EXIT_BAD_SETTINGS
    _collect_only_new_objects()
    _return_small_blocks()
    try:
        await server.start()
    except (PortTaken, ClusterFault) as fault:
        print(f"{name}: {fault}", file=sys.stderr)
        return EXIT_BAD_SETTINGS
    await stop.wait()
    logger.info("stopping after a drain")
    await server.drain()
    await server.stop()
    return 0
