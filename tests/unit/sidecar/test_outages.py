"""A pod's probes and calls while the broker or the registry is unavailable, also if the pod starts meanwhile."""

import asyncio
from typing import Literal

import pytest

from meshq.core.protocol.declarations import reply_queue_topology
from meshq.core.protocol.message import Response
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import REPLIES_EXCHANGE, route_lookup_routing_key
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.snapshot_codec import encode_snapshot
from meshq.interfaces import BrokerState, Publication, RegistryPermissionError
from tests.support.harness import Harness, Pod
from tests.support.harness.faults import BrokerProxy


async def start_in_outage(harness: Harness, service: str, version: str = "1.0.0", **settings: str) -> Pod:
    pod = harness.create(service, version, **settings)
    pod.app.respond_with(200)
    await pod.app.start()
    await pod.start()
    await harness.settle()
    return pod


async def probe(pod: Pod) -> list[int]:
    return [(await pod.admin(f"GET {path}")).status for path in ("/startupz", "/readyz/pod", "/readyz")]


@pytest.mark.parametrize("server", ["broker", "registry"])
async def test_outage_delays_a_new_pod_by_20_seconds_and_makes_no_pod_unready(
    harness: Harness, server: Literal["broker", "registry"]
) -> None:
    running = await harness.start("orders")
    assert await probe(running) == [200, 200, 200]

    with harness.faults.outage(server):
        new = await start_in_outage(harness, "billing", MESHQ_SUBSCRIBE="paid:payments.settled@1=/paid")
        assert (await new.admin("GET /startupz")).status == 503
        await asyncio.sleep(20)
        assert await probe(new) == [200, 200, 503]
        assert (await probe(running))[:2] == [200, 200]

        await running.api("POST /v1/self/drain")
        new.app.stop()
        await asyncio.sleep(10)
        assert [(await pod.admin("GET /readyz/pod")).status for pod in (running, new)] == [503, 200]


async def test_rejected_login_keeps_only_a_pod_that_was_never_ready_unready(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    running, new = await harness.start("orders"), await harness.start("orders")
    labelled = await harness.start("orders", MESHQ_WAIT_FOR_CONFIG="1")
    assert await probe(running) == [200, 200, 200]

    with monkeypatch.context() as patch:  # the embedded broker has no passwords
        patch.setattr(
            BrokerProxy, "state", BrokerState(False, False, "wrong password", is_rejected=True), raising=False
        )
        await asyncio.sleep(20)
        assert (await probe(running), await probe(new)) == ([200, 200, 503], [200, 503, 503])
        assert await probe(labelled) == [200, 200, 503], "it has not asked for the mesh"

    assert await probe(new) == [200, 200, 200]


async def test_caller_without_a_snapshot_follows_the_route_policy_of_the_called_service(harness: Harness) -> None:
    old = await harness.start("orders")
    canary = await harness.start("orders", "2.0.0")
    old.app.respond_with(200)
    await harness.registry.put_policy("orders", Policy("orders", weights={1: 100, 2: 0}, allow=frozenset({"batch"})))
    await harness.sync()

    with harness.faults.outage("registry"):
        await start_in_outage(harness, "orders", "3.0.0")
        await asyncio.sleep(5)
        batch, stranger = await start_in_outage(harness, "batch"), await start_in_outage(harness, "stranger")

        responses = await asyncio.gather(*(batch.call("orders") for _ in range(5)))
        assert [response.status for response in responses] == [200] * 5
        await batch.send("orders")
        await harness.settle()
        assert (len(old.app.requests), canary.app.requests) == (6, [])
        assert (await stranger.call("orders")).error == "denied"
        assert (await batch.call("nobody")).error == "unavailable"
    await asyncio.sleep(20)

    assert [stats for stats in await harness.list_queues() if "lookup" in stats.queue] == []


async def test_instance_with_an_unknown_policy_makes_calls_but_does_not_consume(harness: Harness) -> None:
    shop = await harness.start("shop")
    shop.app.respond_with(200)

    with harness.faults.outage("registry"):
        pods = [await start_in_outage(harness, "orders") for _ in range(2)]
        await pods[0].send("orders@1")
        await asyncio.sleep(5)

        status = await pods[0].status()
        assert status["admission"] == {"reason": "policy-unknown", "limit": 0}
        assert "the route policy is unknown" in status["checks"]["registry"]
        assert (await pods[0].call("shop")).status == 200
        assert not any(pod.app.requests for pod in pods)

    await harness.until(lambda: any(pod.app.requests for pod in pods))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["peer", "control plane"])
