"""Judges whether a mesh is healthy and its servers are fit for it. Turns their statistics into findings, without
I/O."""

import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any, NamedTuple

from meshq.control.overview import problems
from meshq.control.overview.state import Overview
from meshq.core.acl.definitions import as_object, counts_messages
from meshq.core.diagnostics.findings import (
    BROKER_CHANNELS,
    BROKER_CONNECTIONS,
    Finding,
    Health,
    good,
    lasting,
    some,
    unless,
)
from meshq.core.protocol import topology
from meshq.core.units import counted

LOSING = {"expires": "deletes queues", "message-ttl": "deletes messages"}
"""Settings of a policy that lose queues or messages."""
LIMITS = ("max-length", "max-length-bytes")
REDIS_CONNECTIONS = 5
"""Per sidecar."""
CLOCKS_APART = 30
"""The most seconds that the clock of Redis may differ from this machine's."""


class Size(NamedTuple):
    services: int
    pods: int

    @property
    def told(self) -> str:
        return f"{counted(self.services, 'service')} in {counted(self.pods, 'instance')}"

    @property
    def queues(self) -> int:
        one = topology.service("x.v1") + topology.results("x")
        return len(topology.shared().queues) + self.services * len(one.queues) + self.pods


class ShownCertificate(NamedTuple):
    """The certificate that a server presents."""

    where: str
    until: datetime | None
    """None if the certificate is not valid for this server."""
    why: str = ""


def of_certificates(shown: Iterable[ShownCertificate], now: datetime) -> Iterator[Finding]:
    for where, until, why in shown:
        if until is None:
            hint = f"{why}: renew it for the name in the URL, or name its authority in MESHQ_TLS_CA"
            yield Finding(Health.BAD, f"the certificate of {where} is not good", hint)
        else:
            what = f"the certificate of {where}"
            yield lasting(f"{what} is", what, until, now, "renew it: from then on nobody can connect")


class BrokerFacts(NamedTuple):
    overview: Mapping[str, Any]
    nodes: list[dict[str, Any]]
    vhosts: list[dict[str, Any]]
    policies: list[dict[str, Any]]
    """Including operator policies."""
    limits: list[dict[str, Any]]
    queues: list[dict[str, Any]]


def of_broker(facts: BrokerFacts, vhost: str, size: Size) -> Iterator[Finding]:
    yield good(f"RabbitMQ {facts.overview.get('rabbitmq_version', 'of an unknown version')}")
    if not counts_messages(facts.overview):
        hint = "rates are missing or estimated: set management.rates_mode = basic and enable the metrics collector"
        yield Finding(Health.WARNING, "the management API reports no message rates", hint)
    yield from _nodes(facts.nodes)
    if vhost not in {each["name"] for each in facts.vhosts}:
        hint = "`meshq policy apply` makes it, or `rabbitmqctl add_vhost`"
        yield Finding(Health.BAD, f"there is no virtual host {vhost}", hint)
        return
    yield good(f"the virtual host {vhost} is there")
    yield from list(_policies(facts.policies, vhost)) or [good("no policy limits the queues of the mesh")]
    yield from _limits(facts.limits, vhost, size)
    lost = [
        queue["name"]
        for queue in facts.queues
        if queue.get("members") and "online" in queue and 2 * len(queue["online"] or ()) <= len(queue["members"])
    ]
    hint = f"start the nodes that are down; it concerns {some(lost)}"
    yield unless(
        lost,
        "every queue has a majority",
        Finding(Health.BAD, f"{counted(len(lost), 'queue')} without a majority", hint),
    )


