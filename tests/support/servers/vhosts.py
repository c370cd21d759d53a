"""Reuses a RabbitMQ virtual host between tests, because declaring the shared delay queues takes about two seconds."""

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

import pika
import pytest

from meshq.core.protocol import topology
from tests.support.servers.rabbitmq import Cluster

_SPARE: dict[Cluster, list[str]] = {}


@contextmanager
def mesh_vhost(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[str]:
    """Provide a virtual host that contains nothing except, possibly, the shared topology without any messages.

    Args:
        cluster: The value of a session-scoped fixture.
    """
    if cluster not in _SPARE:
        _SPARE[cluster] = []
        request.session.addfinalizer(lambda: [cluster.delete_vhost(vhost) for vhost in _SPARE.pop(cluster)])
    vhost = _SPARE[cluster].pop() if _SPARE[cluster] else cluster.new_vhost()
    failures = request.session.testsfailed
    yield vhost
    if request.session.testsfailed == failures and _clean(cluster, vhost):
        _SPARE[cluster].append(vhost)
    else:
        cluster.delete_vhost(vhost)


def _clean(cluster: Cluster, vhost: str) -> bool:
    """Delete what a test added to the shared topology. Returns whether the virtual host can be used again."""
    shared, found = topology.shared(), cluster.management.definitions(vhost)
    for user in cluster.users.pop(vhost, []):
        cluster.management.delete_user(user)
    for kind, kept in (("queues", shared.queues), ("exchanges", shared.exchanges), ("policies", ())):
        for name in {item["name"] for item in found[kind]} - {item.name for item in kept}:
            cluster.management.request("DELETE", f"{kind}/{vhost}/{quote(name, safe='')}")
    host, port = cluster.addresses[0]
    login = pika.PlainCredentials(cluster.user, cluster.password)
    with pika.BlockingConnection(pika.ConnectionParameters(host, port, vhost, login)) as connection:
        channel = connection.channel()
        remaining = {item["name"] for item in found["queues"]} & {queue.name for queue in shared.queues}
        return not any(channel.queue_declare(name, passive=True).method.message_count for name in remaining)
