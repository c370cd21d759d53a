"""Job results: the worker stores them, and the caller authenticates those that have a callback."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.errors import Code
from meshq.core.protocol import topology
from meshq.core.protocol.message import DurableOptions, ErrorReply, Record, Request, Response
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Publication
from meshq.messaging.jobs.signing_keys import SigningKeys
from meshq_sidecar.inbound.admission.prefetch_size import compute_prefetch
from tests.support.harness import Harness, Pod

WORK = "meshq.orders.v1.work"
RESULTS = "meshq.checkout.results"
CALLBACKS = "meshq.checkout.callbacks"
CALLBACK = {"Meshq-Callback": "/done?x=1"}
RESULT = Response(id="", status=201, headers=[], body=b"made", served_by="orders/1.0.0/orders-1", callback=b"/done?x=1")


async def start(harness: Harness, user: str = "", **settings: str) -> tuple[Pod, Pod]:
    """`checkout` calls `orders`, and has an application for the callbacks."""
    return await harness.start("orders", user=user), await harness.start("checkout", user=user, **settings)


async def publish(harness: Harness, user: str, record: Record) -> None:
    await harness.publish_raw(
        Publication(
            exchange=topology.REPLIES_EXCHANGE,
            routing_key="checkout.results",
            body=encode(record),
            message_id=record.id,
            kind="result",
        ),
        user,
    )


# --- authentication ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("user", ["", "guest"], ids=["own broker users", "shared broker user"])
async def test_job_result_is_stored_and_posted_to_the_callback_path(harness: Harness, user: str) -> None:
    orders, checkout = await start(harness, user)
    orders.app.respond_with(201, b"made", headers={"Content-Type": "text/plain", "Set-Cookie": "a=b"})
    harness.faults.outage("store", checkout, method="get_job")  # the signed id alone must authenticate the result
    call_id = await checkout.send("orders", headers=CALLBACK)

    callback = await checkout.app.next_request()
    assert (callback.method, callback.target, callback.body) == ("POST", "/done?x=1", b"made")
    assert dict(callback.headers.items()) == {
        "host": "localhost",
        "content-type": "text/plain",
        "content-length": "4",
        "meshq-message-id": f"{call_id}-callback",
        "meshq-attempt": "1",
        "meshq-attempt-id": callback.headers["Meshq-Attempt-Id"],
        "meshq-durable": "1",
        "meshq-topic": "checkout.v1",
        "meshq-caller-claimed" if user else "meshq-caller": "orders",
        "meshq-request-id": call_id,
        "meshq-request-status": "done",
        "meshq-request-code": "201",
        "meshq-job-state": "succeeded",
    }
    assert ((await checkout.result(call_id)).body, await harness.depth(CALLBACKS)) == (b"made", (0, 1))
    callback.respond()
    assert (await harness.depth(CALLBACKS), await harness.depth(RESULTS)) == ((0, 0), (0, 0))
    assert await checkout.metric("meshq_forged_replies_total") == 0


@pytest.mark.parametrize(
    "forged",
    [
        RESULT,
        replace(RESULT, served_by="evil/1.0.0/evil-1"),
        replace(RESULT, callback=b"/admin"),
        ErrorReply(
            id="",
            code=Code.BAD_GATEWAY,
            detail="",
            retryable=False,
            served_by=RESULT.served_by,
            callback=RESULT.callback,
        ),
    ],
    ids=["claims the called service", "names itself", "other callback", "error"],
)
async def test_result_from_a_broker_user_other_than_the_called_service_is_dropped(
    harness: Harness, forged: Response | ErrorReply
) -> None:
    orders, checkout = await start(harness)
    call_id = await checkout.send("orders", headers=CALLBACK)
    request = await orders.app.next_request()

    await publish(harness, "evil", replace(forged, id=call_id))

    assert (await harness.depth(RESULTS), checkout.app.requests) == ((0, 0), [])
    assert (await checkout.result(call_id)).status == 202
    assert await checkout.metric("meshq_forged_replies_total") == 1
    request.respond(200, b"genuine")
    assert (await checkout.app.next_request()).body == b"genuine"


@pytest.mark.parametrize("user", ["", "guest"], ids=["own broker users", "shared broker user"])
async def test_result_of_a_call_that_was_never_made_is_dropped(harness: Harness, user: str) -> None:
    _, checkout = await start(harness, user)

    await publish(harness, user or "orders", replace(RESULT, id="0" * 48))

    assert (await harness.depth(RESULTS), checkout.app.requests) == ((0, 0), [])
    assert (await checkout.result("0" * 48)).status == 404
    assert await checkout.metric("meshq_forged_replies_total") == 1


@pytest.mark.parametrize("headers", [CALLBACK, {}])
async def test_result_with_a_forged_callback_path_is_dropped(harness: Harness, headers: Any) -> None:
    _, checkout = await start(harness)
    call_id = await checkout.send("orders", headers=headers)

    await publish(harness, "orders", replace(RESULT, id=call_id, callback=b"/admin"))

    assert (await harness.depth(RESULTS), checkout.app.requests) == ((0, 0), [])
    assert await checkout.metric("meshq_forged_replies_total") == 1


async def test_request_from_another_service_in_results_queue_is_dead_lettered(harness: Harness) -> None:
    _, checkout = await start(harness)

    await publish(
        harness,
        "orders",
        Request(
            id="m1",
            method="POST",
            target=b"/admin",
            headers=[],
            body=b"",
            caller="checkout",
            delivery=DurableOptions(accepted_ms=1),
        ),
    )

    assert [dead_letter["reason"] for dead_letter in await harness.dead_letters("checkout.v1")] == ["undecodable"]
    assert (await harness.cli("dead", "replay", "checkout.v1", "--all", "--force")).code == 1
    assert (await harness.depth(RESULTS), checkout.app.requests) == ((0, 0), [])


# --- storage ----------------------------------------------------------------------------------------------------------


async def test_finished_job_stays_unacknowledged_until_its_worker_can_write_the_result(harness: Harness) -> None:
    orders, checkout = await start(harness)
    job_id = await checkout.send("orders")
    request = await orders.app.next_request()

    with harness.faults.outage("store", orders):
        request.respond(201, b"made")
        await asyncio.sleep(30)
        assert (await harness.depth(WORK), (await checkout.result(job_id)).status) == ((0, 1), 202)
    await asyncio.sleep(1)

    assert (await harness.depth(WORK), (await checkout.result(job_id)).body) == ((0, 0), b"made")
    assert len(orders.app.requests) == 1


async def test_job_without_a_callback_completes_without_its_caller_or_any_publish(harness: Harness) -> None:
    orders, checkout = await start(harness)
    job_id = await checkout.send("orders")
    await checkout.terminate()

    (await orders.app.next_request()).respond(201, b"made")

    assert (await harness.depth(WORK), orders.broker.published) == ((0, 0), [])
    successor = await harness.start_client("checkout")
    assert (await successor.result(job_id)).body == b"made"


async def test_waiting_caller_gets_its_copy_of_the_result_only_after_the_write(harness: Harness) -> None:
    orders, checkout = await start(harness)
    call = checkout.call("orders", "POST /", headers={"Prefer": "respond-async, wait=10"})
    request = await orders.app.next_request()

    with harness.faults.outage("store", orders, method="update_jobs"):
        request.respond(201, b"made")
        await asyncio.sleep(3)
        assert (call.done(), orders.broker.published) == (False, [])

    assert ((await call).body, [each.kind for each in orders.broker.published]) == (b"made", ["reply"])
    assert (await checkout.result(request.id)).body == b"made"


@pytest.mark.slow
async def test_results_leave_their_queue_while_callbacks_wait_for_a_busy_app(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(201)

    for _ in range(compute_prefetch(1, service_time_seconds=0.0) + 1):
        await checkout.send("orders", headers=CALLBACK)
    await asyncio.sleep(1)

    assert await harness.depth(RESULTS) == (0, 0)


async def test_draining_instance_reads_results_but_leaves_callbacks_to_another_instance(harness: Harness) -> None:
    orders, checkout = await start(harness)
    call_id = await checkout.send("orders", headers=CALLBACK)
    await checkout.api("POST /v1/self/drain")

    (await orders.app.next_request()).respond(201)

    assert (await checkout.result(call_id)).status == 201
    other = await harness.start("checkout")
    callback = await other.app.next_request()
    assert (callback.headers["Meshq-Request-Id"], callback.attempt, checkout.app.requests) == (call_id, 1, [])


async def test_shutdown_requeues_a_result_whose_callback_is_not_published_after_two_seconds(harness: Harness) -> None:
    _, checkout = await start(harness)
    job_id = await checkout.send("orders", headers=CALLBACK)
    await harness.settle()
    await publish(harness, "orders", replace(RESULT, id=job_id))  # its callback waits for the running job's record
    assert await harness.depth(RESULTS) == (0, 1)
    started_at = harness.now

    await checkout.terminate()

    assert (round(harness.now - started_at), await harness.depth(RESULTS)) == (2, (1, 0))


# --- callbacks --------------------------------------------------------------------------------------------------------


async def test_callback_handler_can_read_the_finished_job_although_the_write_is_slow(harness: Harness) -> None:
    orders, checkout = await start(harness)
    job_id = await checkout.send("orders", headers=CALLBACK)
    request = await orders.app.next_request()

    with harness.faults.outage("store", orders, method="update_jobs"):
        request.respond(201, b"made")
        await asyncio.sleep(3)
        assert (await harness.depth(RESULTS), checkout.app.requests) == ((0, 1), [])

    await checkout.app.next_request()
    assert (await checkout.result(job_id)).body == b"made"


async def test_callback_receives_the_failure_of_a_dead_lettered_call(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(422, b"invalid")
    trace = f"00-{'1' * 32}-{'2' * 16}-01"
    call_id = await checkout.send("orders", headers={**CALLBACK, "traceparent": trace})

    callback = await checkout.app.next_request()

    assert (callback.id, callback.body, callback.headers["traceparent"]) == (f"{call_id}-failed", b"invalid", trace)
    reported = [callback.headers[f"Meshq-Request-{name}"] for name in ("Status", "Reason", "Code")]
    assert reported == ["failed", "rejected", "422"]


@pytest.mark.parametrize("user", ["", "guest"], ids=["own broker users", "shared broker user"])
async def test_callback_is_retried_then_dead_lettered(harness: Harness, user: str) -> None:
    orders, checkout = await start(harness, user, MESHQ_RETRY="3:1s")
    orders.app.respond_with(201)
    call_id = await checkout.send("orders", headers=CALLBACK)

    for attempt in (1, 2, 3):
        callback = await checkout.app.next_request()
        assert (callback.attempt, callback.headers["Meshq-Request-Id"]) == (attempt, call_id)
        assert callback.headers["Meshq-Caller-Claimed" if user else "Meshq-Caller"] == "orders"
        callback.respond(503)

    (dead_letter,) = await harness.dead_letters("checkout.v1")
    assert (dead_letter["id"], dead_letter["reason"], dead_letter["queue"]) == (
        f"{call_id}-callback",
        "attempts",
        CALLBACKS,
    )
    assert (await harness.depth(RESULTS), (await checkout.result(call_id)).status) == ((0, 0), 201)


@pytest.mark.slow
@pytest.mark.parametrize("user", ["", "guest"], ids=["own broker users", "shared broker user"])
@pytest.mark.parametrize("statuses", [[422], [503, 503]], ids=["first attempt", "last attempt"])
async def test_dead_lettered_callback_is_replayed(harness: Harness, user: str, statuses: list[int]) -> None:
    orders, checkout = await start(harness, user, MESHQ_RETRY="2:1s")
    orders.app.respond_with(201, b"made")
    await checkout.send("orders", headers=CALLBACK)
    for status in statuses:
        (await checkout.app.next_request()).respond(status)
    await harness.settle()

    assert (await harness.cli("dead", "replay", "checkout.v1", "--all")).out == "1 replayed\n"

    original, replayed = checkout.app.requests[0], await checkout.app.next_request()
    headers = dict(original.headers) | {"meshq-attempt-id": replayed.headers["Meshq-Attempt-Id"]}
    assert (replayed.target, dict(replayed.headers), replayed.body) == (original.target, headers, b"made")


async def test_result_that_the_operator_replays_is_attributed_to_the_service_that_it_names(harness: Harness) -> None:
    _, checkout = await start(harness)
    call_id = await checkout.send("orders", headers=CALLBACK)

    await publish(harness, "meshq-control", replace(RESULT, id=call_id))

    callback = await checkout.app.next_request()
    assert (callback.headers["Meshq-Caller"], callback.body) == ("orders", b"made")


async def test_paused_instance_delays_callback_without_counting_attempts(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(201)
    await checkout.api("POST /v1/self/pause", json={})
    call_id = await checkout.send("orders", headers=CALLBACK)
    started_at = harness.now

    await asyncio.sleep(6)
    assert ((await checkout.result(call_id)).status, await harness.depth(RESULTS)) == (201, (0, 0))
    await checkout.api("POST /v1/self/resume")

    callback = await checkout.app.next_request()
    assert (callback.attempt, round(callback.received_at - started_at)) == (1, 6)


async def test_callback_uses_no_attempt_if_the_app_refuses_the_connection(harness: Harness) -> None:
    orders, checkout = await start(harness)
    job_id = await checkout.send("orders", headers=CALLBACK)
    checkout.app.stop()

    (await orders.app.next_request()).respond(201)
    await asyncio.sleep(0.1)
    assert await harness.depth(RESULTS) == (0, 0)
    await checkout.app.start()

    callback = await checkout.app.next_request()
    assert (callback.headers["Meshq-Request-Id"], callback.attempt) == (job_id, 1)


@pytest.mark.parametrize("moment", ["while reading the record", "during callback", "before response"])
async def test_callback_is_posted_only_once_if_the_broker_connection_is_lost(harness: Harness, moment: str) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(201)
    checkout.app.respond_with(200, after=2)
    harness.faults.latency("store", 1, checkout)
    sending = asyncio.ensure_future(checkout.send("orders", headers=CALLBACK))

    if moment == "while reading the record":
        await asyncio.sleep(0.5)
        assert await harness.depth(RESULTS) == (0, 1)
    else:
        await harness.until(lambda: checkout.app.in_flight)
    with harness.faults.outage("broker", checkout):
        await asyncio.sleep(2 if moment == "before response" else 0)
    await asyncio.gather(sending, asyncio.sleep(10))

    assert (await harness.depth(RESULTS), len(checkout.app.requests)) == ((0, 0), 1)


# --- password rotation ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["none", "outage", "data loss"])
async def test_result_and_callback_reach_an_instance_with_another_broker_password(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    orders, checkout = await start(harness)
    if fault == "outage":
        harness.faults.outage("store", checkout)
    job_id = await checkout.send("orders", headers=CALLBACK)
    job = await orders.app.next_request()
    if fault == "data loss":
        await harness.settle()
        harness.faults.lose_registry_data()
        harness.faults.lose_store_data()
        await asyncio.sleep(15)
    await checkout.terminate()
    rotated = harness.connect_broker("checkout")
    rotated.secret = b"of the new password"
    with monkeypatch.context() as patch:
        patch.setattr(harness, "connect_broker", lambda _: rotated)
        successor = await harness.start("checkout")

    job.respond(201, b"made")
    await harness.settle()

    assert (await successor.result(job_id)).status == 201
    assert (await successor.app.next_request()).target == "/done?x=1"


async def test_callback_arrives_a_year_after_a_password_rotation(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders, checkout = await start(harness)
    await checkout.send("orders", headers=CALLBACK)
    (await orders.app.next_request()).respond(429, headers={"Meshq-Wait": "approval=10s"})
    await asyncio.sleep(1)
    await asyncio.gather(orders.terminate(), checkout.terminate())
    harness.clock.synchronize(harness.now_ms + 366 * 24 * 3600 * 1000)
    rotated = harness.connect_broker("checkout")
    rotated.secret = b"of the new password"
    with monkeypatch.context() as patch:
        patch.setattr(harness, "connect_broker", lambda _: rotated)
        successor = await harness.start("checkout")

    (await (await harness.start("orders")).app.next_request()).respond(201)

    assert (await successor.app.next_request()).target == "/done?x=1"


async def test_result_waits_for_a_sibling_to_restore_its_signing_key(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders, checkout = await start(harness)
    job_id = await checkout.send("orders", headers=CALLBACK)
    job = await orders.app.next_request()
    rotated = harness.connect_broker("checkout")
    rotated.secret = b"of the new password"
    with monkeypatch.context() as patch:
        patch.setattr(harness, "connect_broker", lambda _: rotated)
        sibling = await harness.start("checkout")
    harness.faults.outage("broker", checkout)

    with harness.faults.outage("registry", checkout):
        harness.faults.lose_registry_data()
        harness.faults.lose_store_data()
        job.respond(201, b"made")
        await asyncio.sleep(3)
    await asyncio.sleep(12)

    assert (await sibling.result(job_id)).status == 201
    assert [request.target for request in sibling.app.requests] == ["/done?x=1"]


async def test_forged_results_do_not_block_real_ones_while_registry_reads_fail(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await checkout.send("orders", headers=CALLBACK)
    harness.faults.outage("registry", checkout)
    await asyncio.sleep(5)

    for number in range(2):
        await publish(harness, "orders", replace(RESULT, id=f"forged-{number}"))
    (await orders.app.next_request()).respond(201)
    await asyncio.sleep(1)
    assert (len(checkout.app.requests), await harness.depth(RESULTS)) == (1, (0, 2))

    await asyncio.sleep(16)
    await publish(harness, "orders", replace(RESULT, id="forged-late"))
    assert await harness.depth(RESULTS) == (0, 0)


async def test_concurrent_invalid_signatures_share_their_reads_of_the_signing_keys(harness: Harness) -> None:
    _, checkout = await start(harness)
    signing_keys = SigningKeys(b"key", "checkout", checkout.store.signing_keys, harness.clock)
    harness.faults.latency("store", seconds=0.1)

    keys = await asyncio.gather(*(signing_keys.find(lambda _: False) for _ in range(50)))

    assert set(keys) == {None}
    assert checkout.store.calls.count("list_signing_keys") == 2
