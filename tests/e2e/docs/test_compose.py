"""broker-config/compose.yaml starts the servers that a mesh needs."""

import pytest
import redis

from meshq.core.protocol.declarations import shared_topology
from tests.support.servers.compose import VHOST, compose_cluster, compose_redis, load_compose_file

pytestmark = pytest.mark.docker


def test_compose_broker_cluster_keeps_three_replicas_of_every_shared_queue() -> None:
    with compose_cluster() as cluster:
        nodes = {node["name"] for node in cluster.management.request("GET", "nodes")}
        assert nodes == {node.name for node in cluster.nodes}
        assert len(nodes) == 3
        queues = {queue["name"]: set(queue["members"]) for queue in cluster.management.queues(VHOST)}
        assert queues == {queue.name: nodes for queue in shared_topology().queues}


def test_compose_redis_accepts_password_and_is_persistent_without_eviction() -> None:
    with compose_redis() as server, redis.Redis.from_url(server.url) as client:
        assert client.ping()
        config = client.config_get("maxmemory-policy", "appendonly")
        assert config == {"maxmemory-policy": "noeviction", "appendonly": "yes"}


def test_compose_ports_bind_to_loopback_only() -> None:
    ports = [port for service in load_compose_file()["services"].values() for port in service["ports"]]
    assert ports
    assert [port for port in ports if not port.startswith("127.0.0.1:")] == []
