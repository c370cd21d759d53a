"""A proxy in front of RabbitMQ's management API that can fail, hang or omit the statistics."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.fakes.http_node import Asked, Told, telling
from tests.support.servers.management import Management
from tests.support.servers.processes import LOOPBACK
from tests.support.servers.rabbitmq import Cluster


class Front:
    """The management API, as the test lets it through."""

    def __init__(self, management: Management) -> None:
        self._management = management
        self.told: Told | None = None
        """Instead of what the broker says."""
        self.bare = False
        """Without any statistics, as the broker answers when it has lost them."""
        self.asked = 0

    def well(self) -> None:
        self.told, self.bare = None, False

    def answer(self, asked: Asked) -> Told:
        self.asked += 1
        if self.told is not None:
            return self.told
        path = f"{asked.path.removeprefix('/api/')}?columns={asked.query['columns'][0]}"
        said: Any = self._management.request("GET", path)
        if self.bare and isinstance(said, list):
            said = [{"name": queue["name"], "state": "running"} for queue in said]
        return Told(json.dumps(said).encode())


@contextmanager
def fronted(rabbitmq: Cluster) -> Iterator[tuple[Front, str]]:
    """And its URL."""
    front = Front(rabbitmq.management)
    with telling(front.answer) as (port, _):
        yield front, f"http://{LOOPBACK}:{port}"
