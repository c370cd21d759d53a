"""Manages users, rights and the shared part of a mesh through RabbitMQ's management API, because managed brokers have
no `rabbitmqctl`."""

import json
import time
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

from meshq.adapters.amqp.management import endpoint
from meshq.core.acl.definitions import IDENTITY, Definitions, Difference, as_object, differences
from meshq.interfaces import Clock

SECONDS = 60.0
"""Seconds for a change. A cluster needs several to create all queues of a mesh."""
AGAIN_AFTER = 0.2


class Administration:
    """The user in the URLs must be an administrator. Invalid URLs raise ValueError. The methods block; their OSError
    says what to do."""

    def __init__(self, broker_url: str, management_url: str, clock: Clock) -> None:
        self._clock = clock
        self._endpoint = endpoint(broker_url, management_url, clock)

    def said(self, path: str, seconds: float | None = None) -> Any:
        """The JSON at `/api/<path>`."""
        try:
            return json.loads(self._endpoint.ask(f"/api/{path}", seconds=seconds))
        except (ValueError, RecursionError) as error:
            raise self._endpoint.other() from error

    def differences(self, wanted: Definitions) -> list[Difference]:
        """How the broker differs from `wanted`. The user who asks is left out: another password or fewer rights would
        lock this administrator out."""
        found = self.said("definitions", seconds=SECONDS)
        if not isinstance(found, dict):
            raise self._endpoint.other()
        own = self.said("whoami")["name"]
        return [each for each in differences(wanted, found) if each.kind != "users" or each.item["name"] != own]

    def bring(self, changes: Iterable[Difference]) -> None:
        """Make all additions and changes at once. A new virtual host comes first, and must run on every node before it
        gets queues."""
        brought: Definitions = {kind: [] for kind in IDENTITY}
        for difference in changes:
            brought[difference.kind].append(difference.item)
        for vhost in brought.pop("vhosts"):
            self._change(f"vhosts/{quote(vhost['name'], safe='')}", "PUT", {})
            self._wait_running(vhost["name"])
        self._change("definitions", "POST", brought)

    def _wait_running(self, vhost: str) -> None:
        end = self._clock.monotonic() + SECONDS
        while True:
            states = as_object(self.said(f"vhosts/{quote(vhost, safe='')}").get("cluster_state"))
            if all(state == "running" for state in states.values()):
                return
            if self._clock.monotonic() > end:
                raise OSError(f"the broker did not start the virtual host {vhost} on all nodes in {SECONDS:g} s")
            time.sleep(AGAIN_AFTER)

    def _change(self, path: str, method: str, body: object = None) -> None:
        data = None if body is None else json.dumps(body).encode()
        self._endpoint.ask(f"/api/{path}", method, data, SECONDS)

    def remove(self, changes: Iterable[Difference]) -> None:
        """Remove these permissions, and each user who then has none in any virtual host."""
        for difference in changes:
            vhost, user = (quote(difference.item[name], safe="") for name in ("vhost", "user"))
            self._change(f"permissions/{vhost}/{user}", "DELETE")
            if not self.said(f"users/{user}/permissions"):
                self._change(f"users/{user}", "DELETE")
