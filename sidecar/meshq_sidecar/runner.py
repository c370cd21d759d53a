"""Runs a sidecar or a gateway until SIGTERM, with the adapters selected by its settings."""

import asyncio
import ctypes
import gc
import logging
import os
import resource
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Protocol

import uvloop

from meshq import backends
from meshq.dns.resolv import DNS_PORT, filter_upstream_servers
from meshq.dns.server import read_nameservers
from meshq.http.ports import PortUnavailableError
from meshq.interfaces import Broker, Clock, Registry, Store, Tracer
from meshq.kube.api.errors import KubernetesApiError
from meshq.runtime import logs
from meshq.runtime.clock import SystemClock
from meshq.runtime.lock import StorageUnavailableError
from meshq.runtime.startup import discard_annotations, skip_unused_client_modules
from meshq.runtime.tasks import create_shutdown_event
from meshq.settings import EXIT_INVALID_SETTINGS, InvalidSettingsError, Settings, with_instance_defaults
from meshq.settings.ignored import find_ineffective_settings, find_unknown_variables, log_warnings
from meshq.settings.loader import make_password_reader
from meshq_sidecar.app import Sidecar, create_tracer

logger = logging.getLogger(__name__)

# The mallopt(3) parameter numbers, from malloc.h.
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
MMAP_THRESHOLD_BYTES = 8 * 2**20
"""Allocation size at or above which glibc uses mmap, and so returns freed memory to the system immediately.

Message bodies stay below it (MESHQ_MAX_BODY), because a new mapping costs a page fault for every 4 KiB.
"""
TRIM_THRESHOLD_BYTES = 32 * 2**20
"""Free memory that glibc may keep at the top of the heap for the next bodies, until the periodic trim."""
HEAP_TRIM_INTERVAL_SECONDS = 30
GC_THRESHOLDS = (10_000, 20, 50)
"""The garbage collector's thresholds for its three generations."""


class Component(Protocol):
    """A sidecar, or a server that embeds one, such as the gateway."""

    async def start(self) -> None:
        """Start the component.

        Raises:
            PortUnavailableError: A port cannot be opened.
            KubernetesApiError: The Kubernetes API cannot be used.
        """

    async def drain(self) -> None: ...
    async def stop(self) -> None: ...


class ComponentFactory(Protocol):
    """Creates a `Component` from the settings and adapters."""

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
    """Run the component until SIGTERM and return the exit code. `name` prefixes startup errors."""

    async def main() -> int:
        return await _run(settings, create_component, name, create_shutdown_event())

    return uvloop.run(main())


def run_standby(settings: Settings) -> int:
    """Wait for the settings file (MESHQ_WAIT_FOR_CONFIG), then run a sidecar like `run`."""
    from meshq_sidecar.standby import Standby  # imported lazily: most sidecars start with their settings

    async def main() -> int:
        shutdown_event = create_shutdown_event()
        standby = Standby(settings, SystemClock())
        try:
            complete_settings = await standby.wait_for_settings(shutdown_event)
        except (PortUnavailableError, InvalidSettingsError) as error:
            print(f"meshq-sidecar: {error}", file=sys.stderr)
            return EXIT_INVALID_SETTINGS
        if complete_settings is None:
            await standby.close()
            return 0
        create_sidecar = partial(Sidecar, was_pod_ready=standby.has_app_started)
        return await _run(
            with_instance_defaults(complete_settings), create_sidecar, "meshq-sidecar", shutdown_event, standby.close
        )

    logs.configure_logging(settings.log_level, settings.log_format)
    gc.enable()
    return uvloop.run(main())


def _bypass_own_dns_port(dns_port: int) -> None:
    """If resolv.conf names this sidecar, make the sidecar's own lookups use only the other nameservers."""
    if dns_port != DNS_PORT:
        return
    servers = read_nameservers()
    upstream_servers = filter_upstream_servers(servers, dns_port)
    if upstream_servers and upstream_servers != servers:
        from meshq.dns.bypass import override_getaddrinfo  # imported lazily: dnspython slows the start

        override_getaddrinfo(upstream_servers)


