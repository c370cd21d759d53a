"""Request-reply calls at the caller's sidecar: deadlines, limits, reply authentication and broker outages."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from meshq.core.errors import Code
from meshq.core.names import parse_version
from meshq.core.protocol import topology
from meshq.core.protocol.call import MAX_METHOD_LENGTH
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.registry.instances import Instance, InstanceState
from meshq.interfaces import Publication
from meshq.messaging.calls import table
from meshq_sidecar.app import Sidecar
from tests.support.harness import Harness, Pod

ASYNC = {"Meshq-Async": "1"}


async def start_pods(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    """Start `orders` with these settings, and its caller `checkout`."""
    return await harness.start("orders", **settings), await harness.start_client("checkout")


def sent_requests(pod: Pod) -> list[Request]:
    return [message for each in pod.broker.published for message in decode(each.body) if isinstance(message, Request)]


async def publish_reply(harness: Harness, pod: Pod, message: Any, user: str = "orders", **options: Any) -> None:
    """Publish a reply to the caller's reply queue as the broker user `user`."""
    publication = Publication(
        exchange=topology.REPLIES_EXCHANGE,
        routing_key=pod.broker.reply_to,
        body=encode(message),
        message_id=message.id,
        kind="reply",
    )
    await harness.publish_raw(replace(publication, **options), user)
    await harness.settle()


def reply(call_id: str, status: int = 200, headers: Any = ()) -> Response:
    return Response(
        id=call_id, status=status, headers=list(headers), body=b"crafted", served_by="orders/1.0.0/other", attempt=2
    )


async def test_call_returns_the_response_of_the_app(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)

    call = checkout.call("orders", "PUT /a?b", headers={"X": "1"}, body=b"body")
    request = await orders.app.next_request()
    assert await checkout.metric("meshq_outbound_in_flight") == 1
    await asyncio.sleep(3)
    request.respond(201, b"done", headers={"A": "b"})
    response = await call

    assert (request.method, request.target, request.headers["X"], request.body) == ("PUT", "/a?b", "1", b"body")
    assert (request.headers["Meshq-Caller"], request.attempt) == ("checkout", 1)
    assert (response.status, response.body, response.error) == (201, b"done", None)
    expected = {"a": "b", "meshq-attempt": "1", "meshq-served-by": "orders/1.0.0/orders-1"}
    assert dict(response.headers).items() >= (expected | {"meshq-message-id": request.id}).items()
    assert await checkout.metric("meshq_outbound_in_flight") == 0
    assert await checkout.metric("meshq_outbound_requests_total", service="orders", code="201") == 1
    assert await checkout.metric("meshq_outbound_request_duration_seconds_sum") == pytest.approx(3)