async def test_instance_without_a_snapshot_looks_up_its_policy_and_pause(harness: Harness, source: str) -> None:
    peer = await harness.start("vault")
    if source == "control plane":
        await peer.terminate()
        await harness.control_port()
    await harness.registry.put_policy("vault", Policy("vault", allow=frozenset({"shop"})))
    await harness.registry.pause_service("vault", "", "migration", 30_000)
    await asyncio.sleep(2)

    with harness.faults.outage("registry"):
        vault = await start_in_outage(harness, "vault", MESHQ_SUBSCRIBE="paid:paid@1=/paid")
        shop, intruder = [await start_in_outage(harness, name) for name in ("shop", "intruder")]
        await asyncio.sleep(5)
        assert (await vault.status())["state"] == "paused"
        if peer.running:
            await peer.terminate()
        await shop.publish("paid")
        await harness.until(lambda: vault.app.requests)

        assert [(await pod.call("vault@1")).status for pod in (shop, intruder)] == [200, 403]
        harness.faults.lose_registry_data()
    await asyncio.sleep(10)

    assert (await harness.registry.snapshot()).policies["vault"].allow == {"shop"}


@pytest.mark.parametrize("is_peer_late", [False, True])
async def test_new_instances_get_a_lost_policy_from_their_peers(harness: Harness, is_peer_late: bool) -> None:
    peer = await harness.start("vault")
    await harness.registry.put_policy("vault", Policy("vault", allow=frozenset({"shop"})))
    await harness.sync()
    harness.faults.raise_error("registry", "restore", RegistryPermissionError("NOPERM"))  # a per-service Redis user
    with harness.faults.outage("registry", peer):
        harness.faults.lose_registry_data()
        early = await start_in_outage(harness, "vault") if is_peer_late else None
    with harness.faults.lose_messages(peer):
        await asyncio.sleep(7)
        new = early or await start_in_outage(harness, "vault")
        assert (await new.status())["admission"]["reason"] == "policy-unknown"

    await asyncio.sleep(5)
    await peer.terminate()
    await start_in_outage(harness, "vault")
    await asyncio.sleep(3)
    await new.terminate()

    callers = [await harness.start_client(name) for name in ("shop", "intruder")]
    assert [(await pod.call("vault")).status for pod in callers] == [200, 403]


async def test_forged_lookup_reply_does_not_outlast_the_outage(harness: Harness) -> None:
    shop = await harness.start("shop")
    shop.app.respond_with(200)
    await harness.registry.put_policy("vault", Policy("vault", allow=frozenset({"shop"})))
    await (await harness.broker_client()).declare(
        reply_queue_topology("vault", "peer", "1", [route_lookup_routing_key("vault")])
    )
    forged = Snapshot(
        0,
        {},
        policies={name: Policy(name, allow=frozenset({"intruder"})) for name in ("vault", "shop")},
        policy_updated_ms={"vault": harness.clock.mesh_ms() + 10**9, "shop": harness.clock.mesh_ms() + 10**9},
    )

    with harness.faults.outage("registry"):
        vault = await start_in_outage(harness, "vault")
        (lookup,) = vault.broker.published
        reply = encode(
            Response(
                id=lookup.message_id, status=200, headers=[], body=encode_snapshot(forged, 0), served_by="vault/peer"
            )
        )
        await harness.publish_raw(
            Publication(
                exchange=REPLIES_EXCHANGE, routing_key=lookup.reply_to, body=reply, message_id="id", kind="reply"
            ),
            "vault",
        )
        await harness.settle()
        assert (await vault.status())["consuming"]
    await asyncio.sleep(10)

    assert [(await shop.call("vault")).status, (await vault.call("shop")).status] == [200, 200]
