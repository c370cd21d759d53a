"""Manages users, rights and the shared part of a mesh through RabbitMQ's management API, because managed brokers have
no `rabbitmqctl`."""

import json
import time
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

from meshq.adapters.amqp.management import create_management_endpoint
from meshq.core.acl.definitions import IDENTITY_KEYS, Definitions, Difference, as_object, diff_definitions
from meshq.interfaces import Clock

CHANGE_TIMEOUT_SECONDS = 60.0
"""Seconds for a change. A cluster needs several to create all queues of a mesh."""
POLL_INTERVAL_SECONDS = 0.2


class BrokerAdmin:
    """The user in the URLs must be an administrator. Invalid URLs raise ValueError. The methods block; their OSError
    says what to do."""

    def __init__(self, broker_url: str, management_url: str, clock: Clock) -> None:
        self._clock = clock
        self._endpoint = create_management_endpoint(broker_url, management_url, clock)

    def get_json(self, path: str, timeout: float | None = None) -> Any:
        """The JSON at `/api/<path>`."""
        try:
            return json.loads(self._endpoint.request(f"/api/{path}", timeout=timeout))
        except (ValueError, RecursionError) as error:
            raise self._endpoint.wrong_server_error() from error

    def diff(self, desired: Definitions) -> list[Difference]:
        """How the broker differs from `desired`. The user who asks is left out: another password or fewer rights would
        lock this administrator out."""
        actual = self.get_json("definitions", timeout=CHANGE_TIMEOUT_SECONDS)
        if not isinstance(actual, dict):
            raise self._endpoint.wrong_server_error()
        current_user = self.get_json("whoami")["name"]
        return [
            difference
            for difference in diff_definitions(desired, actual)
            if difference.kind != "users" or difference.item["name"] != current_user
        ]

    def apply(self, changes: Iterable[Difference]) -> None:
        """Make all additions and changes at once. A new virtual host comes first, and must run on every node before it
        gets queues."""
        definitions: Definitions = {kind: [] for kind in IDENTITY_KEYS}
        for difference in changes:
            definitions[difference.kind].append(difference.item)
        for vhost in definitions.pop("vhosts"):
            self._send_change(f"vhosts/{quote(vhost['name'], safe='')}", "PUT", {})
            self._wait_until_running(vhost["name"])
        self._send_change("definitions", "POST", definitions)

    def _wait_until_running(self, vhost: str) -> None:
        deadline = self._clock.monotonic() + CHANGE_TIMEOUT_SECONDS
        while True:
            states = as_object(self.get_json(f"vhosts/{quote(vhost, safe='')}").get("cluster_state"))
            if all(state == "running" for state in states.values()):
                return
            if self._clock.monotonic() > deadline:
                raise OSError(
                    f"the broker did not start the virtual host {vhost} on all nodes in {CHANGE_TIMEOUT_SECONDS:g} s"
                )
            time.sleep(POLL_INTERVAL_SECONDS)

    def _send_change(self, path: str, method: str, body: object = None) -> None:
        data = None if body is None else json.dumps(body).encode()
        self._endpoint.request(f"/api/{path}", method, data, CHANGE_TIMEOUT_SECONDS)

    def remove(self, changes: Iterable[Difference]) -> None:
        """Remove these permissions, and each user who then has none in any virtual host."""
        for difference in changes:
            vhost, user = (quote(difference.item[name], safe="") for name in ("vhost", "user"))
            self._send_change(f"permissions/{vhost}/{user}", "DELETE")
            if not self.get_json(f"users/{user}/permissions"):
                self._send_change(f"users/{user}", "DELETE")
