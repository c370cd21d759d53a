"""The sidecars of the table, on either broker."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.measure import Host, run_client
from benchmarks.vhosts import new_vhost
from meshq.core.acl.definitions import objects
from meshq.core.protocol import topology
from tests.compat.programs import PYTHON
from tests.support.processes import embedded_mesh
from tests.support.servers.find import any_rabbitmq, any_redis
from tests.support.servers.processes import ServerProcess

Floor = Callable[[], float]
"""Milliseconds that a request and its answer take on the broker alone, measured now."""


@contextmanager
def on_embedded(sidecars: Sequence[Mapping[str, str]], folder: Path, env: Mapping[str, str]) -> Iterator[Floor]:
    process = ServerProcess(embedded_mesh.command(*sidecars), folder / "mesh.log", env)
    process.start()
    try:
        yield lambda: 0.0
    finally:
        process.stop()


@contextmanager
def on_rabbitmq(sidecars: Sequence[Mapping[str, str]], folder: Path, env: Mapping[str, str]) -> Iterator[Floor]:
    """Each sidecar is a process of its own."""
    with ExitStack() as stack:
        cluster, databases = stack.enter_context(any_rabbitmq()), stack.enter_context(any_redis())
        vhost, url = stack.enter_context(new_vhost(cluster))
        cluster.management.import_definitions(vhost, objects(topology.shared(), vhost))
        servers = {"MESHQ_BROKER_URL": url, "MESHQ_REGISTRY_URL": databases.new_database()}
        for settings in sidecars:
            own = {**env, "MESHQ_SERVICE_VERSION": "1.0.0", **servers, **settings}
            process = ServerProcess([PYTHON, "-m", "meshq_sidecar"], folder / "mesh.log", own)
            process.start()
            stack.callback(process.stop)
        _, pika = stack.enter_context(new_vhost(cluster))
        stack.enter_context(Host.process("benchmarks.baseline", "serve", pika, says="ready"))
        yield lambda: run_client("floor", ["benchmarks.baseline", "call", pika], 1, 1.0, {}).p50_ms or 0.0