def _freeze_and_tune_gc() -> None:
    """Exclude startup objects from garbage collection, and collect less often.

    Each in-flight message allocates more containers than it frees until its reply arrives, which triggers frequent
    collections. Without `gc.freeze`, these would keep rescanning modules and constants.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    gc.enable()


def _raise_open_file_limit() -> None:
    """Use the hard limit. Each open request holds a connection, and the soft limit is often only 1,024."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError):  # macOS can report a hard limit that it does not accept
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def _set_malloc_thresholds() -> None:
    """Let glibc reuse the memory of large bodies. Fixed thresholds also turn off its own unbounded adjustment.

    The object store's threads, one for each core, share the main arena. Each would otherwise keep free memory of its own.
    """
    with suppress(AttributeError):  # the C library is not glibc
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def _trim_heap_periodically() -> None:
    """Collect garbage, and return free heap memory to the system, which glibc would otherwise retain.

    A reference cycle, typically through an exception's traceback, can hold a `MemoryReservation`. Only allocations
    trigger automatic collections, and a process whose memory budget is exhausted allocates almost nothing.
    """
    gc.collect()
    with suppress(AttributeError):  # the C library is not glibc
        ctypes.CDLL(None).malloc_trim(0)
    asyncio.get_running_loop().call_later(HEAP_TRIM_INTERVAL_SECONDS, _trim_heap_periodically)


def _create_with_backends(settings: Settings, create_component: ComponentFactory) -> Component:
    clock = SystemClock()
    tls_files = (settings.tls_ca, settings.tls_cert, settings.tls_key)
    get_broker_password = make_password_reader(os.environ, "MESHQ_BROKER_URL", "brokerUrl")
    get_registry_password = make_password_reader(os.environ, "MESHQ_REGISTRY_URL", "registryUrl")
    discard_annotations()
    with skip_unused_client_modules():
        registry, store = backends.create_registry_and_store(
            settings.registry_url, settings.mesh, clock, tls_files, get_registry_password
        )
        discard_annotations()
        broker = backends.create_broker(
            url=settings.broker_url,
            name=f"meshq {settings.service} {settings.instance}",
            service=settings.service,
            clock=clock,
            tls_files=tls_files,
            get_password=get_broker_password,
        )
    discard_annotations()
    return create_component(settings, broker, registry, store, clock, tracer=create_tracer(settings, clock))


async def _run(
    settings: Settings,
    create_component: ComponentFactory,
    name: str,
    shutdown_event: asyncio.Event,
    release_ports: Callable[[], Awaitable[None]] | None = None,
) -> int:
    logs.configure_logging(settings.log_level, settings.log_format)
    log_warnings([*find_unknown_variables(os.environ), *find_ineffective_settings(settings)])
    _set_malloc_thresholds()
    _raise_open_file_limit()
    _bypass_own_dns_port(settings.dns_port)
    try:
        component = _create_with_backends(settings, create_component)
    except (ValueError, OSError, InvalidSettingsError, StorageUnavailableError) as error:
        print(f"{name}: {error}", file=sys.stderr)
        return EXIT_INVALID_SETTINGS
    _freeze_and_tune_gc()
    _trim_heap_periodically()
    if isinstance(component, Sidecar):
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, component.begin_drain)
    if release_ports is not None:  # as late as possible, because the app may already be using them
        await release_ports()
    try:
        await component.start()
    except (PortUnavailableError, KubernetesApiError) as startup_error:
        print(f"{name}: {startup_error}", file=sys.stderr)
        return EXIT_INVALID_SETTINGS
    await shutdown_event.wait()
    logger.info("shutting down: draining first")
    await component.drain()
    await component.stop()
    return 0
