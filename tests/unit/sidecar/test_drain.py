"""Graceful shutdown: SIGTERM, the drain API and the preStop hook."""

import asyncio
import json
from itertools import product
from pathlib import Path

import pytest

from tests.support.harness import Harness, Pod, grpc


async def test_sigterm_waits_for_a_running_job(harness: Harness) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    call_id = await checkout.send("orders")
    request = await orders.app.next_request()

    shutdown = orders.terminate()
    await asyncio.sleep(20)
    assert not shutdown.done()
    request.respond(201)
    await shutdown

    assert (await checkout.result(call_id)).status == 201
    assert await harness.depth("meshq.orders.v1.work") == (0, 0)


async def test_sigterm_waits_for_a_running_request_reply_call(harness: Harness) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    call = checkout.call("orders", "POST /")
    request = await orders.app.next_request()

    shutdown = orders.terminate()
    await asyncio.sleep(20)
    assert not shutdown.done()
    request.respond(201)

    assert (await call).status == 201
    await shutdown
    assert harness.now - request.received_at < 21


async def test_sigterm_waits_until_the_retry_of_a_failed_message_is_confirmed(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_RETRY="2:1m")
    checkout = await harness.start_client("checkout")
    await checkout.send("orders")
    request = await orders.app.next_request()

    shutdown = orders.terminate()
    with harness.faults.hold_confirms(orders):
        request.respond(500)
        await asyncio.sleep(2)
        assert not shutdown.done()
    await shutdown

    assert await harness.depth("meshq.orders.v1.work") == (0, 0)


async def test_sigterm_requeues_messages_that_have_not_started(harness: Harness) -> None:
    first = await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
    checkout = await harness.start_client("checkout")
    await checkout.send("orders", "POST /running")
    running = await first.app.next_request()
    await checkout.send("orders", "POST /durable")
    checkout.call("orders", "POST /request-reply")
    await harness.settle()

    shutdown = first.terminate()
    second = await harness.start("orders")
    taken_over = await second.app.next_requests(2)
    running.respond(200)
    await shutdown

    assert {(request.target, request.attempt) for request in taken_over} == {("/durable", 1), ("/request-reply", 1)}
    assert first.app.requests == [running]


@pytest.mark.parametrize("reconnecting", ["caller", "instance"])
async def test_sigterm_waits_to_repeat_a_reply_that_a_reconnection_has_lost(
    harness: Harness, reconnecting: str
) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    call = checkout.call("orders", "POST /")
    request = await orders.app.next_request()
    with harness.faults.lose_messages(orders):
        request.respond(201)
        await harness.settle()

    with harness.faults.outage("broker", checkout if reconnecting == "caller" else orders):
        orders.terminate()
        await asyncio.sleep(2)

    assert (await call).status == 201


