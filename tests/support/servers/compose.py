"""Runs broker-config/compose.yaml without `docker compose`, which not every Docker installation has.

The services are started one by one, and each relevant key is applied by this module. Free ports replace the file's.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Self

from ruamel.yaml import YAML
from testcontainers.core.network import Network

from scripts.gen_definitions import render_compose_file
from tests.support.servers.docker import RABBITMQ_IMAGE, REDIS_IMAGE, ContainerProcess, create_container
from tests.support.servers.management import ManagementClient
from tests.support.servers.processes import LOOPBACK, ServerUnavailableError, free_port, wait_for
from tests.support.servers.rabbitmq import (
    BROKER_CONFIG,
    ERLANG_OPTIONS,
    START_TIMEOUT,
    STARTUP_COMPLETE_LOG,
    TEST_SETTINGS,
    Cluster,
)
from tests.support.servers.redis import RedisDatabases

USER = PASSWORD = "meshq"
"""The credentials documented in compose.yaml."""
VHOST = "default"


def load_compose_file() -> dict[str, Any]:
    text = render_compose_file(BROKER_CONFIG / "compose.yaml", rabbitmq=RABBITMQ_IMAGE, redis=REDIS_IMAGE)
    compose: dict[str, Any] = YAML(typ="safe").load(text)
    return compose


class ComposeService:
    """A compose.yaml service that runs in a container."""

    def __init__(self, name: str, file: dict[str, Any], network: Network) -> None:
        self.name = name
        self._network = network
        self.spec = file["services"][name]
        self.ports = {int(port.rpartition(":")[2]): free_port() for port in self.spec["ports"]}
        self._container = (
            create_container(self.spec["image"], self.ports).with_network(network).with_network_aliases(name)
        )
        self._container.with_envs(**self.spec.get("environment", {}))
        self._container.with_kwargs(hostname=self.spec.get("hostname", name))
        if "command" in self.spec:
            self._container.with_command(self.spec["command"])
        self.process = ContainerProcess(self._container)
        for config in self.spec["configs"]:
            # Copied, not mounted: the engine may run in a virtual machine that does not share this directory.
            self._container.with_copy_into_container(
                _config_content(file["configs"][config["source"]]), config["target"]
            )
        self._volumes: list[str] = []
        for volume in self.spec["volumes"]:
            source, target = volume.split(":")
            self._volumes.append(f"{network.name}-{source}")  # a volume of this run
            self._container.with_volume_mapping(self._volumes[-1], target, "rw")

    def __enter__(self) -> Self:
        try:
            self.process.start()
        except BaseException:
            self._container.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._container.stop()
        for volume in self._volumes:
            self._container.get_docker_client().client.volumes.get(volume).remove()

    @property
    def network(self) -> Any:
        """The Docker SDK's network object."""
        return self._container.get_docker_client().client.networks.get(self._network.name)

    @property
    def handle(self) -> Any:
        """The Docker SDK's container object."""
        return self._container.get_wrapped_container()

    def is_healthy(self) -> bool:
        """Return the result of the health check in compose.yaml."""
        return self._container.exec(["sh", "-c", self.spec["healthcheck"]["test"]]).exit_code == 0


def _config_content(config: dict[str, str]) -> bytes:
    """Return the content of a `configs` entry."""
    return (BROKER_CONFIG / config["file"]).read_bytes() if "file" in config else config["content"].encode()