async def test_calls_and_events_start_and_end_their_tracing_spans(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    parent = (b"traceparent", f"00-{'1' * 32}-{'2' * 16}-01".encode())
    tracer = Mock(close=AsyncMock())
    tracer.start_call = lambda call, call_id: replace(call, headers=[*call.headers, parent])
    tracer.start_publish = lambda headers, event_id, topic: [*headers, parent]
    (await harness.start("orders")).app.respond_with(201)
    monkeypatch.setattr("tests.support.harness.pod.Sidecar", partial(Sidecar, tracer=tracer))
    checkout = await harness.start_client("checkout")

    responses = [await checkout.call("orders"), await checkout.publish("paid")]

    call_id, event_id = (response.headers["Meshq-Message-Id"] for response in responses)
    ended = [each.args[:3] for each in tracer.end_send.call_args_list]
    assert ended == [(call_id, "orders.v1", "201"), (event_id, "paid.v1", "no-subscriber")]
    traces = [[field for field in sent.headers if field[0] == parent[0]] for sent in sent_requests(checkout)]
    assert traces == [[parent], [parent]]


@pytest.mark.parametrize(("mode", "high"), [({}, 8), (ASYNC, 15)])
async def test_priority_header_sets_the_message_priority(harness: Harness, mode: dict[str, str], high: int) -> None:
    orders, checkout = await start_pods(harness)
    await harness.set_route("orders", fastPath=False)
    orders.app.respond_with(200)

    for headers in ({"Meshq-Priority": "high"}, {"Meshq-Priority": "low"}, {}):
        await checkout.call("orders", headers=mode | headers)

    assert [each.priority for each in checkout.broker.published if each.kind == "call"] == [high, 1, None]


async def test_call_with_an_ordering_key_is_rejected_with_a_hint_to_send_a_job(harness: Harness) -> None:
    orders, checkout = await start_pods(harness, MESHQ_ORDERED="1")

    response = await checkout.call("orders", headers={"Meshq-Key": "customer-7"})

    assert (response.status, response.error) == (400, "bad-header")
    assert "respond-async, wait=" in response.json()["detail"]
    assert orders.app.requests == []


# --- addresses without a queue ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [{}, ASYNC, ASYNC | {"Meshq-Delay": "5s"}], ids=["call", "durable", "delayed"])
async def test_unroutable_call_is_rejected_immediately(harness: Harness, mode: dict[str, str]) -> None:
    await harness.start("orders")
    checkout = await harness.start_client("checkout", MESHQ_APP_PORT="0")
    key = ASYNC | {"Meshq-Key": "a"}
    started_at = harness.now

    for address, headers, status, error in [
        ("nobody", {}, 404, "unknown-service"),
        ("nobody@1", {}, 404, "unknown-service"),
        ("nobody@1", key, 404, "unknown-service"),
        ("checkout", {}, 404, "unknown-service"),
        ("orders@9", {}, 404, "no-such-version"),
        ("orders@9", key, 404, "no-such-version"),
        ("orders@%5E9", {}, 404, "no-such-version"),
        ("orders@1", key, 400, "bad-header"),
        ("orders", key, 400, "bad-header"),
    ]:
        response = await checkout.call(address, headers=mode | headers)
        assert (response.status, response.error) == (status, error), (address, headers)
        assert "Meshq-Message-Id" in response.headers

    assert "MESHQ_ORDERED" in response.json()["detail"]
    assert harness.now == started_at
    assert (await checkout.status())["pending"] == 0
    assert await checkout.metric("meshq_unroutable_total") == (0 if "Meshq-Delay" in mode else 6)
    # A made-up name must not become a label.
    assert await checkout.metric("meshq_outbound_requests_total", service="unknown", code="unknown-service") == 3
    assert await checkout.metric("meshq_outbound_requests_total") == 9


@pytest.mark.parametrize(("mode", "status"), [({}, 200), (ASYNC, 202)])
async def test_without_the_registry_and_route_lookups_only_calls_that_name_a_major_version_succeed(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, mode: dict[str, str], status: int
) -> None:
    monkeypatch.setattr("meshq.messaging.discovery.route_lookup.EXPECTED_REPLIES", 0)
    (await harness.start("orders")).app.respond_with(200)
    checkout = harness.create("checkout", app=False)
    harness.faults.outage("registry", checkout)
    await checkout.start()

    assert (await checkout.call("orders@1", headers=mode)).status == status
    assert (await checkout.call("orders", headers=mode)).error == "unavailable"
    assert (await checkout.call("nobody@1", headers=mode)).error == "unavailable"
    assert (await checkout.call("orders@1", headers=ASYNC | {"Meshq-Key": "a"})).error == "bad-header"
    assert (await checkout.call("nobody@1", headers=ASYNC | {"Meshq-Delay": "5s"})).status == 202


@pytest.mark.parametrize(("mode", "status"), [({}, 201), (ASYNC, 202)])
async def test_call_waits_up_to_10_s_for_the_queue_of_a_starting_version(
    harness: Harness, mode: dict[str, str], status: int
) -> None:
    checkout, orders = await harness.start_client("checkout"), harness.create("orders")
    orders.app.respond_with(201)
    outage = harness.faults.outage("broker", orders)
    await orders.start()
    await harness.until(lambda: harness.registry.reports.get_reports())
    await harness.sync()

    started_at = harness.now
    # A retry would let the next message with this key overtake the call.
    assert (await checkout.call("orders@1", headers=ASYNC | {"Meshq-Key": "a"})).status == 400
    assert (await checkout.call("orders@1", headers=mode)).error == "no-such-version"
    assert harness.now - started_at == pytest.approx(10, abs=0.11)
    assert await checkout.metric("meshq_outbound_resent_total") < 20  # with backoff

    call = checkout.call("orders@1", "POST /", headers=mode)
    await asyncio.sleep(1)
    await orders.app.start()
    outage.end()
    assert (await call).status == status
    await harness.until(lambda: orders.app.requests)
    assert [request.attempt for request in orders.app.requests] == [1]


async def test_call_waiting_for_its_queue_to_be_declared_is_dropped_when_its_client_disconnects(
    harness: Harness,
) -> None:
    checkout = await harness.start_client("checkout")
    await harness.registry.register(Instance("orders", "a", parse_version("1.0.0"), (1,), InstanceState.STARTING))
    await harness.sync()
    call = checkout.call("orders@1")
    await asyncio.sleep(0.15)

    call.cancel()
    await asyncio.sleep(1)

    assert len(checkout.broker.published) == 2


# --- deadlines --------------------------------------------------------------------------------------------------------


async def test_each_call_times_out_at_its_own_deadline(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    await orders.api("POST /v1/self/pause")
    await harness.settle()
    started_at = harness.now

    default = checkout.call("orders")
    await harness.settle()
    unsafe = checkout.call("orders", "POST /", headers={"Meshq-Timeout": "5s"})
    safe = checkout.call("orders", headers={"Meshq-Deadline": str(harness.now_ms + 2000), "Meshq-Timeout": "9s"})
    short = checkout.call("orders", headers={"Meshq-Deadline": str(harness.now_ms + 9000), "Meshq-Timeout": "3s"})

    for call, seconds in [(safe, 2), (short, 3), (unsafe, 5), (default, 30)]:  # none has started
        response = await call
        assert (response.status, response.error, response.json()["retryable"]) == (504, "deadline", True)
        assert harness.now - started_at == pytest.approx(seconds, abs=0.002)
    assert "no instance of orders is ready" in response.json()["detail"]
    assert [publication.expiration_ms for publication in checkout.broker.published] == [30_000, 5000, 2000, 3000]
    assert await harness.depth("meshq.orders.v1.call") == (0, 0)
    assert await checkout.metric("meshq_outbound_in_flight") == 0


@pytest.mark.parametrize("mode", [{}, ASYNC])
async def test_call_is_not_sent_at_or_after_its_deadline(harness: Harness, mode: dict[str, str]) -> None:
    _, checkout = await start_pods(harness)

    response = await checkout.call("orders", headers=mode | {"Meshq-Deadline": str(harness.now_ms)})

    assert (response.error, response.json()["retryable"]) == ("deadline", False)
    assert not checkout.broker.published


async def test_call_stops_counting_as_in_flight_when_its_client_disconnects(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    call = checkout.call("orders")
    request = await orders.app.next_request()

    call.cancel()
    await asyncio.sleep(1)

    assert await checkout.metric("meshq_outbound_in_flight") == 0
    assert request.disconnected
    assert await checkout.metric("meshq_outbound_requests_total", code="client-closed") == 1
    assert await checkout.metric("meshq_outbound_requests_total") == 1


# --- limits -----------------------------------------------------------------------------------------------------------


async def test_calls_to_one_service_may_use_at_most_half_of_the_pending_call_limit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "MAX_PENDING_CALLS", 4)
    orders, checkout = await start_pods(harness)
    billing, _ = await harness.start("billing"), await harness.start("stock")

    checkout.call("orders"), checkout.call("orders")
    first, _ = await orders.app.next_requests(2)
    response = await checkout.call("orders")
    assert (response.status, response.error, response.headers["Retry-After"]) == (429, "overloaded", "1")
    checkout.call("billing"), checkout.call("billing")
    await billing.app.next_requests(2)
    assert (await checkout.call("stock")).error == "overloaded"

    first.respond()
    await asyncio.sleep(1)
    orders.app.respond_with(200)
    assert (await checkout.call("orders")).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("latency", [0, 0.5], ids=["sent", "waiting for routes"])
async def test_calls_are_rejected_once_pending_ones_exhaust_max_memory(harness: Harness, latency: float) -> None:
    (await harness.start("orders")).app.respond_with(200, after=1)
    checkout = await harness.start_client("checkout", MESHQ_MAX_MEMORY="16MiB")
    body = bytes(60_915)  # 241 of these calls fill seven eighths of the memory
    if not latency:
        await checkout.call("orders")
    harness.faults.latency("registry", latency)

    calls = [checkout.call("orders", "POST /", body=body) for _ in range(243)]
    rejected, admitted = await asyncio.wait(calls, timeout=0.1)

    assert [call.result().error for call in rejected] == ["overloaded"] * 2
    assert {(await call).status for call in admitted} == {200}
    assert (await checkout.call("orders", "POST /", body=body)).status == 200


async def test_call_with_an_overlong_method_gets_400(harness: Harness) -> None:
    _, checkout = await start_pods(harness)

    assert (await checkout.call("orders", f"{'A' * (MAX_METHOD_LENGTH + 1)} /")).status == 400
    assert not checkout.broker.published


async def test_call_whose_headers_exceed_the_broker_limit_gets_413(harness: Harness) -> None:
    harness.broker_limits["max_message_bytes"] = 50_000
    _, checkout = await start_pods(harness)

    response = await checkout.call("orders", "POST /", headers={"Padding": "x" * 50_000}, body=b"x")

    assert (response.status, response.error, response.json()["retryable"]) == (413, "too-large", False)
    assert await checkout.metric("meshq_outbound_in_flight") == 0


async def test_broker_denial_blocks_calls_for_5_s_and_only_to_the_denied_queue(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    (await harness.start("billing")).app.respond_with(200)
    await harness.set_route("billing", fastPath=False)
    other = checkout.call("orders")
    request = await orders.app.next_request()
    orders.app.respond_with(200)

    with harness.faults.deny(topology.CALLS_EXCHANGE, "billing.v1.call"):
        assert (await checkout.call("billing")).error == "denied"
    request.respond(201)

    assert (await other).status == 201
    await asyncio.sleep(4.9)
    assert (await checkout.call("billing")).error == "denied"
    assert (await checkout.call("orders")).status == 200
    await asyncio.sleep(0.2)
    assert (await checkout.call("billing")).status == 200


# --- reply authentication ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [{}, {"Meshq-Async": "wait=10"}], ids=["call", "durable"])
async def test_reply_from_a_broker_user_other_than_the_called_service_is_dropped(
    harness: Harness, mode: dict[str, str]
) -> None:
    orders, checkout = await start_pods(harness)
    call = checkout.call("orders", headers=mode)
    request = await orders.app.next_request()

    for user in ("mallory", "checkout", "orders2", "order", ""):
        await publish_reply(harness, checkout, reply(request.id), user)
    await publish_reply(
        harness, checkout, ErrorReply(id=request.id, code=Code.DENIED, detail="forged", retryable=False), "mallory"
    )
    request.respond(201)

    assert (await call).status == 201
    assert await checkout.metric("meshq_forged_replies_total") == 6


async def test_each_reply_in_a_batch_is_authenticated(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    billing = await harness.start("billing")
    to_orders, to_billing = checkout.call("orders"), checkout.call("billing")
    own, foreign = await orders.app.next_request(), await billing.app.next_request()

    await publish_reply(harness, checkout, reply(own.id), body=encode(reply(own.id)) + encode(reply(foreign.id)))
    foreign.respond(201)

    assert ((await to_orders).body, (await to_billing).status) == (b"crafted", 201)


async def test_native_amqp_reply_to_mesh_call_is_dropped(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    call = checkout.call("orders")
    request = await orders.app.next_request()

    await publish_reply(
        harness, checkout, reply(request.id), "mallory", body=b"{}", native_properties={"content_type": "text/plain"}
    )
    request.respond(201)

    assert (await call).status == 201
    assert await checkout.metric("meshq_undecodable_replies_total") == 1


async def test_replies_are_not_authenticated_if_services_share_a_broker_user(harness: Harness) -> None:
    orders = await harness.start("orders", user="shared")
    checkout = await harness.start_client("checkout", user="shared")
    orders.app.respond_with(201)

    assert (await checkout.call("orders")).status == 201


async def test_reply_cannot_forge_mesh_or_framing_headers(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    call = checkout.call("orders")
    request = await orders.app.next_request()
    forged = [(b"Meshq-Error", b"\xff"), (b"Transfer-Encoding", b"chunked"), (b"Content-Length", b"99"), (b"B", b"2")]

    await publish_reply(harness, checkout, reply(request.id, headers=forged))

    response = await call
    assert (response.error, response.body, response.headers["Content-Length"]) == (None, b"crafted", "7")
    assert (response.headers["B"], response.headers["Meshq-Attempt"]) == ("2", "2")
    assert "Transfer-Encoding" not in response.headers


async def test_error_reply_from_the_called_sidecar_becomes_a_problem_response(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    call = checkout.call("orders")
    request = await orders.app.next_request()

    await publish_reply(
        harness,
        checkout,
        ErrorReply(
            id=request.id, code=Code.NO_SUCH_VERSION, detail="none", retryable=False, served_by="orders/1.0.0/i"
        ),
    )

    response = await call
    assert (response.status, response.error, response.json()["detail"]) == (404, "no-such-version", "none")
    assert response.headers["Meshq-Served-By"] == "orders/1.0.0/i"
    assert await checkout.metric("meshq_outbound_requests_total", code="no-such-version") == 1


async def test_undecodable_and_duplicate_replies_are_counted_and_dropped(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    call = checkout.call("orders")
    request = await orders.app.next_request()

    await publish_reply(harness, checkout, reply(request.id), body=b"garbage")
    for status in (201, 202, 203):
        await publish_reply(harness, checkout, reply(request.id, status))

    assert (await call).status == 201
    assert await checkout.metric("meshq_undecodable_replies_total") == 1
    assert await checkout.metric("meshq_late_replies_total") == 2
    assert await checkout.metric("meshq_outbound_requests_total") == 1


# --- broker outages and backpressure ----------------------------------------------------------------------------------


async def test_queued_call_is_resent_with_its_remaining_time_after_a_reconnect(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    orders.app.respond_with(201)
    await orders.api("POST /v1/self/pause")
    await harness.sync()
    call = checkout.call("orders", "POST /")
    await harness.settle()

    with harness.faults.outage("broker", checkout):
        await asyncio.sleep(6)  # longer than an unsent call is held
    await orders.api("POST /v1/self/resume")

    assert ((await call).status, [request.attempt for request in orders.app.requests]) == (201, [1])
    original, resent = sent_requests(checkout)
    assert resent == replace(original, remaining_ms=pytest.approx(24_000, abs=1)).with_delivery(
        number=resent.call.number
    )
    assert checkout.broker.published[1].expiration_ms == resent.remaining_ms
    assert await checkout.metric("meshq_outbound_resent_total") == 1
    assert await checkout.metric("meshq_broker_reconnects_total") == 1


async def test_post_call_gets_502_if_the_broker_connection_does_not_return_in_time(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    call = checkout.call("orders", "POST /")
    await orders.app.next_request()

    with harness.faults.outage("broker", checkout):
        response = await call
    await asyncio.sleep(1)

    assert (response.error, response.json()["retryable"]) == ("bad-gateway", False)
    assert len(orders.app.requests) == 1


@pytest.mark.parametrize("cause", ["nack", "lost publishing connection"])
async def test_post_starts_once_if_the_broker_has_delivered_what_it_may_have_lost(harness: Harness, cause: str) -> None:
    orders, checkout = await start_pods(harness)
    await harness.set_route("orders", fastPath=False)
    with harness.faults.hold_deliveries(orders):
        call = checkout.call("orders", "POST /")
        for _ in range(3):
            await asyncio.sleep(1)
            harness.faults.report_lost_sends(checkout, sent_requests(checkout)[0].id if cause == "nack" else None)
    await asyncio.sleep(1)

    (request,) = orders.app.requests
    request.respond(201)
    assert ((await call).status, len(sent_requests(checkout))) == (201, 3)
    assert await harness.depth("meshq.orders.v1.call") == (0, 0)


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_calls_are_buffered_during_a_short_broker_outage(harness: Harness, method: str) -> None:
    """Reconnecting after the loss of a node has taken 6 s in a real cluster."""
    orders, checkout = await start_pods(harness)
    orders.app.respond_with(201)
    await asyncio.sleep(10)

    with harness.faults.outage("broker", checkout):
        calls = [checkout.call("orders", f"{method} /{number}") for number in (1, 2)]
        await asyncio.sleep(11)
        harness.faults.report_lost_sends(checkout)  # does not concern calls that were never sent

    assert [(await call).status for call in calls] == [201, 201]
    await asyncio.sleep(1)
    assert [(request.target, request.attempt) for request in orders.app.requests] == [("/1", 1), ("/2", 1)]


async def test_buffered_post_call_survives_a_second_broker_disconnect(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    orders.app.respond_with(201)

    with harness.faults.block_sends(checkout):
        call = checkout.call("orders", "POST /")
        await asyncio.sleep(0.5)
        with harness.faults.outage("broker", checkout):
            await asyncio.sleep(0.5)

    assert (await call).status == 201


async def test_buffered_call_is_not_sent_after_its_deadline_or_a_client_disconnect(harness: Harness) -> None:
    _, checkout = await start_pods(harness)

    with harness.faults.outage("broker", checkout):
        abandoned = checkout.call("orders")
        response = await checkout.call("orders", headers={"Meshq-Timeout": "500ms"})
        abandoned.cancel()
        await asyncio.sleep(1)
    await asyncio.sleep(1)

    assert (response.error, checkout.broker.published) == ("unavailable", [])
    assert "injected broker outage" in response.json()["detail"]


async def test_call_that_its_instance_returns_as_expired_is_not_resent(harness: Harness) -> None:
    for _ in range(2):  # so that a session's calls wait at their caller
        orders = await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
        orders.app.respond_with(200, after=1)
    shop = await harness.start_client("shop")
    await harness.set_route("orders", affinity="header:X-Session")
    running = shop.call("orders", headers={"X-Session": "a"})
    waiting = shop.call("orders", headers={"X-Session": "a", "Meshq-Timeout": "10s"})
    await asyncio.sleep(0.5)

    harness.clock.synchronize(harness.now_ms + 10_000)

    assert (await running).status == 200
    assert (await asyncio.wait_for(waiting, timeout=2)).error == "deadline"


async def test_buffered_call_is_not_sent_if_the_clock_jumps_forward_to_its_deadline(harness: Harness) -> None:
    _, checkout = await start_pods(harness)

    with harness.faults.outage("broker", checkout):
        call = checkout.call("orders", headers={"Meshq-Timeout": "1s"})
        await harness.settle()
        harness.clock.synchronize(harness.now_ms + 1000)

    assert ((await call).error, checkout.broker.published) == ("deadline", [])


async def test_calls_wait_until_their_deadline_under_backpressure_and_keep_their_order(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    orders.app.respond_with(200)
    await asyncio.sleep(10)

    with harness.faults.block_sends(checkout):
        started_at = harness.now
        response = await checkout.call("orders", "GET /rejected")
        assert (response.status, response.error, harness.now - started_at) == (504, "deadline", pytest.approx(30))
        calls = [checkout.call("orders", f"GET /{number}") for number in range(3)]
        await asyncio.sleep(1.9)

    assert [(await call).status for call in calls] == [200] * 3
    assert [request.target for request in sent_requests(checkout)] == [b"/0", b"/1", b"/2"]


async def test_buffered_call_is_sent_as_soon_as_broker_backpressure_ends(harness: Harness) -> None:
    harness.broker_limits["max_messages"] = 2
    orders, checkout = await start_pods(harness)
    orders.app.respond_with(200)
    await (await harness.start("billing")).terminate()
    for _ in range(2):
        await checkout.send("billing")
    call = checkout.call("orders")
    await asyncio.sleep(1)
    assert not orders.app.requests
    started_at = harness.now

    await (await harness.broker_client()).delete_queue("meshq.billing.v1.work")

    assert ((await call).status, harness.now) == (200, started_at)
