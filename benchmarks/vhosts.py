"""Virtual hosts that avoid hops between broker nodes, whose cost depends on where each client connects."""

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

from tests.support.servers.rabbitmq import Cluster


@contextmanager
def new_vhost(cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Create a virtual host, and yield its name and URL.

    The URL names a single node, as plain pika and the peers require. That node leads all queues declared through it.
    """
    name = cluster.new_vhost()
    try:
        set_client_local_leaders(cluster, name)
        login, _, rest = cluster.url(name).partition("@")
        hosts, _, path = rest.partition("/")
        yield name, f"{login}@{hosts.split(',')[0]}/{path}"
    finally:
        cluster.delete_vhost(name)


def set_client_local_leaders(cluster: Cluster, name: str) -> None:
    """Place each queue's leader on the node where it is declared, overriding the balancing in broker-config/."""
    definition = {"pattern": "", "apply-to": "queues", "definition": {"queue-leader-locator": "client-local"}}
    cluster.management.request("PUT", f"policies/{quote(name, safe='')}/bench", definition)