class ComposeNode:
    """One RabbitMQ node of compose.yaml."""

    def __init__(self, service: ComposeService) -> None:
        self.name = f"rabbit@{service.spec['hostname']}"
        self.service = service
        self.amqp_port = service.ports[5672]
        self.management_port = service.ports[15672]
        self.prometheus_port = service.ports[15692]
        self._isolated = False

    def kill(self) -> None:
        self.service.process.kill()

    def stop(self) -> None:
        self.service.process.stop()

    def start(self) -> None:
        self.service.process.start()

    def force_boot(self) -> None:
        self.start()  # without Mnesia

    def pause(self) -> None:
        self.service.process.pause()

    def resume(self) -> None:
        self.service.process.resume()

    def isolate(self) -> None:
        self.service.network.disconnect(self.service.handle)
        self._isolated = True

    def reconnect(self) -> None:
        if self._isolated:
            self.service.network.connect(self.service.handle, aliases=[self.service.name])
            self._isolated = False

    def rabbitmqctl(self, *arguments: str) -> str:
        code, output = self.service.handle.exec_run(["rabbitmqctl", *arguments])
        text: str = output.decode(errors="replace")
        if code:
            raise RuntimeError(f"rabbitmqctl {' '.join(arguments)}: {text}")
        return text

    def has_persisted_queue(self, vhost: str, queue: str) -> bool:
        search = 'grep -qaF -- "$0" /var/lib/rabbitmq/mnesia/*/quorum/*/names.dets'
        return bool(self.service.handle.exec_run(["sh", "-c", search, f"{vhost}_{queue}"]).exit_code == 0)

    def wait_ready(self, timeout: float = START_TIMEOUT) -> None:
        # Docker accepts connections on a published port before the server listens, so only the log can tell.
        process = self.service.process
        wait_for(
            lambda: process.has_logged(STARTUP_COMPLETE_LOG) or not process.running,
            timeout,
            f"{self.name} ready",
            poll=0.25,
        )
        if not process.running:
            raise ServerUnavailableError(f"{self.name} stopped; the end of its log:\n{process.tail()}")


@contextmanager
def compose_node(settings: str = "") -> Iterator[Cluster]:
    """Run the file's first RabbitMQ node alone, without its definitions. `settings` are extra rabbitmq.conf lines."""
    file = load_compose_file()
    spec = file["services"]["rabbitmq-1"]
    spec["configs"] = [config for config in spec["configs"] if not config["source"].endswith(".json")]
    spec["volumes"] = []
    spec["environment"] = spec["environment"] | ERLANG_OPTIONS
    file["configs"]["cluster.conf"] = {"content": f"{TEST_SETTINGS}loopback_users.guest = false\n{settings}\n"}
    with Network() as network, ComposeService("rabbitmq-1", file, network) as service:
        node = ComposeNode(service)
        cluster = Cluster([node], [(LOOPBACK, node.amqp_port)], ManagementClient([(LOOPBACK, node.management_port)]))
        cluster.wait_healthy()
        yield cluster


@contextmanager
def compose_cluster() -> Iterator[Cluster]:
    """Run the three RabbitMQ nodes of compose.yaml, and wait until they are healthy."""
    with Network() as network, ExitStack() as stack:
        file = load_compose_file()
        for name, service in file["services"].items():
            if name.startswith(
                "rabbitmq-"
            ):  # compose.yaml publishes only the first node's management and metrics ports
                ports = {*service["ports"], "15672:15672", "15692:15692"}
                service["ports"] = sorted(ports, key=lambda port: port.count(":"))
        names = [name for name in file["services"] if name.startswith("rabbitmq-")]
        nodes = [ComposeNode(stack.enter_context(ComposeService(name, file, network))) for name in names]
        addresses = [(LOOPBACK, node.amqp_port) for node in nodes]
        management = ManagementClient([(LOOPBACK, node.management_port) for node in nodes], USER, PASSWORD)
        cluster = Cluster(nodes, addresses, management, USER, PASSWORD)
        cluster.wait_healthy()
        yield cluster


@contextmanager
def compose_redis() -> Iterator[RedisDatabases]:
    """Run the Redis of compose.yaml, and wait until it is healthy."""
    with Network() as network, ComposeService("redis", load_compose_file(), network) as service:
        wait_for(service.is_healthy, START_TIMEOUT, "Redis healthy")
        yield RedisDatabases(f"redis://:{PASSWORD}@{LOOPBACK}:{service.ports[6379]}")
