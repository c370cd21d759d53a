"""Runs several sidecars on the embedded broker in one process. `command` builds the command line."""

import asyncio
import json
import signal
import sys
from collections.abc import Mapping

import msgspec
import uvloop

from meshq.broker.embedded.broker import EmbeddedHub
from meshq.core.registry.capture import TABLE_PREFIX, CaptureTable
from meshq.runtime import logs
from meshq.runtime.clock import SystemClock
from meshq.settings import load_settings, with_instance_defaults
from meshq_sidecar.app import Sidecar
from tests.support.registries import create_registry, create_store

EMBEDDED_SETTINGS = {
    "MESHQ_SERVICE_VERSION": "1.0.0",
    "MESHQ_BROKER_URL": "embedded:",
    "MESHQ_REGISTRY_URL": "embedded:",
}
NO_CAPTURE = CaptureTable(ports=(), callers=())


def command(*sidecars: Mapping[str, str], capture: CaptureTable = NO_CAPTURE) -> list[str]:
    """Return the command that starts sidecars with these settings, in order, and stores a capture table."""
    return [
        sys.executable,
        "-m",
        __name__,
        msgspec.json.encode(capture).decode(),
        *(json.dumps(EMBEDDED_SETTINGS | dict(settings)) for settings in sidecars),
    ]


async def run(table: CaptureTable, environments: list[Mapping[str, str]]) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    clock = SystemClock()
    broker = EmbeddedHub(None, clock)
    registry = create_registry(clock)
    store = create_store(clock)
    name = f"{TABLE_PREFIX}a_shop"
    await registry.put_capture_table(name, table)
    sidecars = []
    for environment in environments:
        settings = with_instance_defaults(load_settings(environment))
        logs.configure_logging(settings.log_level, settings.log_format)
        sidecar = Sidecar(settings, broker.connect(settings.service), registry, store, clock)
        await sidecar.start()
        sidecars.append(sidecar)
    await stop.wait()
    for sidecar in sidecars:
        await sidecar.stop()
    await broker.close()


if __name__ == "__main__":
    uvloop.run(
        run(msgspec.json.decode(sys.argv[1], type=CaptureTable), [json.loads(settings) for settings in sys.argv[2:]])
    )
