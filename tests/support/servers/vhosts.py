"""Reuses a RabbitMQ virtual host between tests, because declaring the shared delay queues takes about two seconds."""

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

import pika
import pytest

from meshq.core.protocol.declarations import shared_topology
from tests.support.servers.rabbitmq import Cluster

_SPARE_VHOSTS: dict[Cluster, list[str]] = {}


@contextmanager
def mesh_vhost(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[str]:
    """Provide a virtual host that contains nothing except, possibly, the shared topology without any messages.

    Args:
        cluster: The value of a session-scoped fixture.
    """
    if cluster not in _SPARE_VHOSTS:
        _SPARE_VHOSTS[cluster] = []
        request.session.addfinalizer(lambda: [cluster.delete_vhost(vhost) for vhost in _SPARE_VHOSTS.pop(cluster)])
    vhost = _SPARE_VHOSTS[cluster].pop() if _SPARE_VHOSTS[cluster] else cluster.new_vhost()
    failures = request.session.testsfailed
    yield vhost
    if request.session.testsfailed == failures and _clean(cluster, vhost):
        _SPARE_VHOSTS[cluster].append(vhost)
    else:
        cluster.delete_vhost(vhost)


def _clean(cluster: Cluster, vhost: str) -> bool:
    """Delete what a test added to the shared topology. Returns whether the virtual host can be used again."""
    shared, definitions = shared_topology(), cluster.management.definitions(vhost)
    for user in cluster.users.pop(vhost, []):
        cluster.management.delete_user(user)
    for kind, shared_items in (("queues", shared.queues), ("exchanges", shared.exchanges), ("policies", ())):
        for name in {item["name"] for item in definitions[kind]} - {item.name for item in shared_items}:
            cluster.management.request("DELETE", f"{kind}/{vhost}/{quote(name, safe='')}")
    host, port = cluster.addresses[0]
    login = pika.PlainCredentials(cluster.user, cluster.password)
    with pika.BlockingConnection(pika.ConnectionParameters(host, port, vhost, login)) as connection:
        channel = connection.channel()
        remaining = {item["name"] for item in definitions["queues"]} & {queue.name for queue in shared.queues}
        return not any(channel.queue_declare(name, passive=True).method.message_count for name in remaining)
