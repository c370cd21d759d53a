"""Runs several sidecars on the embedded broker in one process. `command` builds the command line."""

import asyncio
import json
import signal
import sys
from collections.abc import Mapping

import uvloop

from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core.names import parse_version
from meshq.core.registry.instances import Instance, InstanceState
from meshq.settings import load_settings, with_instance_defaults
from meshq.startup import logs
from meshq_sidecar.app import Sidecar
from tests.support.registries import EmbeddedRegistryHub

EMBEDDED_SETTINGS = {
    "MESHQ_SERVICE_VERSION": "1.0.0",
    "MESHQ_BROKER_URL": "embedded:",
    "MESHQ_REGISTRY_URL": "embedded:",
}


def command(*sidecars: Mapping[str, str], former_service: str = "") -> list[str]:
    """Return the command that starts sidecars with these settings, in order.

    `former_service` names a service that was in the mesh earlier.
    """
    return [
        sys.executable,
        "-m",
        __name__,
        former_service,
        *(json.dumps(EMBEDDED_SETTINGS | dict(settings)) for settings in sidecars),
    ]


async def run(former_service: str, environments: list[Mapping[str, str]]) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    clock = SystemClock()
    broker, registry, store = EmbeddedHub(None, clock), EmbeddedRegistryHub(clock), EmbeddedStore(clock)
    if former_service:
        generation = registry.register(Instance(former_service, "a", parse_version("1.0.0"), (1,), InstanceState.READY))
        registry.deregister(former_service, "a", generation)
    sidecars = []
    for environment in environments:
        settings = with_instance_defaults(load_settings(environment))
        logs.configure_logging(settings.log_level, settings.log_format)
        sidecar = Sidecar(settings, broker.connect(settings.service), registry.connect(), store, clock)
        await sidecar.start()
        sidecars.append(sidecar)
    await stop.wait()
    for sidecar in sidecars:
        await sidecar.stop()
    await broker.close()


if __name__ == "__main__":
    uvloop.run(run(sys.argv[1], [json.loads(settings) for settings in sys.argv[2:]]))
