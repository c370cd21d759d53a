"""With several labelled limits, a tenant gets no more turns for having many documents, in any order of the limits."""

import asyncio

import pytest

from meshq_sidecar.inbound.jobs.limits import held_queue
from tests.support.harness import Harness, Pod
from tests.unit.sidecar.inbound.jobs.test_tenant_backlogs import list_next_starts, start, try_send

pytestmark = pytest.mark.slow

TENANT = {"label": "tenant"}
DOCUMENT = {"label": "document", "concurrency": 1}
MODEL = {"label": "model", "rate": "100/s"}
each_order = pytest.mark.parametrize(
    "limits", [[TENANT, DOCUMENT], [DOCUMENT, TENANT], [MODEL, DOCUMENT, TENANT]], ids=["first", "last", "of-three"]
)


@pytest.fixture(autouse=True)
def few_held_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held_queue, "MAX_HELD_JOBS", 80)
    monkeypatch.setattr(held_queue, "SORTED_SHARE", 0.75)


async def send(shop: Pod, tenant: str, documents: range | list[int]) -> list[int]:
    statuses = []
    for document in documents:
        headers = {"Prefer": "respond-async", "Meshq-Label": f"tenant={tenant},document={tenant}{document},model=m"}
        statuses.append((await shop.call("ocr", "POST /", headers=headers, body=tenant.encode())).status)
    return statuses


@each_order
async def test_new_tenant_passes_a_backlog_of_many_documents(harness: Harness, limits: list[dict]) -> None:
    shop, ocr = await start(harness, limits=limits)
    await send(shop, "huge", range(200))
    await asyncio.sleep(10)

    await send(shop, "small", range(1))

    assert b"small" in await list_next_starts(harness, ocr, 10)


@each_order
async def test_tenants_alternate_whatever_their_numbers_of_documents(harness: Harness, limits: list[dict]) -> None:
    shop, ocr = await start(harness, limits=limits)
    await send(shop, "many", range(40))
    await send(shop, "few", [0, 1, 2] * 5)
    await asyncio.sleep(10)

    assert 8 <= (await list_next_starts(harness, ocr, 20)).count(b"few") <= 12


async def test_new_tenant_passes_a_backlog_of_the_same_model(harness: Harness) -> None:
    shop, ocr = await start(harness, limits=[MODEL, TENANT])
    await send(shop, "huge", range(200))
    await asyncio.sleep(10)

    await send(shop, "small", range(1))

    assert b"small" in await list_next_starts(harness, ocr, 10)


async def test_new_tenant_takes_the_room_of_a_rate_limited_backlog(harness: Harness) -> None:
    shop, ocr = await start(harness, seconds=0, limits=[DOCUMENT, {**TENANT, "rate": "1/s"}])
    await send(shop, "huge", range(200))
    await asyncio.sleep(2)

    await send(shop, "small", range(8))

    assert (await list_next_starts(harness, ocr, 24)).count(b"small") >= 7


async def test_documents_of_one_tenant_run_at_its_rate(harness: Harness) -> None:
    shop, ocr = await start(harness, seconds=0, limits=[{**TENANT, "rate": "20/s"}, DOCUMENT])

    await send(shop, "huge", range(70))
    await asyncio.sleep(2)

    assert len(ocr.app.requests) == pytest.approx(40, abs=4)


async def test_new_documents_do_not_use_up_the_reserve_of_new_tenants(harness: Harness) -> None:
    shop, ocr = await start(harness, limits=[TENANT, DOCUMENT], backlogLimit=100)
    await ocr.api("POST /v1/self/pause")
    await send(shop, "huge", range(100))
    statuses = []
    for document in range(100, 112):
        await asyncio.sleep(3)
        statuses += await send(shop, "huge", [document])

    assert statuses == [202] * 5 + [429] * 7
    assert await send(shop, "small", range(1)) == [202]


async def test_new_tenant_without_documents_takes_the_room_of_a_backlog(harness: Harness) -> None:
    shop, ocr = await start(harness, seconds=0, limits=[DOCUMENT, {**TENANT, "rate": "1/s"}])
    await send(shop, "huge", range(200))
    await asyncio.sleep(2)

    await try_send(shop, "small", 8)

    assert (await list_next_starts(harness, ocr, 24)).count(b"small") >= 7


@pytest.mark.parametrize("document_count", [40, 200], ids=["held", "beyond-the-held-jobs"])
async def test_documents_without_a_tenant_count_as_one_tenant(harness: Harness, document_count: int) -> None:
    shop, ocr = await start(harness, limits=[TENANT, DOCUMENT])
    for document in range(document_count):
        await shop.call("ocr", "POST /", headers={"Prefer": "respond-async", "Meshq-Label": f"document={document}"})
    await asyncio.sleep(10)

    await send(shop, "small", range(2))

    assert (await list_next_starts(harness, ocr, 12)).count(b"small") == 2


async def test_tenants_without_documents_do_not_share_one_turn(harness: Harness) -> None:
    shop, ocr = await start(harness, limits=[TENANT, {"label": "document", "rate": "100/s"}])
    await send(shop, "huge", [0, 1, 2] * 6)
    for number in range(12):
        await try_send(shop, f"small{number}", 3)
    await asyncio.sleep(10)

    assert (await list_next_starts(harness, ocr, 13)).count(b"huge") <= 2
