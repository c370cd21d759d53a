"""An app cancels its own jobs by label, with their descendants."""

import asyncio
from typing import Any

import pytest

from meshq import Context, MeshError, Service
from meshq.core.jobs.delegations import Delegation
from meshq.testing import SyncTestMesh, TestMesh
from tests.support.harness import Harness, Pod

ACME = {"Meshq-Label": "tenant=acme"}
DELAYED = {"Meshq-Delay": "1h"}


async def cancel(pod: Pod, filters: str = "service=crm&label=tenant=acme") -> Any:
    return (await pod.api(f"DELETE /v1/jobs?{filters}")).json()


async def get_states(harness: Harness, *job_ids: str) -> list[str]:
    return [(await harness.control(f"GET /v1/jobs/{job_id}")).json()["state"] for job_id in job_ids]


async def send_from_next_job(pod: Pod, service: str, headers: dict[str, str] | None = None) -> str:
    """Let the pod's next job send a child and succeed, and return the child's ID."""
    request = await pod.app.next_request()
    child_id = await pod.send(service, headers={"Meshq-Parent": request.id} | (headers or {}))
    request.respond()
    await asyncio.sleep(1)
    return child_id


async def test_only_the_callers_own_matching_jobs_are_cancelled(harness: Harness) -> None:
    crm = await harness.start("crm")
    shop = await harness.start_client("shop")
    running_id = await shop.send("crm", headers=ACME)
    await crm.app.next_request()
    delayed_id = await shop.send("crm", headers=ACME | DELAYED)
    other_label_id = await shop.send("crm", headers={"Meshq-Label": "tenant=acme2"} | DELAYED)
    other_caller_id = await crm.send("crm", headers=ACME | DELAYED)

    assert await cancel(shop) == {"jobs": 2, "incomplete": []}
    assert await get_states(harness, running_id, delayed_id) == ["cancelled"] * 2
    assert await get_states(harness, other_label_id, other_caller_id) == ["scheduled"] * 2


@pytest.mark.parametrize("filters", ["", "&label=", "&label=a=b&limit=1", "&label=a=b&state=succeeded"])
async def test_cancellation_with_invalid_filters_gets_400(harness: Harness, filters: str) -> None:
    shop = await harness.start_client("shop")

    assert (await shop.api(f"DELETE /v1/jobs?service=crm{filters}")).status == 400


async def test_cancellation_passes_through_finished_jobs_of_other_services(harness: Harness) -> None:
    crm = await harness.start("crm")
    mail = await harness.start("mail")
    shop = await harness.start_client("shop")
    await mail.send("crm", headers=ACME)
    unrelated_id = await send_from_next_job(crm, "mail", DELAYED)
    await shop.send("crm", headers=ACME)
    await send_from_next_job(crm, "mail", {"Meshq-Label": "tenant=other"})
    await send_from_next_job(mail, "crm")
    leaf_id = await send_from_next_job(crm, "mail", DELAYED)

    assert await cancel(shop, "service=crm&label=tenant=acme&state=scheduled") == {"jobs": 0, "incomplete": []}
    assert await get_states(harness, leaf_id) == ["scheduled"]
    assert await cancel(shop) == {"jobs": 0, "incomplete": []}
    assert await get_states(harness, leaf_id, unrelated_id) == ["cancelled", "scheduled"]


async def test_job_that_waits_for_a_value_is_cancelled_with_its_child(harness: Harness) -> None:
    crm = await harness.start("crm")
    shop = await harness.start_client("shop")
    job_id = await shop.send("crm", headers=ACME)
    request = await crm.app.next_request()
    child_id = await crm.send("crm", headers=DELAYED | {"Meshq-Parent": job_id})
    request.respond(429, headers={"Meshq-Wait": "approval=7d"})
    await asyncio.sleep(1)

    assert await cancel(shop) == {"jobs": 1, "incomplete": []}
    assert await get_states(harness, job_id, child_id) == ["cancelled"] * 2
    assert (await crm.api(f"PUT /v1/jobs/{job_id}/values/approval", body=b"true")).status == 410


