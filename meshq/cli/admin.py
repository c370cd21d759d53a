"""Administrator access to RabbitMQ and Redis: `meshq check` inspects them, and `meshq policy` changes their users."""

import asyncio
import os
import signal
import ssl
from collections.abc import Coroutine, Iterable, Iterator
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from meshq.adapters.amqp import url as amqp_url
from meshq.adapters.amqp.administration import Administration
from meshq.adapters.amqp.management import RabbitStats
from meshq.adapters.amqp.probe import ListQueues, probe_broker
from meshq.adapters.amqp.prometheus import RabbitPrometheus
from meshq.adapters.clock import SystemClock
from meshq.adapters.redis import url as redis_url
from meshq.adapters.redis.administration import RedisAdministration
from meshq.adapters.redis.probe import probe_redis
from meshq.adapters.tls import Renewed, context, shown_until
from meshq.cli.exit_codes import BAD_SETTINGS, leave, leaving_on_bad_settings
from meshq.control.checks import BrokerFacts, ShownCertificate, Size, of_broker, of_certificates, of_redis
from meshq.core.acl.definitions import as_object
from meshq.core.diagnostics.findings import Finding, Health
from meshq.formats.access_policy import AccessPolicy
from meshq.kube.access_policy import Passwords, on_broker, on_redis, redis_user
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
            clock, management_url = SystemClock(), os.environ.get("MESHQ_MANAGEMENT_URL", "")
            self.broker = Administration(settings.broker_url, management_url, clock)
            self._statistics: dict[str, ListQueues] = {}
            if urls := os.environ.get("MESHQ_PROMETHEUS_URLS"):
                self._statistics["the Prometheus endpoints"] = RabbitPrometheus(settings.broker_url, urls, clock).queues
            self._statistics["the management API"] = RabbitStats(settings.broker_url, management_url, clock).queues
            self._mesh = settings.mesh
            self._redis_tls = Renewed(tls_files(os.environ)) if settings.registry_url.startswith("rediss") else None
            self.redis = RedisAdministration(settings.registry_url, self._redis_tls)
            self._redis_url = redis_url.parse(settings.registry_url)
        except (ValueError, OSError) as error:
            leave(BAD_SETTINGS, str(error))

    def check_broker(self, size: Size) -> Iterator[Finding]:
        url = self._broker_url
        yield from _certificates(url.hosts if url.tls else ())
        try:
            facts = self._broker_facts()
        except OSError as error:
            yield Finding(Health.BAD, "cannot read the broker's configuration", str(error))
        else:
            yield from of_broker(facts, url.vhost, size)
            has_alarm = any(node.get("mem_alarm") or node.get("disk_free_alarm") for node in facts.nodes)
            if has_alarm or url.vhost not in {vhost["name"] for vhost in facts.vhosts}:
                return  # reported above, and the probe could only fail
        yield from _run_probe(probe_broker(url, context(*tls_files(os.environ)) if url.tls else None, self._statistics))

    def _broker_facts(self) -> BrokerFacts:
        broker, vhost = self.broker, self._broker_url.vhost
        vhosts = broker.said("vhosts?columns=name")
        exists = vhost in {each["name"] for each in vhosts}
        operators = [{**each, "operator": True} for each in broker.said("operator-policies")]
        return BrokerFacts(
            as_object(broker.said("overview?columns=rabbitmq_version,rates_mode,disable_stats")),
            broker.said("nodes?columns=name,running,mem_alarm,disk_free_alarm,partitions"),
            vhosts,
            [*broker.said("policies"), *operators],
            broker.said("vhost-limits"),
            broker.said(f"queues/{quote(vhost, safe='')}?columns=name,members,online") if exists else [],
        )

    def check_redis(self, size: Size) -> Iterator[Finding]:
        yield from _certificates(self._redis_url.hosts if self._redis_url.tls else ())
        probed = _run_probe(probe_redis(self._redis_url, self._redis_tls, self._mesh))
        try:
            info, is_open = asyncio.run(self.redis.info())
            yield from of_redis(info, is_open, size, datetime.now(UTC))
        except OSError as error:
            yield Finding(Health.BAD, "cannot read the server's configuration", str(error))
        yield from probed


def _run_probe(probe: Coroutine[None, None, list[Finding]]) -> list[Finding]:
    """SIGTERM acts like Ctrl-C meanwhile, so that the probe still cleans up."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return asyncio.run(probe)
    finally:
        signal.signal(signal.SIGTERM, previous)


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

    def __init__(self, servers: AdministeredServers, access: AccessPolicy, passwords: Passwords) -> None:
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
