"""Servers in containers, through testcontainers; every published port is on the loopback address only."""

import functools
import gc
import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import docker
from docker.errors import DockerException, ImageNotFound
from testcontainers.core.container import DockerContainer
from testcontainers.core.image import DockerImage
from testcontainers.core.network import Network

from scripts.gen_definitions import PINNED_IMAGES
from tests.support import ROOT
from tests.support.servers.management import ManagementClient
from tests.support.servers.processes import LOOPBACK, ServerUnavailableError, free_port, wait_for
from tests.support.servers.rabbitmq import START_TIMEOUT, Cluster
from tests.support.servers.redis import Process, RedisDatabases

RABBITMQ_IMAGE = os.environ.get("MESHQ_TEST_RABBITMQ_IMAGE") or PINNED_IMAGES["rabbitmq"]
REDIS_IMAGE = os.environ.get("MESHQ_TEST_REDIS_IMAGE") or PINNED_IMAGES["redis"]
"""Valkey's image works too, because it also provides the commands `redis-server` and `redis-cli`."""


@functools.cache
def is_docker_available() -> bool:
    """Return whether a Docker engine responds."""
    with warnings.catch_warnings():
        # Without an engine, the client leaks its sockets. The garbage collection below closes them.
        warnings.simplefilter("ignore", ResourceWarning)
        available = _ping_docker()
        gc.collect()
    return available


def _ping_docker() -> bool:
    try:
        client = docker.from_env(timeout=5)
    except DockerException:
        return False
    try:
        return bool(client.ping())
    except DockerException:
        return False
    finally:
        client.close()


def pull(image: str) -> None:
    """Pull an image unless the engine has it. Raises ServerUnavailableError."""
    client = docker.from_env()
    try:
        client.images.get(image)
    except ImageNotFound:
        print(f"tests: pulling {image}", flush=True)
        try:
            client.images.pull(image)
        except DockerException as error:
            raise ServerUnavailableError(f"Docker cannot pull {image}: {error}") from error
    finally:
        client.close()


@contextmanager
def built_image(tag: str, **options: Any) -> Iterator[str]:
    """Build one of this project's images as `make image` does, and remove it on exit."""
    build = DockerImage(
        ROOT,
        tag=tag,
        dockerfile_path="sidecar/Dockerfile",
        network_mode="host",  # the package index may be on the host
        labels={"tests": tag},  # otherwise two tests could share an image, and the first to finish would remove it
        rm=True,
        **options,
    )
    with build as image:
        yield str(image)


def create_container(image: str, ports: Mapping[int, int] | None = None) -> DockerContainer:
    """Create a container without starting it. `ports` maps container ports to loopback ports of the host."""
    container = DockerContainer(image)
    # `with_bind_ports` would bind every address.
    published: dict[str, Any] = {f"{inside}/tcp": (LOOPBACK, outside) for inside, outside in (ports or {}).items()}
    container.ports = published
    return container


SMALL_PLAN_CONFIG = Path(__file__).with_name("small-plan.conf")


@contextmanager
def rabbitmq_container(image: str, settings: Path) -> Iterator[Cluster]:
    """Run one RabbitMQ node from `image`, and wait until it accepts connections.

    `settings` is a rabbitmq.conf. Only the management plugin is enabled.
    """
    amqp, http = free_port(), free_port()
    container = create_container(image, {5672: amqp, 15672: http}).with_env(
        "RABBITMQ_ENABLED_PLUGINS", "rabbitmq_management"
    )
    with container.with_copy_into_container(settings.read_bytes(), "/etc/rabbitmq/conf.d/90-tests.conf"):
        management = ManagementClient([(LOOPBACK, http)])
        wait_for(lambda: management.responds_ok("health/checks/port-listener/5672"), START_TIMEOUT, f"{image} ready")
        yield Cluster((), [(LOOPBACK, amqp)], management)


