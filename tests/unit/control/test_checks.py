"""`meshq check`: what RabbitMQ, Redis and a mesh say of themselves, in sentences."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from meshq.control.checks import (
    BrokerFacts,
    ShownCertificate,
    Size,
    of_broker,
    of_certificates,
    of_mesh,
    of_redis,
    size_of,
)
from meshq.core.diagnostics.findings import Finding, Health, is_late
from meshq.core.protocol import topology
from meshq.core.registry.instances import Load, State
from meshq.core.registry.load_reports import Report
from tests.support.control import (
    declare,
    publish,
    register,
)
from tests.support.harness import Harness

NOW = datetime(2026, 6, 1, tzinfo=UTC)
SIZE = Size(services=10, pods=30)
NODE = {"running": True, "mem_alarm": False, "disk_free_alarm": False, "partitions": []}
WELL = BrokerFacts(
    overview={"rabbitmq_version": "4.1.0", "rates_mode": "basic"},
    nodes=[{**NODE, "name": f"rabbit@{n}"} for n in range(3)],
    vhosts=[{"name": "shop"}],
    policies=[],
    limits=[],
    queues=[{"name": "meshq.orders.v1.work", "members": ["a", "b", "c"], "online": ["a", "b"]}, {"name": "classic"}],
)
REDIS = {
    "redis_version": "7.2.4",
    "maxmemory": 2**30,
    "maxmemory_policy": "noeviction",
    "aof_enabled": 1,
    "maxclients": 10000,
    "server_time_usec": round(NOW.timestamp() * 1e6),
}


def faults(findings: Any) -> list[Finding]:
    return [each for each in findings if each.health is not Health.GOOD]


def test_servers_that_are_fit_are_good() -> None:
    assert faults(of_broker(WELL, "shop", SIZE)) == []
    assert faults(of_redis(REDIS, False, SIZE, NOW)) == []


def test_what_a_mesh_takes_of_the_broker_is_said() -> None:
    """docs/deploying.md computes the same example."""
    said = [found.what for found in of_broker(WELL, "shop", SIZE)]
    for need in ("91 queues", "60 connections", "210 channels"):
        assert f"the mesh needs about {need} for 10 services in 30 instances" in said


def policy(definition: dict[str, Any], **other: Any) -> dict[str, Any]:
    return {
        "vhost": "shop",
        "name": "p",
        "pattern": ".*",
        "apply-to": "all",
        "priority": 0,
        "definition": definition,
    } | other


@pytest.mark.parametrize(
    ("other", "health", "what"),
    [
        ({"overview": {"rates_mode": "none"}}, Health.WARNING, "no message rates"),
        ({"nodes": WELL.nodes[:1]}, Health.WARNING, "there are fewer than three nodes"),
        ({"nodes": [*WELL.nodes[:2], {**NODE, "name": "c", "running": False}]}, Health.BAD, "2 of 3 nodes run"),
        ({"nodes": [*WELL.nodes[:2], {**NODE, "name": "c", "mem_alarm": True}]}, Health.BAD, "memory runs out"),
        ({"vhosts": [{"name": "/"}]}, Health.BAD, "there is no virtual host shop"),
        (
            {"policies": [policy({"max-length": 9})]},
            Health.WARNING,
            "the policy p limits queues of the mesh (max-length)",
        ),
        (
            {"policies": [policy({"expires": 9}, operator=True)]},
            Health.BAD,
            "the policy p deletes queues of the mesh (expires)",
        ),
        (
            {"limits": [{"vhost": "shop", "value": {"max-connections": 50}}]},
            Health.BAD,
            "needs about 60 connections for 10 services in 30 instances, and shop may have 50",
        ),
        (
            {"queues": [{"name": "q", "members": ["a", "b", "c"], "online": ["a"]}]},
            Health.BAD,
            "1 queue without a majority",
        ),
    ],
)
def test_what_is_wrong_with_a_broker_is_said(other: dict[str, Any], health: Health, what: str) -> None:
    (found,) = faults(of_broker(WELL._replace(**other), "shop", SIZE))
    assert found.health is health
    assert what in found.what
    assert found.hint


def test_empty_or_omitted_management_fields_are_not_errors() -> None:
    facts = WELL._replace(
        policies=[policy({}) | {"definition": []}, policy({"expires": 1}, pattern=r"^\Qother\E")],
        limits=[{"vhost": "shop", "value": []}],
        queues=[{"name": "new", "members": ["a", "b", "c"]}],
    )
    assert faults(of_broker(facts, "shop", SIZE)) == []


def test_of_several_policies_the_one_that_counts_is_looked_at() -> None:
    several = [
        policy({"max-length": 9}),
        policy({}, name="meshq", pattern=r"^meshq\.", priority=100),
        policy({"expires": 1}, vhost="/"),
    ]
    assert faults(of_broker(WELL._replace(policies=several), "shop", SIZE)) == []


@pytest.mark.parametrize(
    ("other", "is_open", "what"),
    [
        ({"maxmemory_policy": "volatile-lru"}, False, "it deletes keys when it is full (volatile-lru)"),
        ({"aof_enabled": 0}, False, "it forgets the latest changes when it restarts"),
        ({"maxclients": 100}, False, "30 pods need up to 150 connections, and it takes 100"),
        ({}, True, "it accepts clients without a password"),
        (
            {"server_time_usec": REDIS["server_time_usec"] - 90_000_000},
            False,
            "its clock is 90 s behind this machine's",
        ),
    ],
)
def test_what_is_wrong_with_a_redis_is_said(other: dict[str, Any], is_open: bool, what: str) -> None:
    (found,) = faults(of_redis(REDIS | other, is_open, SIZE, NOW))
    assert found.what == what
    assert found.hint


def test_certificates_are_renewed_before_they_end() -> None:
    shown = [
        ShownCertificate("redis:6379", NOW + timedelta(days=90)),
        ShownCertificate("a:5671", NOW + timedelta(days=9)),
        ShownCertificate("b:5671", None, "Hostname mismatch"),
    ]
    assert [(each.health, each.what) for each in of_certificates(shown, NOW)] == [
        (Health.GOOD, "the certificate of redis:6379 is good until 2026-08-30"),
        (Health.WARNING, "the certificate of a:5671 ends on 2026-06-10"),
        (Health.BAD, "the certificate of b:5671 is not good"),
    ]


@pytest.mark.parametrize(
    ("life", "left", "late"), [(90, 25, False), (90, 20, True), (730, 31, False), (730, 29, True), (6, 2, False)]
)
def test_a_certificate_is_late_when_programs_should_have_renewed_it(life: int, left: int, late: bool) -> None:
    end = NOW + timedelta(days=left)
    assert is_late(end - timedelta(days=life), end, NOW) is late


async def test_mesh_is_healthy_once_its_failure_rates_are_known(harness: Harness) -> None:
    generation = await register(harness, "billing", "host-a")

    async def found() -> list[Finding]:
        return list(of_mesh((await harness.control("GET /v1/overview")).json()["overview"]))

    (unseen,) = await found()
    what = "it is not known yet how many messages of billing 1.0.0 fail"
    assert (unseen.health, unseen.what) == (Health.WARNING, what)
    while await found() == [unseen]:
        await harness.registry.renew("billing", "host-a", generation, Load(), Report())
        await asyncio.sleep(1)
    assert await found() == [Finding(Health.GOOD, "nothing is wrong with 1 service in 1 instance")]


async def test_check_reports_a_message_without_a_consumer(harness: Harness) -> None:
    await register(harness, "orders", "host-a", state=State.PAUSED)
    await declare(harness, topology.shared() + topology.service("orders.v1"))
    await publish(harness, "orders.v1.work")
    overview = (await harness.control("GET /v1/overview")).json()["overview"]
    (found,) = of_mesh(overview)
    assert (found.health, found.what) == (Health.BAD, "1 message waits for orders v1, and nothing takes it")
    assert "`meshq resume ID`" in found.hint
    assert size_of(overview) == Size(1, 1)
    ran = await harness.cli("check")
    assert (ran.code, ran.err) == (1, "")
    assert "× 1 message waits for orders v1, and nothing takes it" in ran.out.splitlines()