async def test_unique_job_of_another_service_outlives_its_cancelled_sender(harness: Harness) -> None:
    crm = await harness.start("crm")
    shop = await harness.start_client("shop")
    sent = {"Meshq-Parent": await shop.send("crm", headers=ACME)} | DELAYED
    await crm.app.next_request()
    job_ids = [await crm.send("crm", headers=sent), await crm.send("crm", headers=sent | {"Meshq-Unique-Key": "a"})]

    assert await cancel(shop) == {"jobs": 1, "incomplete": []}
    assert await get_states(harness, *job_ids) == ["cancelled", "scheduled"]


async def test_matching_job_that_a_running_one_sends_meanwhile_is_cancelled(harness: Harness) -> None:
    crm = await harness.start("crm")
    await crm.send("crm", headers=ACME)
    await crm.app.next_request()

    cancellation = asyncio.create_task(cancel(crm))
    await asyncio.sleep(0.1)
    successor_id = await crm.send("crm", headers=ACME | DELAYED)

    assert await cancellation == {"jobs": 2, "incomplete": []}
    assert await get_states(harness, successor_id) == ["cancelled"]


async def test_cancellation_is_incomplete_until_a_remote_descendant_has_stopped(harness: Harness) -> None:
    crm = await harness.start("crm")
    mail = await harness.start("mail")
    shop = await harness.start_client("shop")
    await shop.send("crm", headers=ACME)
    await send_from_next_job(crm, "mail")
    await mail.app.next_request()

    with harness.faults.outage("store", mail):
        (notice,) = (await cancel(shop))["incomplete"]
    await asyncio.sleep(20)

    assert "descendants of the jobs of crm may be unfinished" in notice
    assert (await cancel(shop))["incomplete"] == []


def build_crm(reminders: list[str]) -> Service:
    crm = Service("crm")

    @crm.post("/sign-up")
    async def sign_up(ctx: Context) -> None:
        await ctx.mesh.send("crm", "POST /remind", delay="2h")

    @crm.post("/remind")
    async def remind(ctx: Context) -> None:
        reminders.append(ctx.message_id)

    return crm


async def test_sdk_cancels_the_children_of_an_idle_service_in_a_test_mesh() -> None:
    reminders: list[str] = []
    async with TestMesh() as mesh:
        await mesh.serve(build_crm(reminders))
        shop = mesh.client("shop")
        await shop.send("crm", "POST /sign-up", labels={"tenant": "a&b", "plan": 1})
        await shop.send("crm", "POST /remind", labels={"tenant": "a&b", "plan": 1}, delay="2h")
        await shop.send("crm", "POST /remind", labels={"tenant": "a&b", "plan": 2}, delay="2h")
        await mesh.advance("1h")

        assert await shop.cancel_jobs("crm", labels={"tenant": "a&b", "plan": 1}) == 1
        with pytest.raises(ValueError, match="by a label"):
            await shop.cancel_jobs("crm", labels={})
        with pytest.raises(MeshError):
            await shop.cancel_jobs("", labels={"plan": 2})
        await mesh.advance("2h")

    assert len(reminders) == 1


def test_blocking_sdk_cancels_jobs() -> None:
    with SyncTestMesh() as mesh:
        mesh.serve(build_crm([]))
        shop = mesh.client("shop")
        shop.send("crm", "POST /sign-up", labels={"tenant": "acme"}).result()
        shop.send("crm", "POST /remind", labels={"tenant": "acme"}, delay="2h")

        assert shop.cancel_jobs("crm", labels={"tenant": "acme"}) == 1


async def test_delegation_that_names_another_callers_job_cancels_nothing(harness: Harness) -> None:
    crm = await harness.start("crm")
    parent_id = await (await harness.start_client("shop")).send("crm", headers=ACME)
    child_id = await send_from_next_job(crm, "crm", DELAYED)
    request = Delegation(state="requested", started_ms=harness.clock.mesh_ms(), roots={parent_id: ""})
    name = "delegation:" + "0" * 32

    for caller, state in (("mail", "scheduled"), ("shop", "cancelled")):
        await harness.store.jobs.put_delegation("crm", caller, name, request)
        await asyncio.sleep(5)
        assert await get_states(harness, child_id) == [state]