async def test_sigterm_does_not_wait_for_a_caller_that_has_kept_its_connection(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(200)
    checkout = await harness.start_client("checkout")
    await checkout.call("orders", "POST /")

    await asyncio.wait_for(orders.terminate(), timeout=1)


async def test_application_can_call_other_services_during_the_drain(harness: Harness) -> None:
    orders = await harness.start("orders")
    billing = await harness.start("billing")
    billing.app.respond_with(200)
    await billing.send("orders")
    await orders.app.next_request()

    orders.terminate()
    await asyncio.sleep(5)

    assert (await orders.call("billing")).status == 200


async def test_sigterm_waits_for_the_applications_own_calls(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(200, after=10)
    checkout = await harness.start_client("checkout")
    call = checkout.call("orders")
    await harness.settle()

    await checkout.terminate()

    assert (await call).status == 200


async def test_own_requests_that_outlast_the_drain_get_a_response(harness: Harness) -> None:
    await harness.start("orders")
    checkout = await harness.start_client("checkout")
    with harness.faults.outage("broker", checkout):
        submission = checkout.call("orders", headers={"Prefer": "respond-async", "Meshq-Timeout": "10m"})
        grpc_call = grpc.call(checkout, grpc_timeout="10M")
        await harness.settle()
        await checkout.terminate()

    assert (await submission).error == "deadline"
    assert "MESHQ_DRAIN_TIMEOUT" in (await submission).json()["detail"]
    assert (b"grpc-status", b"4") in (await grpc.finish(grpc_call)).headers


async def test_sigterm_flushes_the_spool_if_the_broker_recovers_within_the_drain_timeout(
    harness: Harness, tmp_path: Path
) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout", MESHQ_SPOOL_DIR=str(tmp_path))
    with harness.faults.outage("broker", checkout):
        call_id = await checkout.send("orders")
        shutdown = checkout.terminate()
        await asyncio.sleep(10)
    await shutdown

    assert (await orders.app.next_request()).id == call_id


async def test_instance_is_reported_as_draining_and_then_deregistered_on_shutdown(harness: Harness) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")

    async def states() -> list[str]:
        await asyncio.sleep(1)
        return [item["state"] for item in (await checkout.request("GET /v1/services/orders")).json()["instances"]]

    await checkout.send("orders")
    request = await orders.app.next_request()
    shutdown = orders.terminate()
    assert await states() == ["draining"]
    assert (await orders.admin("GET /readyz")).json()["checks"]["drain"] == "draining"
    request.respond(200)
    await shutdown
    assert await states() == []


async def test_instance_deregisters_before_it_waits_for_callers_to_reconnect(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(200)
    checkout = await harness.start_client("checkout")
    await checkout.call("orders", "POST /")
    with harness.faults.outage("broker", orders):  # its broker node is drained together with it
        await asyncio.sleep(1)

    shutdown = orders.terminate()
    await asyncio.sleep(2)  # the rest of a grace period that jobs have used up

    assert not shutdown.done()
    assert (await checkout.request("GET /v1/services/orders")).json()["instances"] == []


async def test_sigterm_ends_a_blocking_query_without_waiting_for_it(harness: Harness) -> None:
    checkout = await harness.start_client("checkout")
    await checkout.api("POST /v1/self/drain")
    await asyncio.sleep(1)
    index = (await checkout.request("GET /v1/services")).headers["Meshq-Index"]
    query = checkout.request(f"GET /v1/services?wait=60s&index={index}")
    await harness.settle()
    started_at = harness.now
    await checkout.terminate()
    assert (await query).status == 200
    assert harness.now - started_at < 1


@pytest.mark.parametrize("hook", [False, True], ids=["api", "preStop hook"])
async def test_drain_wait_endpoint_responds_once_no_message_is_in_flight(harness: Harness, hook: bool) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    send, path = (orders.admin, "/drained") if hook else (orders.request, "/v1/self/drain/wait")
    assert (await send(f"GET {path}?timeout=soon")).error == "bad-request"
    assert (await send(f"GET {path}?timeout=1s")).error == "deadline"  # idle, but not draining

    checkout.call("orders")
    await harness.settle()
    await checkout.send("orders")
    requests = await orders.app.next_requests(2)
    started = await orders.api("POST /v1/self/drain")
    assert (started.status, started.json()) == (202, {"state": "draining", "inFlight": 2, "drained": False})

    started_at = harness.now
    expired = await send(f"GET {path}?timeout=3s")
    assert (expired.status, expired.json()["retryable"], harness.now - started_at) == (504, True, pytest.approx(3))

    waiting = send(f"GET {path}")
    for request in requests:
        await asyncio.sleep(5)
        assert not waiting.done()
        request.respond(200)
    drained = await waiting
    assert (drained.status, drained.json()) == (200, {"state": "draining", "inFlight": 0, "drained": True})
    assert (await orders.api("POST /v1/self/drain")).json()["drained"] is True


@pytest.mark.parametrize(("is_healthy", "seconds"), [(True, 8), (False, 0)])
async def test_prestop_hook_of_a_liveness_restart_does_not_wait_for_the_drain_timeout(
    harness: Harness, is_healthy: bool, seconds: int
) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    if not is_healthy:
        orders.app.stop()
        await asyncio.sleep(10)

    started_at = harness.now
    assert (await orders.admin("GET /drained?timeout=25s")).error == "deadline"
    assert harness.now - started_at == pytest.approx(seconds, abs=0.1)

    orders.app.stop()
    orders.app.respond_with(200)
    await orders.app.start()
    assert (await checkout.call("orders")).status == 200


async def test_prestop_hook_waits_for_durable_work_if_the_drain_begins_after_it(harness: Harness) -> None:
    orders = await harness.start("orders")
    await (await harness.start_client("checkout")).send("orders")
    (request,) = await orders.app.next_requests(1)

    hook = orders.admin("GET /drained?timeout=25s")
    await asyncio.sleep(7)
    await orders.api("POST /v1/self/drain")
    await asyncio.sleep(15)
    assert not hook.done()

    request.respond(204)
    assert (await hook).status == 200


@pytest.mark.parametrize(("has_begun", "seconds"), [(True, 0), (False, 2)], ids=["stream", "long poll"])
async def test_prestop_hook_leaves_an_open_call_to_the_app(harness: Harness, has_begun: bool, seconds: int) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    call = checkout.call("orders")
    request = await orders.app.next_request()
    head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
    if has_begun:
        request.transport.write(head)
    await harness.settle()

    await orders.api("POST /v1/self/drain")
    started_at = harness.now
    assert (await orders.admin("GET /drained?timeout=25s")).status == 200
    assert harness.now - started_at == pytest.approx(seconds, abs=0.2)

    await asyncio.sleep(27)
    request.respond_raw(b"goodbye" if has_begun else head + b"goodbye")
    assert (await call).body == b"goodbye"


async def test_oldest_prestop_hook_request_is_rejected_if_too_many_are_waiting(harness: Harness) -> None:
    orders = await harness.start("orders")
    hooks = [orders.admin("GET /drained") for _ in range(17)]
    await harness.settle()
    await orders.api("POST /v1/self/drain")
    assert [(await hook).status for hook in hooks] == [503] + [200] * 16


async def test_jobs_that_outlast_the_grace_period_run_concurrently_on_the_next_pod(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY="2")
    checkout = await harness.start_client("checkout")
    for _ in range(2):
        await checkout.send("orders")
    await orders.app.next_requests(2)
    await orders.api("POST /v1/self/drain")
    successor = await harness.start("orders", MESHQ_APP_CONCURRENCY="2")

    orders.app.stop()
    await asyncio.sleep(10)

    assert len(successor.app.in_flight) == 2


async def test_app_that_ignores_sigterm_is_named_with_the_fix(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    orders = await harness.start("orders")
    await orders.api("POST /v1/self/drain")
    await orders.admin("GET /drained?timeout=605s")

    await asyncio.sleep(40)

    output = " ".join((await harness.cli("check")).out.split())
    assert "The app of orders@1 ignores SIGTERM" in output
    assert orders.instance in output
    assert "exec form" in output
    (message,) = [message for message in caplog.messages if "ignores SIGTERM" in message]
    assert "exec form" in message


@pytest.mark.parametrize("situation", ["not deleted", "not drained", "finishing a call", "not listening", "restarted"])
async def test_running_sidecar_alone_does_not_mean_that_the_app_ignores_sigterm(
    harness: Harness, caplog: pytest.LogCaptureFixture, situation: str
) -> None:
    orders = await harness.start("orders")
    if situation == "finishing a call":
        (await harness.start_client("checkout")).call("orders")
        await orders.app.next_request()
    if situation != "not drained":
        await orders.api("POST /v1/self/drain")
    if situation != "not deleted":
        await orders.admin("GET /drained?timeout=605s")
    if situation in ("not listening", "restarted"):
        orders.app.stop()
    if situation == "restarted":
        await asyncio.sleep(10)
        await orders.app.start()

    await asyncio.sleep(60)

    assert "ignores SIGTERM" not in caplog.text


async def stop_during_attempt(pod: Pod, first_to_stop: str) -> None:
    """Delete a pod whose app has a request that outlasts the drain."""
    request = await pod.app.next_request()
    if first_to_stop != "sidecar":
        await pod.api("POST /v1/self/drain")
    if first_to_stop not in ("sidecar", "handler without hook"):
        await pod.admin("GET /drained?timeout=1s")
    if first_to_stop == "app":
        pod.app.stop()
    elif first_to_stop == "handler":
        request.respond(500)
    elif first_to_stop == "handler without hook":
        request.respond(500)
        await asyncio.sleep(0.01)
        pod.app.stop()
    elif first_to_stop == "both":  # the app has ignored SIGTERM
        await pod.kill()
        return
    await pod.terminate()


@pytest.mark.parametrize(
    ("first_to_stop", "is_ordered"),
    [*product(["app", "sidecar", "both"], [False, True]), ("handler", False), ("handler without hook", False)],
)
async def test_interrupted_job_uses_no_attempt_and_is_dead_lettered_in_the_end(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, first_to_stop: str, is_ordered: bool
) -> None:
    monkeypatch.setattr("meshq_sidecar.inbound.jobs.crashes.MAX_INTERRUPTIONS", 3)
    settings = {"MESHQ_DRAIN_TIMEOUT": "2s", "MESHQ_RETRY": "2:1s", "MESHQ_ORDERED": "1"}
    pods = [await harness.start("orders", **settings)]
    await (await harness.start_client("checkout")).send("orders", headers={"Meshq-Key": "k"} if is_ordered else {})

    for _ in range(3):
        await stop_during_attempt(pods[-1], first_to_stop)
        pods.append(await harness.start("orders", **settings))
    await asyncio.sleep(30)

    assert [[request.attempt for request in pod.app.requests] for pod in pods] == [[1], [1], [1], []]
    assert [dead_letter["reason"] for dead_letter in await harness.dead_letters("orders.v1")] == ["interrupted"]


@pytest.mark.parametrize("first_to_stop", ["app", "sidecar", "both"])
@pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])
async def test_interrupted_event_uses_no_attempt(harness: Harness, first_to_stop: str, is_ordered: bool) -> None:
    subscription = {"event": "paid", "path": "/paid", "mode": "ordered" if is_ordered else "shared"}
    settings = {"MESHQ_DRAIN_TIMEOUT": "2s", "MESHQ_SUBSCRIBE": json.dumps([subscription])}
    pods = [await harness.start("orders", **settings)]
    await (await harness.start_client("checkout")).publish("paid", headers={"Meshq-Key": "k"})

    for _ in range(3):
        await stop_during_attempt(pods[-1], first_to_stop)
        pods.append(await harness.start("orders", **settings))

    assert (await pods[-1].app.next_request()).attempt == 1


async def test_job_that_fails_during_a_drain_uses_an_attempt(harness: Harness) -> None:
    orders = await harness.start("orders")
    await (await harness.start_client("checkout")).send("orders")
    request = await orders.app.next_request()
    await orders.api("POST /v1/self/drain")

    request.respond(500)

    assert (await (await harness.start("orders")).app.next_request()).attempt == 2


@pytest.mark.parametrize("status", [400, 422])
async def test_job_that_a_stopping_app_rejects_is_dead_lettered_and_not_requeued(harness: Harness, status: int) -> None:
    orders = await harness.start("orders")
    await orders.send("orders")
    request = await orders.app.next_request()
    await orders.api("POST /v1/self/drain")
    await orders.admin("GET /drained?timeout=1s")  # after this hook, a 500 would count as an interruption

    request.respond(status)

    assert [dead_letter["reason"] for dead_letter in await harness.dead_letters("orders.v1")] == ["rejected"]
    assert await harness.depth("meshq.orders.v1.work") == (0, 0)
