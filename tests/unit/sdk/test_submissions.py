"""Bursts of jobs and events wait in the SDK."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from meshq import MeshError, Service
from meshq.sdk.transport import submissions
from meshq.sdk.transport.upload import Upload
from meshq.testing import TestMesh
from tests.support.harness import Harness


@pytest.fixture(autouse=True)
def two_submissions_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "MAX_SUBMISSIONS", 2)
    monkeypatch.setattr("meshq.messaging.durable.send.MAX_PENDING_MESSAGES", 3)


async def test_burst_beyond_the_sidecars_capacity_is_accepted_in_order(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(204)
    mesh = (await harness.start_client("shop")).sdk()

    jobs = await asyncio.gather(*(mesh.send("orders", "POST /", number) for number in range(20)))
    await asyncio.gather(*(mesh.publish("orders.created", number) for number in range(20)))

    await harness.until(lambda: len(orders.app.requests) == 20)
    assert [request.id for request in orders.app.requests] == [job.id for job in jobs]


async def test_waiting_job_is_not_read_ends_at_its_deadline_and_delays_no_other_work(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "MAX_SUBMISSION_BYTES", 100)
    orders = await harness.start("orders")
    await harness.start("emails")
    shop = await harness.start_client("shop")
    mesh = shop.sdk()

    def unread_body() -> Iterator[bytes]:
        raise AssertionError("the body was read")
        yield

    with harness.faults.hold_publishes(shop) as fault:
        large = asyncio.ensure_future(mesh.send("orders", "POST /", bytes(100)))
        await harness.until(lambda: len(fault.held) == 1)
        with pytest.raises(TimeoutError, match="nothing was sent"):
            await mesh.send("orders", "POST /", unread_body(), deadline=time.time() + 5)
        email = asyncio.ensure_future(mesh.send("emails", "POST /"))
        urgent = asyncio.ensure_future(mesh.send("orders", "POST /", priority="high"))
        await harness.until(lambda: len(fault.held) == 3)

    await asyncio.gather(large, email, urgent)
    await harness.until(lambda: len(orders.app.requests) == 1)


async def test_bursts_for_many_services_share_one_limit(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "MAX_TOTAL_SUBMISSIONS", 1)
    services = ("orders", "emails")
    for service in services:
        await harness.start(service)
    shop = await harness.start_client("shop")
    mesh = shop.sdk()

    with harness.faults.hold_publishes(shop) as fault:
        burst = asyncio.gather(*(mesh.send(service, "POST /") for service in services * 5))
        await asyncio.sleep(1)
        assert len(fault.held) == len(services)

    await burst


async def test_burst_for_a_full_backlog_is_rejected(harness: Harness) -> None:
    await harness.start("orders")
    mesh = (await harness.start_client("shop")).sdk()
    await mesh.send("orders", "POST /", delay=60)
    await harness.set_route("orders", backlogLimit=0)
    await asyncio.sleep(3)  # until the sender has read the queue's depth

    errors = await asyncio.gather(*(mesh.send("orders", "POST /") for _ in range(5)), return_exceptions=True)

    assert all(isinstance(error, MeshError) and error.code == "overloaded" for error in errors)


async def test_burst_during_an_outage_fails_together(harness: Harness) -> None:
    await harness.start("orders")
    shop = await harness.start_client("shop")
    mesh = shop.sdk()
    started_at = harness.now

    with harness.faults.outage("broker", shop):
        errors = await asyncio.gather(*(mesh.send("orders", "POST /") for _ in range(20)), return_exceptions=True)

    assert all(isinstance(error, MeshError) and error.code == "unavailable" for error in errors)
    assert harness.now - started_at < 90


async def test_closing_the_client_ends_a_burst(harness: Harness) -> None:
    await harness.start("orders")
    shop = await harness.start_client("shop")
    mesh = shop.sdk()

    with harness.faults.hold_publishes(shop) as fault:
        burst = asyncio.gather(*(mesh.send("orders", "POST /") for _ in range(20)), return_exceptions=True)
        await harness.until(lambda: len(fault.held) == 2)
        await mesh.close()

    assert ["was closed while" in str(outcome) for outcome in await burst] == [False] * 2 + [True] * 18


async def test_several_large_uploads_do_not_delay_the_next_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "MAX_SUBMISSIONS", 256)
    video = tmp_path / "video"
    with video.open("wb") as file:
        file.truncate(2**30)
    turns = submissions.Submissions(asyncio.Event())

    async with AsyncExitStack() as uploads:
        for _ in range(10):  # a wait would raise `CallTimeout`
            submission = await uploads.enter_async_context(turns.take_turn("videos", {"deadline": time.time()}))
            submission.count_body(Upload(video))


async def test_jobs_that_wait_for_the_first_connection_are_not_overtaken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "MAX_SUBMISSIONS", 32)
    monkeypatch.setattr("meshq.messaging.durable.send.MAX_PENDING_MESSAGES", 32)
    async with TestMesh() as mesh:
        await mesh.serve(Service("search"))
        shop = mesh.client("shop")

        await asyncio.gather(*(shop.send("search", "POST /", number, delay="1h") for number in range(40)))

        assert [message.body for message in mesh.sent("search")] == list(range(40))
