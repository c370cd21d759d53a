"""Which RabbitMQ and which Redis the tests use, in this order: the ones that the environment names, installed ones, ones
in containers. Installing packages is left to `python -m tests.support.servers`, which `make test` runs first."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.servers import rabbitmq, redis
from tests.support.servers.compose import FILE, compose_cluster
from tests.support.servers.docker import docker_available, redis_container
from tests.support.servers.processes import NoServer

RABBITMQ_URL = "MESHQ_TEST_RABBITMQ_URL"
MANAGEMENT_URL = "MESHQ_TEST_MANAGEMENT_URL"
PROMETHEUS_URLS = "MESHQ_TEST_PROMETHEUS_URLS"
REDIS_URL = "MESHQ_TEST_REDIS_URL"
LONG = bool(os.environ.get("MESHQ_TEST_LONG"))
"""Whether these are the tests that `make test` leaves out."""

REDIS_IMAGE = "redis:8"
LEADS_AT_HOME = "queue_leader_locator = client-local"
"""For the cluster that all tests share, which declare thousands of queues on a busy machine. In RabbitMQ 3.10 a new leader crashes if
its node has not heard of the queue yet, and a few such crashes end that node's `rabbit_fifo_dlx_sup` for good. Tests that break nodes
have their leaders spread, as broker-config has it."""


def _nowhere(server: str, variable: str) -> NoServer:
    return NoServer(
        f"the tests need {server}: install it, start Docker, or point {variable} to one (`make test` can help)"
    )


def rabbitmq_source() -> str | None:
    """Where RabbitMQ would come from, in words; None when there is none."""
    if os.environ.get(RABBITMQ_URL):
        return f"the one that {RABBITMQ_URL} names"
    if script := rabbitmq.installed():
        return f"three nodes from {script}"
    return f"three containers, as {FILE.parent.name}/{FILE.name} has them" if docker_available() else None


def redis_source() -> str | None:
    """Where Redis would come from, in words; None when there is none."""
    if os.environ.get(REDIS_URL):
        return f"the one that {REDIS_URL} names"
    if program := redis.installed():
        return program
    return f"a container of {REDIS_IMAGE}" if docker_available() else None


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
    """A RabbitMQ that is nobody else's, healthy. `settings` are for installed nodes. Raises NoServer."""
    if script := rabbitmq.installed():
        with rabbitmq.local_cluster(script, nodes, settings) as cluster:
            yield cluster
    elif docker_available():
        with compose_cluster() as cluster:
            yield cluster
    else:
        raise _nowhere("RabbitMQ", RABBITMQ_URL)


def variables(cluster: rabbitmq.Cluster) -> dict[str, str]:
    """The environment in which `any_rabbitmq` is `cluster`."""
    return {
        RABBITMQ_URL: cluster.url(""),
        MANAGEMENT_URL: cluster.management_url,
        PROMETHEUS_URLS: cluster.prometheus_urls,
    }


@contextmanager
def any_redis() -> Iterator[redis.RedisDatabases]:
    """The Redis for the tests, answering. Raises NoServer."""
    if url := os.environ.get(REDIS_URL):
        yield redis.RedisDatabases(url)
    else:
        with own_redis() as server:
            yield server


@contextmanager
def own_redis() -> Iterator[redis.RedisServer]:
    """A Redis that is nobody else's, answering. Raises NoServer."""
    if program := redis.installed():
        with redis.local_redis(program) as server:
            yield server
    elif docker_available():
        with redis_container(REDIS_IMAGE) as server:
            yield server
    else:
        raise _nowhere("Redis", REDIS_URL)
