"""During a rollout, a job's 404 is tried on the other ready releases."""

import asyncio
from collections.abc import Mapping

import pytest

from tests.support.harness import Harness, Pod

SPLIT = [{"match": {"version": "1.0.0"}, "weight": 9}, {"match": {"version": "1.1.0"}, "weight": 1}]


async def start(harness: Harness, version: str, status: int, headers: Mapping[str, str] = {}, **settings: str) -> Pod:
    pod = await harness.start("tickets", version, MESHQ_ORDERED="true", **settings)
    pod.app.respond_with(status, headers=headers)
    return pod


async def run_jobs(harness: Harness, address: str = "tickets", **headers: str) -> list[tuple[str, int]]:
    """Return the state and the attempt of six jobs. A header may have the placeholder `{}` for the job's number."""
    front = await harness.start_client("front")
    await asyncio.sleep(5)
    names = {name.replace("_", "-"): value for name, value in headers.items()}
    job_ids = [await front.send(address, headers={k: v.format(n) for k, v in names.items()}) for n in range(6)]
    await asyncio.sleep(90)
    jobs = [await front.job(job_id) for job_id in job_ids]
    return [(job["state"], job["attempt"]) for job in jobs]


@pytest.mark.parametrize("headers", [{}, {"Idempotency_Key": "k{}"}, {"Meshq_Key": "k{}"}, {"Meshq_Key": "k"}], ids=str)
async def test_job_for_a_new_path_succeeds_without_using_an_attempt(harness: Harness, headers: dict[str, str]) -> None:
    old = [await start(harness, "1.0.0", 404) for _ in range(2)]
    new = await start(harness, "1.1.0", 200)

    assert await run_jobs(harness, **headers) == [("succeeded", 1)] * 6
    assert len(new.app.requests) == 6
    assert 0 < sum(len(pod.app.requests) for pod in old) <= 6


async def test_revisions_with_one_version_are_two_releases(harness: Harness) -> None:
    await start(harness, "1.0.0", 404, MESHQ_LABELS="pod-template-hash=a")
    await start(harness, "1.0.0", 200, MESHQ_LABELS="pod-template-hash=b")

    assert await run_jobs(harness) == [("succeeded", 1)] * 6


@pytest.mark.parametrize(("canary_weight", "state"), [(1, "succeeded"), (0, "failed")])
async def test_canary_gets_the_job_unless_it_has_no_traffic(harness: Harness, canary_weight: int, state: str) -> None:
    await start(harness, "1.0.0", 404)
    await start(harness, "1.1.0", 200)
    await harness.set_route("tickets", split=[SPLIT[0], SPLIT[1] | {"weight": canary_weight}])

    assert await run_jobs(harness) == [(state, 1)] * 6


@pytest.mark.parametrize(
    ("address", "headers", "runs"),
    [("tickets", {}, 12), ("tickets", {"Meshq-Retry": "no"}, 6), ("tickets@1.0.0", {}, 6)],
)
async def test_404_of_every_possible_release_is_final(
    harness: Harness, address: str, headers: dict[str, str], runs: int
) -> None:
    pods = [await start(harness, version, 404, headers) for version in ("1.0.0", "1.1.0")]

    assert await run_jobs(harness, address) == [("failed", 1)] * 6
    assert sum(len(pod.app.requests) for pod in pods) == runs


async def test_ordered_job_has_met_its_deadline_with_a_404(harness: Harness) -> None:
    old = await start(harness, "1.0.0", 404)
    old.app.handler = None
    job_id = await old.send("tickets", headers={"Meshq-Key": "k", "Meshq-Deadline": str(harness.now_ms + 1000)})
    request = await old.app.next_request()
    new = await start(harness, "1.1.0", 200)
    await asyncio.sleep(1)

    request.respond(404)
    await asyncio.sleep(5)

    assert ((await old.job(job_id))["state"], len(new.app.requests)) == ("succeeded", 1)


async def test_callback_for_a_new_path_reaches_the_senders_new_release(harness: Harness) -> None:
    await start(harness, "1.0.0", 200)
    old, new = [await harness.start("front", version) for version in ("1.0.0", "1.1.0")]
    old.app.respond_with(404)
    new.app.respond_with(200)

    for _ in range(6):
        await new.send("tickets", headers={"Meshq-Callback": "/on/escalated"})
    await asyncio.sleep(5)

    assert (len(new.app.requests), await harness.dead_letters("front.v1")) == (6, [])
    assert old.app.requests