class ContainerProcess:
    """A container on fixed ports with the interface of ServerProcess."""

    def __init__(self, container: DockerContainer) -> None:
        self.container = container
        self._created = False
        self._log_start = 0

    @property
    def running(self) -> bool:
        if not self._created:
            return False
        self._handle.reload()
        return bool(self._handle.status in ("running", "paused"))

    @property
    def _handle(self) -> Any:
        return self.container.get_wrapped_container()

    def start(self) -> None:
        if not self._created:
            self.container.start()
            self._created = True
        elif not self.running:
            self._log_start = len(self._handle.logs())
            self._handle.start()

    def kill(self) -> None:
        if self.running:
            self._handle.kill()
            self._handle.wait()

    def stop(self) -> None:
        self.resume()
        self._handle.stop(timeout=30)

    def pause(self) -> None:
        self._handle.pause()

    def resume(self) -> None:
        self._handle.reload()
        if self._handle.status == "paused":
            self._handle.unpause()

    def has_logged(self, text: str) -> bool:
        """Whether its output since the last start contains `text`."""
        return text.encode() in self._handle.logs()[self._log_start :]

    def tail(self) -> str:
        return str(self._handle.logs(tail=15).decode(errors="replace"))


class ContainerRedis(ExitStack):
    """A RedisHost that runs each server in a container. Leaving the context removes the containers.

    Cluster nodes and Sentinels announce each other's addresses to clients, so an address must be valid both inside and
    outside the containers. Docker Desktop has no host networking by default. Several servers therefore share the
    network namespace of an idle container, which publishes each of `ports` under the same number.
    """

    def __init__(self, ports: Sequence[int]) -> None:
        super().__init__()
        self._ports = {port: port for port in ports}
        self._network_owner: DockerContainer | None = None

    def process(self, port: int, config: str, files: Mapping[str, bytes], arguments: Sequence[str] = ()) -> Process:
        # Bypass the image's entrypoint: it switches to a user who cannot write to the copied files.
        options = {"entrypoint": "redis-server", "working_dir": "/meshq"}
        if len(self._ports) == 1:
            container = create_container(REDIS_IMAGE, self._ports).with_kwargs(**options)
        else:
            container = create_container(REDIS_IMAGE).with_kwargs(**options, network_mode=self._shared_network())
        container.with_command(["/meshq/redis.conf", *arguments])
        text = f"bind 0.0.0.0\nprotected-mode no\nport {port}\n{config}"
        for name, content in {**files, "redis.conf": text.encode()}.items():
            container.with_copy_into_container(content, f"/meshq/{name}")
        self.callback(container.stop)
        return ContainerProcess(container)

    def _shared_network(self) -> str:
        if self._network_owner is None:
            idle = create_container(REDIS_IMAGE, self._ports).with_kwargs(entrypoint="sleep").with_command("infinity")
            self._network_owner = self.enter_context(idle)
        return f"container:{self._network_owner.get_container_id()}"


class NetworkedServers(NamedTuple):
    """Servers that containers on `network` reach as `rabbitmq` and `redis`, on the default ports."""

    network: Network
    management: ManagementClient
    redis_url: str


@contextmanager
def networked_servers() -> Iterator[NetworkedServers]:
    """Run RabbitMQ and Redis on one Docker network, and wait until both respond."""
    management_port, redis_port = free_port(), free_port()
    broker = create_container(RABBITMQ_IMAGE, {15672: management_port}).with_network_aliases("rabbitmq")
    store = create_container(REDIS_IMAGE, {6379: redis_port}).with_network_aliases("redis")
    with Network() as network, broker.with_network(network), store.with_network(network):
        servers = NetworkedServers(
            network, ManagementClient([(LOOPBACK, management_port)]), f"redis://{LOOPBACK}:{redis_port}"
        )
        wait_for(lambda: servers.management.responds_ok("health/checks/port-listener/5672"), START_TIMEOUT, "RabbitMQ")
        wait_for(RedisDatabases(servers.redis_url).responds_to_ping, START_TIMEOUT, "Redis")
        yield servers