def _nodes(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    down = [node["name"] for node in nodes if not node.get("running")]
    yield unless(
        down,
        f"{len(nodes)} of {len(nodes)} nodes run",
        Finding(Health.BAD, f"{len(nodes) - len(down)} of {len(nodes)} nodes run", f"start {some(down)}"),
    )
    if len(nodes) < 3:
        yield Finding(
            Health.WARNING, "there are fewer than three nodes", "the mesh stops when one node fails: add nodes"
        )
    for alarm, what in (("mem_alarm", "memory"), ("disk_free_alarm", "disk")):
        if not any(alarm in node for node in nodes):  # statistics are disabled
            continue
        full = [node["name"] for node in nodes if node.get(alarm)]
        hint = f"the broker takes no message until {some(full)} has more of it"
        yield unless(full, f"there is enough {what}", Finding(Health.BAD, f"{what} runs out", hint))
    apart = [node["name"] for node in nodes if node.get("partitions")]
    if apart:
        yield Finding(Health.BAD, "the cluster is partitioned", f"restart the smaller part; it concerns {some(apart)}")


def _policies(policies: list[dict[str, Any]], vhost: str) -> Iterator[Finding]:
    """RabbitMQ applies one user policy and one operator policy: the matching one with the highest priority."""
    hint = 'give the mesh a policy of its own with a higher priority: docs/deploying.md, "Limits of the servers"'
    for operators in (False, True):
        fitting = [
            policy
            for policy in policies
            if policy.get("vhost") == vhost
            and bool(policy.get("operator")) is operators
            and policy.get("apply-to") in ("all", "queues", "quorum_queues")
            and _matches_work_queues(policy.get("pattern", ""))
        ]
        if not fitting:
            continue
        policy = max(fitting, key=lambda each: each.get("priority", 0))
        for name in as_object(policy.get("definition")):
            if name in LOSING:
                yield Finding(Health.BAD, f"the policy {policy['name']} {LOSING[name]} of the mesh ({name})", hint)
            elif name in LIMITS:
                yield Finding(Health.WARNING, f"the policy {policy['name']} limits queues of the mesh ({name})", hint)


def _matches_work_queues(pattern: str) -> bool:
    try:
        return re.search(pattern, topology.work_queue("orders.v1")) is not None
    except re.error:  # PCRE syntax that Python lacks
        return False


def _limits(limits: list[dict[str, Any]], vhost: str, size: Size) -> Iterator[Finding]:
    (given,) = [as_object(each.get("value")) for each in limits if each.get("vhost") == vhost] or [{}]
    needs = {"max-queues": size.queues, "max-connections": BROKER_CONNECTIONS * size.pods}
    for name, need in needs.items():
        most, what = given.get(name, -1), name.removeprefix("max-")
        text = f"the mesh needs about {need} {what} for {size.told}"
        hint = f"raise it: rabbitmqctl set_vhost_limits -p {vhost} '{{\"{name}\": {2 * need}}}'"
        yield unless(0 <= most < need, text, Finding(Health.BAD, f"{text}, and {vhost} may have {most}", hint))
    # A virtual host cannot limit channels.
    yield good(f"the mesh needs about {BROKER_CHANNELS * size.pods} channels for {size.told}")


def of_redis(info: Mapping[str, Any], is_open: bool, size: Size, now: datetime) -> Iterator[Finding]:
    """`info`: the INFO of a master. `is_open`: Redis needs no password. `now`: by this machine's clock."""
    # Valkey also reports a redis_version, which is always 7.2.4.
    yield good(f"Valkey {info['valkey_version']}" if "valkey_version" in info else f"Redis {info.get('redis_version')}")
    policy, most = str(info.get("maxmemory_policy", "noeviction")), int(info.get("maxmemory", 0))
    hint = "set maxmemory-policy noeviction: the mesh forgets a deleted instance"
    yield unless(
        most and policy != "noeviction",
        "it keeps every key",
        Finding(Health.BAD, f"it deletes keys when it is full ({policy})", hint),
    )
    yield unless(
        not info.get("aof_enabled"),
        "it saves every change",
        Finding(Health.WARNING, "it forgets the latest changes when it restarts", "set appendonly yes"),
    )
    hint = "give the default user a password: ACL SETUSER default resetpass >PASSWORD"
    yield unless(
        is_open, "it asks for a password", Finding(Health.WARNING, "it accepts clients without a password", hint)
    )
    need, clients = REDIS_CONNECTIONS * size.pods, int(info.get("maxclients", 10_000))
    text = f"{size.pods} pods need up to {need} connections"
    yield unless(
        clients < need, text, Finding(Health.BAD, f"{text}, and it takes {clients}", f"set maxclients {2 * need}")
    )
    apart = int(info.get("server_time_usec", now.timestamp() * 1e6)) / 1e6 - now.timestamp()
    way = "ahead of" if apart > 0 else "behind"
    hint = "set both by NTP: all times that the mesh shows are those of Redis"
    yield unless(
        abs(apart) > CLOCKS_APART,
        "its clock is right",
        Finding(Health.WARNING, f"its clock is {abs(apart):.0f} s {way} this machine's", hint),
    )


def of_mesh(overview: Overview) -> Iterator[Finding]:
    """The problems that the dashboard shows, as findings."""
    found = sorted(problems.find(overview), key=lambda each: each.severity)
    for each in found:
        health = Health.BAD if each.severity == problems.BAD else Health.WARNING
        yield Finding(health, each.what.removesuffix("."), f"{each.detail} {each.todo}".strip())
    if unseen := _unseen(overview):
        hint = "a control API knows it half a minute after their start: ask again then, or name one with --control"
        yield Finding(Health.WARNING, f"it is not known yet how many messages of {some(unseen)} fail", hint)
    elif not found:
        yield good(f"nothing is wrong with {size_of(overview).told}")


def _unseen(overview: Overview) -> list[str]:
    """The versions that have no rate yet, because a rate takes two reports."""
    return [
        f"{name} {version['version']}"
        for name, service in overview["services"].items()
        for version in service["versions"]
        if version["topic"] and version["ready"] and version["rate"] is None
    ]


def size_of(overview: Overview) -> Size:
    services = overview["services"].values()
    return Size(len(services), sum(version["instances"] for each in services for version in each["versions"]))
