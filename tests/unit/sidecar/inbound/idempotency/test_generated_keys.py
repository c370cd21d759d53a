"""The idempotency keys that the SDK generates for a retry, or for a handler's nested calls and jobs."""

import asyncio
import json
from base64 import urlsafe_b64encode
from typing import Any

import pytest

from meshq import Context, MeshError, Problem, Retry, Service
from meshq.core.delivery.retention import RetentionLimits
from tests.support.harness import Harness, Pod, Response

REPROCESSED = "meshq_idempotency_reprocessed_total"
GENERATED = {"Meshq-Idempotency-Generated": "1"}


def bearer(signature: str) -> dict[str, str]:
    claims = urlsafe_b64encode(json.dumps({"sub": "ann"}).encode()).decode()
    return {"Authorization": f"Bearer e30.{claims}.{signature}"}


def pay(pod: Pod, headers: dict[str, str]) -> asyncio.Task[Response]:
    return pod.call("orders", "POST /pay", headers={"Idempotency-Key": "k", **headers})


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "method"), [(None, "call"), ("not stored", "send")])
async def test_generated_idempotency_key_of_a_nested_call_does_not_block_retries_of_the_outer_call(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, cause: str | None, method: str
) -> None:
    if cause == "not stored":
        monkeypatch.setattr("meshq_sidecar.inbound.idempotency.guard.encode_stored_response", lambda *_: b"")
    orders, jobs = (
        await harness.start("orders"),
        await harness.start_client("jobs", MESHQ_RETRY="2:1s", MESHQ_RESULT_TTL="1m"),
    )
    orders.app.respond_with(200, bytes(70_000))
    service, mesh, sizes = Service("jobs", mesh=jobs.sdk()), jobs.sdk(), list[int]()

    @service.post("/run", status_code=204)
    async def run(ctx: Context) -> None:
        headers = bearer("valid")
        response: Any = await getattr(mesh, method)("orders", "POST /text", headers=headers, returns=bytes)
        sizes.append(len(response if method == "call" else await response.result()))
        if len(sizes) < 3:
            raise Problem("database-unavailable")

    await jobs.serve(service)
    call_id = await orders.send("jobs", "POST /run")
    await asyncio.sleep(3)
    assert (await harness.control("POST /v1/dead/jobs.v1/replay", json={"all": True})).status == 200
    await harness.until(lambda: len(sizes) == 3)

    assert (sizes, (await orders.result(call_id)).status) == ([70_000] * 3, 204)
    assert (len(orders.app.requests), await orders.metric(REPROCESSED)) == (1, 0)
    assert not any("Meshq-Idempotency-Generated" in request.headers for request in orders.app.requests)


@pytest.mark.parametrize("cause", ["too large", "refreshed token"])
async def test_nested_call_without_a_usable_response_fails_instead_of_running_again(
    harness: Harness, cause: str
) -> None:
    billing, shop = await harness.start("billing", MESHQ_MAX_BODY="1000"), await harness.start_client("shop")
    billing.app.respond_with(200, bytes(1001 if cause == "too large" else 10))
    service, errors = Service("shop", mesh=shop.sdk()), list[MeshError]()

    @service.post("/ship")
    async def ship(ctx: Context) -> None:
        try:
            await ctx.mesh.call(
                "billing", "POST /charge", headers=bearer(str(ctx.attempt * (cause != "too large"))), returns=bytes
            )
        except MeshError as error:
            errors.append(error)
            return
        ctx.retry(after=1)

    await shop.serve(service)
    await billing.send("shop", "POST /ship")
    await harness.until(lambda: errors)

    assert (errors[0].code, len(billing.app.requests)) == ("response-not-stored", 1)
    assert 'idempotency_key=""' in errors[0].detail


@pytest.mark.parametrize(
    "options", [{"idempotency_key": "k"}, {"headers": {"Idempotency-Key": "k", **GENERATED}}], ids=["option", "header"]
)
async def test_call_with_app_supplied_idempotency_key_is_not_reprocessed_if_its_response_was_not_stored(
    harness: Harness, options: dict[str, Any]
) -> None:
    orders = await harness.start("orders", MESHQ_MAX_BODY="1000")
    orders.app.respond_with(200, bytes(1001))

    assert await orders.sdk().call("orders", "POST /", retry=Retry(), returns=bytes, **options) == bytes(1001)
    with pytest.raises(MeshError, match="response-not-stored"):
        await orders.sdk().call("orders", "POST /", retry=Retry(), **options)

    assert len(orders.app.requests) == 1


