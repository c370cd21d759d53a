"""With `peerToPeer`, busy sidecars bypass the broker, and any failure of their connection costs only time."""

import asyncio
import json

import pytest

from meshq.core.protocol.introductions import CORRELATION_ID
from meshq_sidecar.peer_to_peer import table, tls
from tests.support.harness import Harness, Pod
from tests.support.harness.calls import chunk, stream_head

pytestmark = pytest.mark.slow

MEGABYTE = bytes(range(256)) * 4096


async def start_mesh(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    orders = await harness.start("orders", **settings)
    shop = await harness.start_client("shop")
    await shop.look_up("orders")
    await harness.set_route("orders", peerToPeer=True)
    return shop, orders


async def make_calls(shop: Pod, orders: Pod, count: int = 12, interval: float = 0.01) -> None:
    for _ in range(count):
        call = shop.call("orders", "POST /")
        (await orders.app.next_request()).respond()
        assert (await call).status == 200
        await asyncio.sleep(interval)


async def start_connected(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    shop, orders = await start_mesh(harness, **settings)
    await make_calls(shop, orders)
    assert await count_connections(shop, orders) == [1, 1]
    shop.broker.published.clear()
    orders.broker.published.clear()
    orders.app.requests.clear()
    return shop, orders


async def count_connections(*pods: Pod) -> list[float]:
    return [await pod.metric("meshq_peer_connections") for pod in pods]


def count_broker_messages(*pods: Pod) -> int:
    return sum(message.message_id != CORRELATION_ID for pod in pods for message in pod.broker.published)


async def run_cli(harness: Harness, *arguments: str) -> str:
    """Run `meshq` after the next load reports, and return its output as one line."""
    await asyncio.sleep(10)
    return " ".join((await harness.cli(*arguments)).out.split())


def is_listening(pod: Pod) -> bool:
    return ("0.0.0.0", pod.peer_port) in pod.harness.network.listening


async def test_peer_port_is_open_only_while_the_policy_asks_for_it(harness: Harness) -> None:
    shop, orders = await start_connected(harness, MESHQ_PEER_PORT="4604")
    assert ("0.0.0.0", 4604) in harness.network.listening
    assert not is_listening(shop)

    await harness.set_route("orders")
    await make_calls(shop, orders)

    assert not is_listening(orders)
    assert await count_connections(shop, orders) == [0, 0]
    assert len(shop.broker.published) == 12


async def test_policy_is_rejected_without_the_fast_path(harness: Harness) -> None:
    response = await harness.control("PUT /v1/routes/orders", json={"peerToPeer": True, "fastPath": False})
    assert b"needs the fast path" in response.body


async def test_busy_pair_bypasses_the_broker_across_leases_and_disconnects_when_idle(harness: Harness) -> None:
    shop, orders = await start_connected(harness)

    await make_calls(shop, orders, count=50, interval=2)

    assert count_broker_messages(shop, orders) == 0
    assert {request.headers["Meshq-Caller"] for request in orders.app.requests} == {"shop"}
    await asyncio.sleep(31)
    assert await count_connections(shop, orders) == [0, 0]


async def test_rare_caller_stays_on_the_broker(harness: Harness) -> None:
    shop, orders = await start_mesh(harness)
    await make_calls(shop, orders, interval=2)
    assert await count_connections(shop, orders) == [0, 0]
    assert "√ orders uses no peer connections: no caller is busy enough" in await run_cli(harness, "check")


async def test_stat_and_check_show_the_share_of_calls_only_with_the_option(harness: Harness) -> None:
    shop, orders = await start_mesh(harness)
    await make_calls(shop, orders, count=40)
    orders.app.respond_with()
    await shop.send("orders")

    (row,) = json.loads(await run_cli(harness, "stat", "orders", "--output=json"))
    assert (row["requests"], row["peerShare"], row["callers"][0]["peerShare"]) == (41, 0.75, 0.75)
    assert {"PEER", "75%"} <= set((await run_cli(harness, "stat")).split())
    assert "√ 75% of the calls to orders used peer connections" in await run_cli(harness, "check")

    await harness.set_route("orders")
    assert "PEER" not in await run_cli(harness, "stat")
    assert "Peer connections" not in await run_cli(harness, "check")


async def test_check_explains_that_calls_wait(harness: Harness) -> None:
    shop, orders = await start_mesh(harness, MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(after=1)
    await asyncio.gather(*(shop.call("orders") for _ in range(8)))
    assert "√ orders uses no peer connections: its calls wait in the queue" in await run_cli(harness, "check")


@pytest.mark.parametrize("ending", ["unblocked", "idle", "stopped"])
async def test_check_warns_about_one_blocked_instance_only_while_it_matters(harness: Harness, ending: str) -> None:
    async def call_both_instances() -> None:
        for _ in range(40):
            await shop.call("orders")

    shop, blocked = await start_mesh(harness)
    with harness.network.stall(blocked.peer_port):
        await make_calls(shop, blocked)
        await asyncio.sleep(5)
        reachable = await harness.start("orders")
        blocked.app.respond_with()
        reachable.app.respond_with()
        await call_both_instances()
        report = await run_cli(harness, "check")
    assert await count_connections(blocked, reachable) == [0, 1]
    assert "‼ shop cannot open peer connections to orders the peer port is unreachable" in report

    if ending == "unblocked":
        await call_both_instances()
    elif ending == "idle":
        await asyncio.sleep(60)
    else:
        blocked.terminate()
    assert "cannot open" not in await run_cli(harness, "check")


async def test_service_can_call_itself(harness: Harness) -> None:
    _, orders = await start_mesh(harness)
    await make_calls(orders, orders)
    assert await count_connections(orders) == [2]


async def test_jobs_and_waiting_calls_use_their_queues(harness: Harness) -> None:
    shop, orders = await start_connected(harness, MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(after=1)

    await shop.send("orders")
    responses = await asyncio.gather(*(shop.call("orders") for _ in range(5)))

    assert {response.status for response in responses} == {200}
    assert {"orders.v1.call", "orders.v1.work"} <= {message.routing_key for message in shop.broker.published}


async def test_stream_keeps_its_order_when_the_connection_opens(harness: Harness) -> None:
    shop, orders = await start_mesh(harness)
    download = shop.call("orders")
    request = await orders.app.next_request()
    request.transport.write(stream_head() + chunk(b"a"))
    with harness.network.stall(orders.peer_port):
        await make_calls(shop, orders)
        slow_broker = harness.faults.delay_messages(orders)
        request.transport.write(chunk(b"b"))
        await harness.settle()
    await harness.settle()
    request.respond_raw(chunk(b"c") + chunk(b""))
    await asyncio.sleep(0.1)
    slow_broker.end()
    await harness.settle()

    assert download.result().body == b"abc"  # without waiting for a retransmission
    assert await orders.metric("meshq_peer_messages_total", direction="sent") > 0


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize(("inbound", "outbound"), [(True, True), (True, False), (False, True)])
async def test_post_runs_once_if_its_connection_stalls(
    harness: Harness, inbound: bool, outbound: bool, is_cut: bool
) -> None:
    shop, orders = await start_connected(harness)
    orders.app.respond_with()
    started_at = harness.now

    with harness.network.stall(orders.peer_port, inbound=inbound, outbound=outbound):
        call = shop.call("orders", "POST /")
        await harness.settle()
        if is_cut:
            harness.network.reset(orders.peer_port)
        assert (await call).status == 200
    assert harness.now - started_at < 6
    await asyncio.sleep(10)

    assert len(orders.app.requests) == 1
    for _ in range(20):
        await shop.call("orders")
    await harness.settle()
    assert await count_connections(shop, orders) == [1, 1]


async def test_cancellation_arrives_although_the_connection_stalls(harness: Harness) -> None:
    shop, orders = await start_connected(harness)
    orders.app.respond_with(after=60)
    call = shop.call("orders", "POST /")
    await harness.settle()
    assert (await orders.status())["inFlight"] == 1

    with harness.network.stall(orders.peer_port, inbound=True, outbound=True):
        call.cancel()
        await asyncio.sleep(1)
        assert (await orders.status())["inFlight"] == 0


async def test_blocked_port_delays_no_call_and_is_logged_once(harness: Harness) -> None:
    shop, orders = await start_mesh(harness)
    started_at = harness.now

    with harness.network.stall(orders.peer_port):
        await make_calls(shop, orders, count=50, interval=0.5)

    assert harness.now - started_at < 25.5
    assert sum("is unreachable (timed out)" in record.getMessage() for record in harness.logs) == 1


async def test_port_of_the_app_is_left_to_the_app(harness: Harness) -> None:
    shop, orders = await start_mesh(harness, MESHQ_PEER_PORT="3604", MESHQ_POD_PORTS="debug=3604")
    await make_calls(shop, orders)
    assert not is_listening(orders)
    assert any("Set MESHQ_PEER_PORT" in record.getMessage() for record in harness.logs)
    report = await run_cli(harness, "check")
    assert "‼ 1 instance of orders cannot accept peer connections" in report
    assert "set MESHQ_PEER_PORT" in report
    assert "cannot open" not in report


async def test_python_without_pre_shared_keys_uses_the_broker(harness: Harness) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tls, "IS_SUPPORTED", False)
        shop, orders = await start_mesh(harness)
        await make_calls(shop, orders)
    assert not is_listening(orders)
    assert sum("lacks pre-shared keys" in record.getMessage() for record in harness.logs) == 2


async def test_connection_ends_within_a_minute_without_renewals(harness: Harness) -> None:
    shop, orders = await start_connected(harness)
    orders.app.respond_with()

    with harness.faults.lose_messages(shop):
        revoked_at = harness.now
        for _ in range(35):
            shop.call("orders")
            await asyncio.sleep(2)

    assert 30 < orders.app.requests[-1].received_at - revoked_at < 60


async def test_allow_list_applies_to_an_open_connection_immediately(harness: Harness) -> None:
    shop, orders = await start_connected(harness)
    harness.faults.outage("registry", shop)  # so that only the instance knows of the change
    await harness.set_route("orders", peerToPeer=True, allow=["reports"])

    assert (await shop.call("orders")).error == "denied"
    assert (orders.app.requests, count_broker_messages(shop)) == ([], 0)


async def test_reply_follows_a_caller_that_has_reconnected_to_the_broker(harness: Harness) -> None:
    shop, orders = await start_connected(harness)
    call = shop.call("orders", "POST /")
    request = await orders.app.next_request()

    with harness.faults.outage("broker", shop):
        await asyncio.sleep(1)
        assert await count_connections(shop, orders) == [0, 0]
        request.respond(201)

    assert (await call).status == 201


async def test_shutdown_fails_no_call(harness: Harness) -> None:
    shop, orders = await start_connected(harness)
    successor = await harness.start("orders")
    orders.app.respond_with(after=0.1)
    successor.app.respond_with(after=0.1)
    calls = []
    for number in range(40):
        calls.append(shop.call("orders", "POST /"))
        await asyncio.sleep(0.02)
        if number == 10:
            orders.terminate()

    assert {response.status for response in await asyncio.gather(*calls)} == {200}
    assert len(orders.app.requests + successor.app.requests) == 40


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize(("inbound", "outbound"), [(True, True), (True, False), (False, True)])
async def test_post_runs_once_if_its_instance_shuts_down_while_the_connection_is_broken(
    harness: Harness, inbound: bool, outbound: bool, is_cut: bool
) -> None:
    shop, orders = await start_connected(harness)
    orders.app.respond_with()

    with harness.network.stall(orders.peer_port, inbound=inbound, outbound=outbound):
        call = shop.call("orders", "POST /")
        await harness.settle()
        if is_cut:
            harness.network.reset(orders.peer_port)
            await harness.settle()
        await orders.terminate()
        successor = harness.create("orders")
        successor.app.respond_with()
        await successor.app.start()
        await successor.start()
        assert (await call).status == 200

    assert len(orders.app.requests + successor.app.requests) == 1


async def test_large_replies_survive_a_full_write_buffer(harness: Harness) -> None:
    """The instance cannot keep them all for a repeat, and its later frames overtake them through the broker."""
    shop, orders = await start_connected(harness)
    calls = [shop.call("orders", "POST /") for _ in range(20)]

    with harness.network.stall(orders.peer_port, inbound=False):
        for request in await orders.app.next_requests(20):
            request.respond(body=MEGABYTE)
        await asyncio.sleep(1)
        assert count_broker_messages(orders) > 0

    assert all(response.body == MEGABYTE for response in await asyncio.gather(*calls))


async def test_one_service_cannot_take_all_connections(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_SESSIONS", 2)
    monkeypatch.setattr(table, "MAX_SESSIONS_PER_SERVICE", 1)
    _, orders = await start_connected(harness)
    callers = [await harness.start_client(service) for service in ("shop", "reports", "billing")]

    for caller in callers:
        await make_calls(caller, orders)

    assert await count_connections(*callers) == [0, 1, 0]
