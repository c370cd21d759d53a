"""Virtual hosts that avoid hops between broker nodes, whose cost depends on where each client connects."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from urllib.parse import quote

from benchmarks.measure import wait_until
from tests.support.servers.rabbitmq import Cluster


@contextmanager
def new_vhost(cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Create a virtual host, and yield its name and URL.

    The URL names a single node, as plain pika and the compared systems require. That node leads all queues declared
    through it.
    """
    name = cluster.new_vhost()
    try:
        set_client_local_leaders(cluster, name)
        yield name, get_first_node_url(cluster, name)
    finally:
        cluster.delete_vhost(name)


def get_first_node_url(cluster: Cluster, vhost: str) -> str:
    login, _, rest = cluster.url(vhost).partition("@")
    hosts, _, path = rest.partition("/")
    return f"{login}@{hosts.split(',')[0]}/{path}"


def wait_for_replicas(cluster: Cluster, url: str, names: Sequence[str]) -> None:
    """Wait until each named quorum queue in the virtual host of `url` has all members, and the first node leads it.

    RabbitMQ 3.10 can start a queue with one member missing, which would reduce the replication work.
    """

    def is_ready() -> bool:
        return set(names) <= {
            queue["name"]
            for queue in cluster.management.queues(url.rpartition("/")[2])
            if len(queue.get("online", ())) == len(cluster.nodes) and queue["leader"] == cluster.nodes[0].name
        }

    wait_until(is_ready, f"{', '.join(names)} with all members, led by the first node")


def set_client_local_leaders(cluster: Cluster, name: str) -> None:
    """Place each queue's leader on the node where it is declared, overriding the balancing in broker-config/."""
    definition = {"pattern": "", "apply-to": "queues", "definition": {"queue-leader-locator": "client-local"}}
    cluster.management.request("PUT", f"policies/{quote(name, safe='')}/bench", definition)