async def test_duplicate_with_forged_token_neither_gets_nor_replaces_stored_response(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(200, b"secret")
    await pay(orders, GENERATED | bearer("valid"))

    for status in (401, 200):
        orders.app.respond_with(status, b"other")
        assert (await pay(orders, GENERATED | bearer("forged"))).body == b"other"

    assert ((await pay(orders, GENERATED | bearer("valid"))).body, len(orders.app.requests)) == (b"secret", 3)


async def test_sdk_generated_idempotency_key_is_stored_separately_from_an_equal_app_supplied_key(
    harness: Harness,
) -> None:
    orders = await harness.start("orders")
    orders.app.handler = lambda request: request.respond(200, b"%d" % len(orders.app.requests))

    assert [(await pay(orders, headers)).body for headers in ({}, GENERATED) * 2] == [b"1", b"2"] * 2


async def test_concurrent_duplicates_are_reprocessed_only_once_if_the_first_response_was_not_stored(
    harness: Harness,
) -> None:
    orders = await harness.start("orders", MESHQ_MAX_BODY="1000")
    orders.app.respond_with(200, bytes(1001))
    await pay(orders, GENERATED)
    orders.app.respond_with(200, b"short", after=1)

    responses = await asyncio.gather(*(pay(orders, GENERATED) for _ in range(3)))

    assert ([response.body for response in responses], len(orders.app.requests)) == ([b"short"] * 3, 2)
    assert (await orders.metric(REPROCESSED), await orders.metric("meshq_deduplicated_total")) == (1, 2)


@pytest.mark.parametrize("kind", ["call", "job"])
async def test_response_to_nested_call_is_pinned_until_its_message_succeeds(harness: Harness, kind: str) -> None:
    harness.retention = RetentionLimits(max_bytes=100_000)
    orders = await harness.start("orders")
    orders.app.respond_with(200, bytes(40_000))  # a service can reserve space for only one
    shop = await harness.start_client("shop", MESHQ_RETRY="2:1s")
    mesh = shop.sdk()
    service = Service("shop", mesh=mesh)
    attempts = list[str]()

    @service.post("/run", status_code=204)
    async def run(ctx: Context) -> None:
        attempts.append(ctx.headers["idempotency-key"])
        await mesh.call("orders", "POST /charge", returns=bytes)
        if len(attempts) % 2:
            for number in range(3):  # replaces all cached responses
                await mesh.call("orders", "PUT /", idempotency_key=f"{attempts[-1]}{number}", returns=bytes)
            raise Problem("database-unavailable")

    await shop.serve(service)
    for key in ("a", "b"):
        headers = {"Idempotency-Key": key}
        if kind == "job":
            await orders.send("shop", "POST /run", headers=headers)
        else:
            await orders.call("shop", "POST /run", headers=headers)
            response = await orders.call("shop", "POST /run", headers=headers)
            assert "Meshq-Idempotency-Origin" not in response.headers
        await asyncio.sleep(3)

    assert attempts == ["a", "a", "b", "b"]
    assert sum(request.method == "POST" for request in orders.app.requests) == 2


async def test_handler_that_sends_only_jobs_has_nothing_to_unpin(harness: Harness) -> None:
    orders, shop = await harness.start("orders"), await harness.start_client("shop")
    service = Service("shop", mesh=shop.sdk())

    @service.post("/run")
    async def run(ctx: Context) -> None:
        await ctx.mesh.send("orders", "POST /charge")

    await shop.serve(service)

    assert (await orders.result(await orders.send("shop", "POST /run"))).status == 200
    assert [key for key in harness.redis.keyspace.values if b":origin:" in key] == []


async def test_failed_call_without_a_key_leaves_no_pins_that_displace_a_result(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_bytes=100_000)
    orders = await harness.start("orders")
    orders.app.respond_with(200, bytes(40_000))
    shop = await harness.start_client("shop")
    mesh = shop.sdk()
    service = Service("shop", mesh=mesh)

    @service.get("/item")
    async def get_item() -> None:
        await mesh.call("orders", "POST /search", returns=bytes)
        raise Problem("no-such-item", status=404)

    await shop.serve(service)
    assert (await orders.call("shop", "GET /item")).status == 404
    job_id = await orders.send("orders")
    await asyncio.sleep(1)

    assert (await orders.result(job_id)).status == 200


async def test_success_of_one_job_does_not_unpin_another_with_the_same_forwarded_key(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_bytes=100_000)
    orders = await harness.start("orders")
    orders.app.respond_with(200, bytes(40_000))
    front = await harness.start("front")
    shop = await harness.start_client("shop", MESHQ_RETRY="2:1s")
    mesh = shop.sdk()
    service = Service("shop", mesh=mesh)

    @service.post("/run")
    async def run(ctx: Context) -> None:
        await mesh.call("orders", f"POST /charge/{ctx.message_id}", returns=bytes)
        if ctx.attempt == 1:
            for number in range(3):  # replaces all cached responses
                await mesh.call("orders", "PUT /", idempotency_key=f"{ctx.message_id}{number}", returns=bytes)
            raise Problem("database-unavailable")

    await shop.serve(service)
    key = {"Idempotency-Key": "cart-7"}
    call = orders.call("front", "POST /", headers=key)
    request = await front.app.next_request()
    for body in (b"a", b"b"):
        await front.send("shop", "POST /run", headers=key, body=body)
        await asyncio.sleep(3)
    request.respond(200)
    await call

    assert sum(request.method == "POST" for request in orders.app.requests) == 2
