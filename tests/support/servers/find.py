"""Chooses the RabbitMQ and Redis servers for the tests.

The order is: servers that the environment names, containers, installed programs. MESHQ_TEST_SERVERS=docker or
MESHQ_TEST_SERVERS=installed forces the choice between the last two. `make test-all` prefers installed programs, because
its tests marked `docker` cover the containers.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from tests.support.servers import rabbitmq, redis
from tests.support.servers.compose import compose_cluster, compose_node
from tests.support.servers.docker import ContainerRedis, docker_available
from tests.support.servers.processes import NoServer, free_port
from tests.support.servers.requirements import MissingRequirement

SERVERS = "MESHQ_TEST_SERVERS"
RABBITMQ_URL = "MESHQ_TEST_RABBITMQ_URL"
MANAGEMENT_URL = "MESHQ_TEST_MANAGEMENT_URL"
PROMETHEUS_URLS = "MESHQ_TEST_PROMETHEUS_URLS"
REDIS_URL = "MESHQ_TEST_REDIS_URL"
LONG = bool(os.environ.get("MESHQ_TEST_LONG"))
"""Whether these are the tests that `make test` leaves out."""

LEADS_AT_HOME = "queue_leader_locator = client-local"
"""For the cluster that all tests share, which declare thousands of queues on a busy machine. In RabbitMQ 3.10 a new leader crashes if
its node has not heard of the queue yet, and a few such crashes end that node's `rabbit_fifo_dlx_sup` for good. Tests that break nodes
have their leaders spread, as broker-config has it."""


def uses_docker(installed: object) -> bool:
    """Whether to run a server in a container. `installed` is the path of its installed program, or None."""
    match os.environ.get(SERVERS, ""):
        case "":
            return not (LONG and installed) and docker_available()
        case "installed":
            return False
        case "docker" if docker_available():
            return True
        case "docker":
            raise NoServer(f"{SERVERS} is docker, but no Docker engine is reachable: start one, or set DOCKER_HOST")
        case other:
            raise NoServer(f"{SERVERS} must be docker or installed, not {other!r}")


def _unavailable(server: str, variable: str) -> NoServer:
    if os.environ.get(variable):  # only the tests that start a server of their own are affected
        return MissingRequirement(f"needs Docker or an installed {server}, to start a server of its own")
    return NoServer(f"the tests need {server}: start Docker, install {server}, or set {variable}")


@contextmanager
def any_rabbitmq(nodes: int = 3) -> Iterator[rabbitmq.Cluster]:
    """The RabbitMQ for the tests, healthy, with so many nodes where it is started here. Raises NoServer."""
    if url := os.environ.get(RABBITMQ_URL):
        cluster = rabbitmq.external(url, os.environ.get(MANAGEMENT_URL, ""), os.environ.get(PROMETHEUS_URLS, ""))
        cluster.wait_healthy()
        yield cluster
    else:
        with own_rabbitmq(nodes, LEADS_AT_HOME) as cluster:
            yield cluster


@contextmanager
def own_rabbitmq(nodes: int = 3, settings: str = "") -> Iterator[rabbitmq.Cluster]:
    """Start a RabbitMQ with one or three nodes. Raises NoServer.

    `settings` are extra rabbitmq.conf lines. Three containers ignore them and run as compose.yaml specifies.
    """
    script = rabbitmq.installed()
    if uses_docker(script):
        started = compose_node(settings) if nodes == 1 else compose_cluster()
    elif script:
        started = rabbitmq.local_cluster(script, nodes, settings)
    else:
        raise _unavailable("RabbitMQ", RABBITMQ_URL)
    with started as cluster:
        yield cluster


def variables(cluster: rabbitmq.Cluster) -> dict[str, str]:
    """The environment in which `any_rabbitmq` is `cluster`."""
    return {
        RABBITMQ_URL: cluster.url(""),
        MANAGEMENT_URL: cluster.management_url,
        PROMETHEUS_URLS: cluster.prometheus_urls,
    }


@contextmanager
def any_redis() -> Iterator[redis.RedisDatabases]:
    """Use the Redis that the environment names, exclusively, or start one. Raises NoServer."""
    url = os.environ.get(REDIS_URL)
    with redis.external_redis(url) if url else own_redis() as server:
        yield server


@contextmanager
def own_redis(options: Mapping[str, str] | None = None) -> Iterator[redis.RedisServer]:
    """Start a Redis, with these additional redis.conf options. Raises NoServer."""
    port = free_port()
    with redis_host([port]) as host:
        server = redis.RedisServer(host, port, options)
        server.start()
        yield server


def redis_host(ports: Sequence[int]) -> ContainerRedis | redis.InstalledRedis:
    """Return a context that runs Redis servers on these ports. Raises NoServer."""
    program = redis.installed()
    if uses_docker(program):
        return ContainerRedis(ports)
    if program:
        return redis.InstalledRedis(program)
    raise _unavailable("Redis", REDIS_URL)
