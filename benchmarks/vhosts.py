"""A virtual host in which hops between nodes are not measured, because they depend on where each program happens to connect."""

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

from tests.support.servers.rabbitmq import Cluster


@contextmanager
def new_vhost(cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Its name, and its URL: of one node, as plain pika takes it (and as the peers have it), that leads all queues declared there."""
    name = cluster.new_vhost()
    try:
        set_client_local_leaders(cluster, name)
        login, _, rest = cluster.url(name).partition("@")
        hosts, _, path = rest.partition("/")
        yield name, f"{login}@{hosts.split(',')[0]}/{path}"
    finally:
        cluster.delete_vhost(name)


def set_client_local_leaders(cluster: Cluster, name: str) -> None:
    """Have queues led by the node that they are declared on, not spread over all as broker-config/ has it."""
    definition = {"pattern": "", "apply-to": "queues", "definition": {"queue-leader-locator": "client-local"}}
    cluster.management.request("PUT", f"policies/{quote(name, safe='')}/bench", definition)
