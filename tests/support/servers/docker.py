"""Servers in containers, through testcontainers; every published port is on the loopback address only."""

import functools
import gc
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import docker
from docker.errors import DockerException
from testcontainers.core.container import DockerContainer
from testcontainers.core.image import DockerImage
from testcontainers.core.network import Network

from tests.support import ROOT
from tests.support.servers.management import Management
from tests.support.servers.processes import LOOPBACK, free_port, wait_for
from tests.support.servers.rabbitmq import START_TIMEOUT, Cluster
from tests.support.servers.redis import RedisDatabases, RedisServer


@functools.cache
def docker_available() -> bool:
    """Whether a Docker engine answers."""
    with warnings.catch_warnings():
        # Where none does, the client drops its sockets without closing them; they go in the collection below.
        warnings.simplefilter("ignore", ResourceWarning)
        found = _answers()
        gc.collect()
    return found


def _answers() -> bool:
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


def here(image: str) -> str:
    """`image`, or its tag alone where this engine has that and not the digest: one that reaches no registry."""
    tag, _, digest = image.partition("@")
    if not digest:
        return image
    client = docker.from_env()
    try:
        known = {reference for each in client.images.list() for reference in each.tags + each.attrs["RepoDigests"]}
    finally:
        client.close()
    return tag if tag in known and f"{tag.rpartition(':')[0]}@{digest}" not in known else image


def as_specified(pod: Mapping[str, Any], container: Mapping[str, Any]) -> dict[str, Any]:
    """What the specs of a pod and of its container say of image, command and rights, as arguments of the Docker client."""
    locked = {**(pod.get("securityContext") or {}), **(container.get("securityContext") or {})}
    return {
        "image": here(container["image"]),
        "entrypoint": container.get("command"),
        "command": container.get("args", []),
        "user": ":".join(str(locked[name]) for name in ("runAsUser", "runAsGroup") if name in locked),
        "read_only": locked.get("readOnlyRootFilesystem", False),
        "cap_drop": locked.get("capabilities", {}).get("drop", []),
        "security_opt": [] if locked.get("allowPrivilegeEscalation", True) else ["no-new-privileges"],
    }


@contextmanager
def own_image(tag: str, **options: Any) -> Iterator[str]:
    """An image of this project, as `make image` builds it. It is gone after the body."""
    build = DockerImage(
        ROOT,
        tag=tag,
        dockerfile_path="sidecar/Dockerfile",
        network_mode="host",  # because a machine's package index may be on it
        labels={"tests": tag},  # or two tests could have one image, and the first to end removes it
        rm=True,
        **options,
    )
    with build as image:
        yield str(image)


def container(image: str, ports: Mapping[int, int] | None = None) -> DockerContainer:
    """A container of `image`, not yet started. `ports` are those in the container and what leads to them on this machine's
    loopback address."""
    made = DockerContainer(here(image))
    # Not `with_bind_ports`, which takes every address.
    published: dict[str, Any] = {f"{inside}/tcp": (LOOPBACK, outside) for inside, outside in (ports or {}).items()}
    made.ports = published
    return made


SMALL_PLAN = Path(__file__).with_name("small-plan.conf")


@contextmanager
def rabbitmq_container(image: str, settings: Path) -> Iterator[Cluster]:
    """One RabbitMQ from `image` with the `settings` of a rabbitmq.conf and no plugin but the management API, taking connections
    when the body runs."""
    amqp, http = free_port(), free_port()
    made = container(image, {5672: amqp, 15672: http}).with_env("RABBITMQ_ENABLED_PLUGINS", "rabbitmq_management")
    with made.with_volume_mapping(settings, "/etc/rabbitmq/conf.d/90-tests.conf"):
        management = Management([(LOOPBACK, http)])
        wait_for(lambda: management.answers("health/checks/port-listener/5672"), START_TIMEOUT, f"{image} ready")
        yield Cluster((), [(LOOPBACK, amqp)], management)


class ContainerProcess:
    """A container on fixed ports, driven as a process is."""

    def __init__(self, made: DockerContainer) -> None:
        self.container = made
        self._created = False

    def start(self) -> None:
        if self._created:
            self.container.get_wrapped_container().start()
        else:
            self.container.start()
            self._created = True

    def kill(self) -> None:
        running = self.container.get_wrapped_container()
        running.kill()
        running.wait()

    def stop(self) -> None:
        self.container.get_wrapped_container().stop(timeout=30)

    def pause(self) -> None:
        self.container.get_wrapped_container().pause()

    def resume(self) -> None:
        self.container.get_wrapped_container().unpause()

    def tail(self) -> str:
        return "".join(text.decode(errors="replace") for text in self.container.get_logs())[-2000:]


@contextmanager
def redis_container(image: str) -> Iterator[RedisServer]:
    """A Redis from `image`, without persistence, answering when the body runs."""
    port = free_port()
    process = ContainerProcess(
        container(image, {6379: port}).with_command("redis-server --protected-mode no --save ''")
    )
    server = RedisServer(port, process)
    try:
        server.start()
        yield server
    finally:
        process.container.stop()


class Servers(NamedTuple):
    """Containers of `network` reach them as `rabbitmq` and `redis`, with the ports that these usually have."""

    network: Network
    management: Management
    redis_url: str


@contextmanager
def servers_by_name() -> Iterator[Servers]:
    """A RabbitMQ and a Redis, both answering when the body runs."""
    management_port, redis_port = free_port(), free_port()
    broker = container("rabbitmq:4-management", {15672: management_port}).with_network_aliases("rabbitmq")
    store = container("redis:8", {6379: redis_port}).with_network_aliases("redis")
    with Network() as network, broker.with_network(network), store.with_network(network):
        found = Servers(network, Management([(LOOPBACK, management_port)]), f"redis://{LOOPBACK}:{redis_port}")
        wait_for(lambda: found.management.answers("health/checks/port-listener/5672"), START_TIMEOUT, "RabbitMQ")
        wait_for(RedisDatabases(found.redis_url).answers, START_TIMEOUT, "Redis")
        yield found
