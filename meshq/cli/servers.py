"""Administrator access to RabbitMQ and Redis: `meshq check` inspects them, and `meshq policy` changes their users."""

import asyncio
import os
import ssl
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from meshq.adapters.amqp import url as amqp_url
from meshq.adapters.amqp.administration import Administration
from meshq.adapters.clock import SystemClock
from meshq.adapters.redis import url as redis_url
from meshq.adapters.redis.administration import RedisAdministration
from meshq.adapters.tls import Renewed, context, shown_until
from meshq.cli.exits import BAD_SETTINGS, leave, leaving_on_bad_settings
from meshq.control.checkup import LARGEST, BrokerFacts, ShownCertificate, Size, of_broker, of_certificates, of_redis
from meshq.core.findings import Finding
from meshq.kube.access import MeshAccess, Passwords, on_broker, on_redis, redis_user
from meshq.settings.servers import read, tls_files

SECONDS = 2.0
"""Timeout for fetching a server's certificate."""


class AdministeredServers:
    """The servers that the environment names. Exits with 64 if a setting is wrong. Methods raise OSError."""

    def __init__(self) -> None:
        try:
            with leaving_on_bad_settings():
                settings = read(os.environ, [])
            self._broker_url = amqp_url.parse(settings.broker_url)
            self.broker = Administration(settings.broker_url, os.environ.get("MESHQ_MANAGEMENT_URL", ""), SystemClock())
            tls = Renewed(tls_files(os.environ)) if settings.registry_url.startswith("rediss") else None
            self.redis = RedisAdministration(settings.registry_url, tls)
            self._redis_url = redis_url.parse(settings.registry_url)
        except (ValueError, OSError) as error:
            leave(BAD_SETTINGS, str(error))

    def check_broker(self, size: Size) -> Iterator[Finding]:
        broker, url, vhost = self.broker, self._broker_url, self._broker_url.vhost
        yield from _certificates(url.hosts if url.tls else ())
        vhosts = broker.said("vhosts?columns=name")
        there = vhost in {each["name"] for each in vhosts}
        operators = [{**each, "operator": True} for each in broker.said("operator-policies")]
        nodes = broker.said("nodes?columns=name,running,mem_alarm,disk_free_alarm,partitions")
        takes_none = any(node.get("mem_alarm") or node.get("disk_free_alarm") for node in nodes)
        queues = f"queues/{quote(vhost, safe='')}?columns=name,members,online"
        facts = BrokerFacts(
            broker.said("overview?columns=rabbitmq_version"),
            nodes,
            vhosts,
            [*broker.said("policies"), *operators],
            broker.said("vhost-limits"),
            broker.said(queues) if there else [],
            broker.refusal(vhost, LARGEST) if there and not takes_none else None,
        )
        yield from of_broker(facts, vhost, size)

    def check_redis(self, size: Size) -> Iterator[Finding]:
        yield from _certificates(self._redis_url.hosts if self._redis_url.tls else ())
        info, is_open = asyncio.run(self.redis.info())
        yield from of_redis(info, is_open, size, datetime.now(UTC))


def _certificates(hosts: Iterable[tuple[str, int]]) -> Iterator[Finding]:
    """Checks the certificates of the hosts that answer. Other findings report the hosts that do not."""
    trusting = context(*tls_files(os.environ))
    shown = []
    for host, port in hosts:
        where = f"{host}:{port}"
        try:
            shown.append(ShownCertificate(where, shown_until((host, port), trusting, SECONDS)))
        except ssl.SSLError as error:
            shown.append(
                ShownCertificate(where, None, getattr(error, "verify_message", None) or error.reason or str(error))
            )
        except OSError:
            continue
    yield from of_certificates(shown, datetime.now(UTC))


class AccessChanges:
    """The changes that give the servers the users and rights of `access`. Raises OSError, and so does `apply`."""

    def __init__(self, servers: AdministeredServers, access: MeshAccess, passwords: Passwords) -> None:
        self._broker, self._redis = servers.broker, servers.redis
        self._users = on_redis(access, passwords, cluster=self._redis.is_cluster)
        self._on_broker = self._broker.differences(on_broker(access, passwords))
        self._on_redis = asyncio.run(self._redis.differences(self._users, redis_user(access, "")))

    def rows(self) -> list[dict[str, str]]:
        at_broker = [
            (each.change, "broker", each.kind.replace("_", " ").rstrip("s"), _name(each.item))
            for each in self._on_broker
        ]
        at_redis = [(change, at, "user", user) for change, at, user in self._on_redis]
        return [
            {"change": change, "at": at, "what": what, "name": name} for change, at, what, name in at_broker + at_redis
        ]

    def apply(self, prune: bool) -> bool:
        """Returns whether all changes survive a restart."""
        if wanted := [each for each in self._on_broker if each.change != "remove"]:
            self._broker.bring(wanted)
        keeps = True
        if wanted_users := {each.user for each in self._on_redis if each.change != "remove"}:
            keeps = asyncio.run(self._redis.put({user: self._users[user] for user in wanted_users}))
        if prune:
            self._broker.remove(each for each in self._on_broker if each.change == "remove")
            if gone := {each.user for each in self._on_redis if each.change == "remove"}:
                keeps = asyncio.run(self._redis.remove(sorted(gone))) and keeps
        return keeps


def _name(item: dict[str, Any]) -> str:
    if "source" in item:
        return f"{item['source']} -> {item['destination']}"
    return " ".join(filter(None, (item.get("name") or item.get("user"), item.get("exchange"))))
