"""Routing between the instances of one major version: splits, selectors, outlier detection and session affinity."""

import asyncio
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import pytest

from meshq.core.protocol import topology
from tests.support.harness import Harness, Pod
from tests.support.harness.http import STREAM_HEAD

pytestmark = pytest.mark.slow

STABLE, CANARY = "1.4.2", "1.4.3"
KINDS = ("call", "job", "event")
WORK = topology.work_queue("ocr.v1")


async def start(harness: Harness, version: str = STABLE, seconds: float = 0.0, **settings: str) -> Pod:
    pod = harness.create("ocr", version, app=True, **{"MESHQ_SUBSCRIBE": "scans:page.scanned=/event", **settings})
    pod.app.respond_with(200, after=seconds)
    await pod.app.start()
    await pod.start()
    await harness.until(pod.is_ready)
    await harness.sync()
    return pod


async def set_split(harness: Harness, canary_weight: int, when: object = None, **policy: Any) -> None:
    weights = {STABLE: 100 - canary_weight, CANARY: canary_weight}
    split = [{"match": {"version": version}, "weight": weight} for version, weight in weights.items()]
    split[1]["when"] = when
    await harness.set_route("ocr", split=split, **policy)
    await harness.settle()


async def send(web: Pod, kind: str, count: int, address: str = "ocr", **options: Any) -> None:
    """Send messages concurrently. For calls, this returns when all have succeeded."""
    if kind == "job":
        await asyncio.gather(*[web.send(address, "POST /job", **options) for _ in range(count)])
        return
    requests = [
        web.call(address, "POST /call", **options) if kind == "call" else web.publish("page.scanned", **options)
        for _ in range(count)
    ]
    assert {response.status for response in await asyncio.gather(*requests)} <= {200, 202}


def count_requests(pods: Iterable[Pod]) -> list[int]:
    return [len(pod.app.requests) for pod in pods]


async def wait_for_total(harness: Harness, pods: list[Pod], total: int) -> None:
    """Wait until the apps have received `total` messages, each once."""
    await harness.until(lambda: sum(count_requests(pods)) >= total)
    await asyncio.sleep(2)
    assert len({request.id for pod in pods for request in pod.app.requests}) == sum(count_requests(pods)) == total


async def get_instances(web: Pod, count: int, **options: Any) -> list[str]:
    responses = [await web.call("ocr", **options) for _ in range(count)]
    return [response.headers["Meshq-Served-By"].rpartition("/")[2] for response in responses]


# --- split ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", KINDS)
async def test_canary_gets_its_weight_of_a_backlog_whatever_its_replica_count(harness: Harness, kind: str) -> None:
    pods = [await start(harness, version, 0.02, MESHQ_APP_CONCURRENCY="2") for version in (STABLE, CANARY, CANARY)]
    web = await harness.start_client("web")
    await set_split(harness, 20)

    await send(web, kind, 50)

    await wait_for_total(harness, pods, 50)
    assert 8 <= sum(count_requests(pods[1:])) <= 12
    assert {request.attempt for pod in pods for request in pod.app.requests} == {1}


@pytest.mark.parametrize("mode", ["shared", "ordered", "exclusive"])
async def test_canary_gets_all_events_of_a_subscription_that_only_it_declares(harness: Harness, mode: str) -> None:
    stable = await start(harness, MESHQ_SUBSCRIBE="")
    await set_split(harness, 10)
    canary = await start(harness, CANARY, MESHQ_SUBSCRIBE=f"scans:page.scanned=/event:{mode}")

    await send(stable, "event", 10)
    await asyncio.sleep(2)

    assert count_requests([stable, canary]) == [0, 10]


@pytest.mark.parametrize("kind", KINDS)
async def test_weight_0_gets_nothing_even_if_it_is_alone(harness: Harness, kind: str) -> None:
    canary, web = await start(harness, CANARY), await harness.start_client("web")
    await set_split(harness, 0)
    sending = harness.spawn(send(web, kind, 5))
    await asyncio.sleep(5)

    next_release = await start(harness, "1.5.0")

    await sending
    await wait_for_total(harness, [canary, next_release], 5)
    assert canary.app.requests == []


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ending", ["rollback", "kill", "deleted policy"])
async def test_hanging_canary_strands_nothing(harness: Harness, kind: str, ending: str) -> None:
    stable, canary = await start(harness), await start(harness, CANARY, 3600, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    await set_split(harness, 40)
    calls = [web.call("ocr", "POST /call") for _ in range(60 if kind == "call" else 0)]
    await send(web, kind, 60 - len(calls))
    await asyncio.sleep(2)
    assert len(canary.app.requests) == 1 < 60 - len(stable.app.requests)

    if ending == "kill":
        await canary.kill()
    else:
        await (set_split(harness, 0) if ending == "rollback" else harness.set_route("ocr"))

    await harness.until(lambda: len(stable.app.requests) >= 59)
    assert len(canary.app.requests) == 1 or ending == "deleted policy"  # the release is then like any other


@pytest.mark.parametrize("next_version", ["1.5.0", "2.0.0"])
async def test_next_release_adopts_the_split_queues_of_a_deleted_policy(harness: Harness, next_version: str) -> None:
    stable, canary = await start(harness), await start(harness, CANARY, 3600, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    await set_split(harness, 50)
    await asyncio.gather(send(web, "job", 30), send(web, "event", 30))
    await asyncio.sleep(2)
    await stable.stop()
    await canary.kill()
    await harness.set_route("ocr")

    await wait_for_total(harness, [stable, await start(harness, next_version)], 60)


@pytest.mark.parametrize("kind", KINDS)
async def test_subset_without_ready_instances_gives_its_share_to_the_other(harness: Harness, kind: str) -> None:
    stable, canary, web = await start(harness), await start(harness, CANARY), await harness.start_client("web")
    await set_split(harness, 10)
    await stable.api("POST /v1/self/pause")
    await harness.sync()

    await send(web, kind, 20)

    await wait_for_total(harness, [canary], 20)


@pytest.mark.parametrize("kind", ["job", "event"])
async def test_canary_gets_its_share_while_the_stable_release_takes_nothing(harness: Harness, kind: str) -> None:
    stable, canary, web = await start(harness), await start(harness, CANARY), await harness.start_client("web")
    await set_split(harness, 50, backlogLimit=10)
    await stable.api("PATCH /v1/self", json={"capacity": 0})

    await send(web, kind, 30)
    await asyncio.sleep(6)

    assert 14 <= len(canary.app.requests) <= 16
    if kind == "job":
        assert (await web.call("ocr", "POST /job", headers={"Prefer": "respond-async"})).error == "overloaded"


async def test_ordered_and_exclusive_queues_go_to_the_heavier_subset(harness: Harness) -> None:
    settings = {"MESHQ_ORDERED": "1", "MESHQ_SUBSCRIBE": "scans:page.scanned=/event:exclusive"}
    pods, web = [await start(harness, each, **settings) for each in (STABLE, CANARY)], await harness.start_client("web")

    for canary_weight, expected in ((50, [24, 0]), (51, [24, 24])):
        await set_split(harness, canary_weight)
        for key, kind in enumerate(["job", "event"] * 12):
            await send(web, kind, 1, headers={"Meshq-Key": str(key)})
        await wait_for_total(harness, pods, sum(expected))
        assert count_requests(pods) == expected


async def test_split_matches_labels_and_keeps_sticky_values_on_one_side(harness: Harness) -> None:
    pods, web = [await start(harness) for _ in range(2)], await harness.start_client("web")
    for pod, track in zip(pods, ("stable", "canary"), strict=True):
        await pod.api("PATCH /v1/self", json={"metadata": {"track": track}})
    split = [{"match": {"labels": {"track": track}}, "weight": 1} for track in ("stable", "canary")]
    await harness.set_route("ocr", split=split, sticky="header:X-User")
    await harness.settle()

    for user in range(10):
        for kind in KINDS:
            await send(web, kind, 1, headers={"X-User": str(user)})

    await wait_for_total(harness, pods, 30)
    users = [Counter(request.headers["X-User"] for request in pod.app.requests) for pod in pods]
    assert [set(counts.values()) for counts in users] == [{3}, {3}]


@pytest.mark.parametrize(("key", "kinds"), [("sticky", ["call", "job"]), ("affinity", ["call", "call"])])
async def test_cookie_keeps_a_browser_on_one_release_and_is_not_shown(
    harness: Harness, key: str, kinds: list[str]
) -> None:
    pods, web = [await start(harness), await start(harness, CANARY)], await harness.start_client("web")
    await set_split(harness, 50)
    result = await harness.cli("route", "set", "ocr", f"--{key}", "cookie:Sid")
    assert (result.out, result.err) == (f"{key}: not set -> cookie:Sid\n", "")
    await harness.sync()

    for user in range(10):
        for number, kind in enumerate(kinds * 2):
            headers = [("X-User", str(user)), ("Cookie", f"visit={number}"), ("Cookie", f"Sid=hunter{user}")]
            await (web.send if kind == "job" else web.call)("ocr", headers=headers)

    await wait_for_total(harness, pods, 40)
    users = [Counter(request.headers["X-User"] for request in pod.app.requests) for pod in pods]
    assert [set(counts.values()) for counts in users] == [{4}, {4}]
    shown = [record.getMessage() for record in harness.logs]
    for pod in (web, *pods):
        shown += [str(await pod.status()), (await pod.admin("GET /metrics")).body.decode()]
    assert not any("hunter" in text for text in shown)


async def test_operators_and_the_autoscaler_see_everything_that_waits_for_a_canary(harness: Harness) -> None:
    await start(harness)
    await start(harness, CANARY, 3600, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    await set_split(harness, 10)
    await send(web, "job", 10, f"ocr@{CANARY}")
    harness.spawn(send(web, "call", 4, f"ocr@{CANARY}"))
    await asyncio.sleep(12)

    rows = {row["queue"]: row for row in (await harness.cli("queues", "-o", "json")).json()}
    split_queue = rows[topology.split_queues(WORK)[1]]
    assert split_queue["topic"] == "ocr.v1"
    assert split_queue["ready"] + split_queue["inFlight"] + rows[WORK]["inFlight"] == 10
    assert rows[topology.call_queue("ocr.v1")]["ready"] == 4
    sampler = harness.sampler()
    await sampler.evaluate()
    assert [signal.sample.waiting for signal in sampler.list_service_signals("ocr")] == [split_queue["ready"] + 4]

    assert (await harness.cli("queues", "purge", "ocr", "--yes")).code == 0
    assert (await harness.depth(topology.split_queues(WORK)[1])).ready == 0


async def test_waiting_call_with_a_large_body_moves_to_the_next_major_version(harness: Harness) -> None:
    old = await start(harness)
    web = await harness.start_client("web")
    await old.api("PATCH /v1/self", json={"capacity": 0})
    call = web.call("ocr", "PUT /", body=bytes(100_000))
    new = await start(harness, "2.0.0")
    await harness.set_route("ocr", current=2)

    await old.terminate()

    assert (await call).status == 200
    assert [len(request.body) for request in new.app.requests] == [100_000]


async def test_purge_ends_the_calls_that_have_moved_to_the_next_major_version(harness: Harness) -> None:
    old, web = await start(harness), await harness.start_client("web")
    await old.api("PATCH /v1/self", json={"capacity": 0})
    call = web.call("ocr")
    await (await start(harness, "2.0.0")).api("PATCH /v1/self", json={"capacity": 0})
    await harness.set_route("ocr", current=2)
    await old.terminate()
    await asyncio.sleep(5)
    assert (await harness.depth(topology.call_queue("ocr.v2"))).ready == 1

    await harness.cli("queues", "purge", "ocr", "--yes")

    assert (await call).error == "unavailable"


# --- preview routing ----------------------------------------------------------------------------------------------------

WHEN = {"header": "X-Preview", "value": "1"}
PREVIEW = {"X-Preview": "1"}


async def test_only_calls_that_meet_a_condition_reach_a_subset_with_weight_0(harness: Harness) -> None:
    stable = await start(harness)
    canary = await start(harness, CANARY)
    web = await harness.start_client("web")
    conditions = [
        WHEN,
        {"cookie": "preview", "value": "1"},
        {"header": "X-Team", "value": "qa-", "type": "prefix"},
        {"header": "X-Roles", "value": "tester", "type": "contains"},
    ]
    await set_split(harness, 0, when=conditions)

    for name, matching, other in (
        ("x-PREVIEW", "1", "10"),
        ("Cookie", "a=b; preview=1; c", "no-preview=1; preview=10; a=preview=1"),
        ("X-Team", "qa-1", "not-qa-1"),
        ("X-Roles", "a,tester,b", "Tester"),
    ):
        assert await get_instances(web, count=1, headers={name: matching}) == [canary.instance]
        assert await get_instances(web, count=1, headers={name: other}) == [stable.instance]
    await send(web, "call", count=1, address=f"ocr@{STABLE}", headers=PREVIEW)
    await send(web, "job", count=1, headers=PREVIEW)
    await wait_for_total(harness, [stable], total=6)


@pytest.mark.parametrize("policy", [{}, {"fastPath": False}, {"affinity": "client"}], ids=str)
async def test_previews_wait_for_their_busy_subset(harness: Harness, policy: dict[str, Any]) -> None:
    pods = [await start(harness, version, seconds=0.1, MESHQ_APP_CONCURRENCY="1") for version in (STABLE, CANARY)]
    web = await harness.start_client("web")
    await set_split(harness, 0, when=WHEN, **policy)

    await asyncio.gather(send(web, "call", count=5), send(web, "call", count=10, headers=PREVIEW))
    await pods[0].stop()
    await harness.sync()
    await send(web, "call", count=10, headers=PREVIEW)

    assert count_requests(pods) == [5, 20]


@pytest.mark.parametrize("ending", ["removed condition", "kill"])
async def test_waiting_previews_fall_back_to_the_weights(harness: Harness, ending: str) -> None:
    stable = await start(harness)
    canary = await start(harness, CANARY, seconds=3600, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    await set_split(harness, 0, when=WHEN)
    for _ in range(5):
        web.call("ocr", "POST /call", headers=PREVIEW)
    await asyncio.sleep(2)
    assert count_requests([stable, canary]) == [0, 1]

    await (canary.kill() if ending == "kill" else set_split(harness, 0))

    await wait_for_total(harness, [stable], total=4)


# --- selectors --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["call", "job"])
@pytest.mark.parametrize("canary_weight", [None, 0, 100])
async def test_selector_reaches_only_its_release(harness: Harness, kind: str, canary_weight: int | None) -> None:
    versions = (STABLE, CANARY, f"{CANARY}+b7", "1.3.0")
    pods = [await start(harness, version, 0.1, MESHQ_APP_CONCURRENCY="1") for version in versions]
    web = await harness.start_client("web")
    if canary_weight is not None:
        await set_split(harness, canary_weight)

    for selector, count in ((STABLE, 3), (f"{CANARY}+b7", 5), (CANARY, 20)):
        await send(web, kind, count, f"ocr@{selector}", headers={"X-Selector": selector})

    await wait_for_total(harness, pods, 28)
    seen = [{request.headers["X-Selector"] for request in pod.app.requests} - {CANARY} for pod in pods]
    assert seen == [{STABLE}, set(), {f"{CANARY}+b7"}, set()]
    assert (count_requests(pods)[0], count_requests(pods)[3]) == (3, 0)
    assert {request.attempt for pod in pods for request in pod.app.requests} == {1}


@pytest.mark.parametrize("selectors", [(STABLE, CANARY), (CANARY, STABLE)])
async def test_jobs_for_two_releases_do_not_keep_missing_them_in_step(
    harness: Harness, selectors: tuple[str, str]
) -> None:
    pods = [await start(harness, version) for version in (STABLE, CANARY)]
    web = await harness.start_client("web")
    with harness.faults.hold_deliveries():
        for selector in selectors:
            await send(web, "job", count=1, address=f"ocr@{selector}")
    await asyncio.sleep(120)  # each round of a few seconds breaks the step by chance
    assert count_requests(pods) == [1, 1]


async def test_messages_wait_for_their_release_and_fail_when_it_is_gone(harness: Harness) -> None:
    stable, canary, web = await start(harness), await start(harness, CANARY), await harness.start_client("web")
    await canary.api("POST /v1/self/pause")
    await harness.sync()
    call = web.call(f"ocr@{CANARY}", headers={"Meshq-Timeout": "5m"})
    await web.send(f"ocr@{CANARY}")
    await asyncio.sleep(40)
    assert (call.done(), await harness.dead_letters("ocr.v1")) == (False, [])

    await canary.stop()

    assert (await call).error == "no-such-version"
    await asyncio.sleep(300)
    replacement = harness.create("ocr", CANARY, app=True)  # it matches without becoming ready, which restarts the wait
    await replacement.start()
    await asyncio.sleep(2)
    await replacement.stop()
    await asyncio.sleep(590)
    (job,) = (await harness.cli("jobs", "list", "-o", "json")).json()
    assert (job["state"], job["limit"]) == ("queued", f"an instance that satisfies {CANARY}")
    await asyncio.sleep(25)
    (dead_letter,) = await harness.dead_letters("ocr.v1")
    assert (dead_letter["reason"], dead_letter["attempts"], stable.app.requests) == ("no-such-version", 0, [])


async def test_call_for_a_busy_release_takes_turns_with_other_backlogs(harness: Harness) -> None:
    await start(harness, STABLE, 3600, MESHQ_APP_CONCURRENCY="1")
    canary = await start(harness, CANARY, 0.5, MESHQ_APP_CONCURRENCY="1")
    batch, web = await harness.start_client("batch"), await harness.start_client("web")
    for address in ("ocr", f"ocr@{CANARY}") * 20:
        batch.call(address)
    await asyncio.sleep(2)
    handled_count = len(canary.app.requests)

    assert (await web.call(f"ocr@{CANARY}")).status == 200

    assert len(canary.app.requests) <= handled_count + 5


async def test_waiting_call_goes_to_the_first_instance_of_its_release_that_has_room(harness: Harness) -> None:
    await start(harness)
    pods = [await start(harness, CANARY, seconds, MESHQ_APP_CONCURRENCY="1") for seconds in (20, 0.1)]
    web = await harness.start_client("web")
    for _ in range(10):
        web.call(f"ocr@{CANARY}")
    await asyncio.sleep(2)
    assert count_requests(pods) == [1, 9]


# --- outlier detection ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fast_path", [True, False])
async def test_instance_that_fails_fast_does_not_take_the_backlog(harness: Harness, fast_path: bool) -> None:
    pods = [await start(harness, seconds=0.5, MESHQ_APP_CONCURRENCY="2") for _ in range(4)]
    pods[0].app.respond_with(500, after=0.005)
    web = await harness.start_client("web")
    await harness.set_route("ocr", fastPath=fast_path)

    statuses = Counter(each.status for each in await asyncio.gather(*[web.call("ocr") for _ in range(60)]))

    assert 5 <= statuses[500] <= 10
    assert statuses[200] == 60 - statuses[500]


@pytest.mark.parametrize(("status", "fast_path"), [(429, True), (404, False)])
async def test_instance_that_rejects_fast_gets_no_more_than_its_share_until_it_recovers(
    harness: Harness, status: int, fast_path: bool
) -> None:
    pods = [await start(harness, seconds=0.5, MESHQ_APP_CONCURRENCY="2") for _ in range(3)]
    rejecting = pods[0]
    rejecting.app.respond_with(status, after=0.005)
    web = await harness.start_client("web")
    await harness.set_route("ocr", fastPath=fast_path)

    await asyncio.gather(*[web.call("ocr") for _ in range(60)])
    rejected_count = len(rejecting.app.requests)
    assert rejected_count <= 20 + 5, "its share, and the calls that reveal it"

    rejecting.app.respond_with(200, after=0.5)
    await send(web, "call", 30)
    assert len(rejecting.app.requests) - rejected_count >= 8


async def test_failing_instance_is_ejected_while_a_job_fills_its_sibling(harness: Harness) -> None:
    await start(harness, seconds=3, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    await harness.set_route("ocr", fastPath=False)
    await send(web, "job", 1)
    failing = await start(harness)
    failing.app.respond_with(500)

    await get_instances(web, 6)

    assert await web.metric("meshq_outlier_ejections_total") > 0


@pytest.mark.parametrize(("client_timeout", "is_ejected"), [(0.5, True), (0.15, False)])
async def test_disconnect_is_a_failure_only_after_much_longer_than_siblings_take(
    harness: Harness, client_timeout: float, is_ejected: bool
) -> None:
    await start(harness, seconds=0.1)
    web = await harness.start_client("web")
    await web.call("ocr")
    hanging = await start(harness, seconds=1000)

    while len(hanging.app.requests) < 5:
        with suppress(TimeoutError):
            await asyncio.wait_for(web.call("ocr"), client_timeout)

    await harness.settle()
    assert await web.metric("meshq_outlier_ejections_total") == is_ejected


async def test_disconnects_eject_a_hanging_instance_before_any_call_has_succeeded(harness: Harness) -> None:
    hanging = await start(harness, seconds=1000)
    web = await harness.start_client("web")
    calls = [web.call("ocr") for _ in range(5)]
    await harness.until(lambda: len(hanging.app.requests) == 5)
    await start(harness)
    await asyncio.sleep(10)

    for call in calls:
        call.cancel()

    await harness.settle()
    assert await web.metric("meshq_outlier_ejections_total") == 1


async def test_instance_that_begins_to_hang_is_ejected_beside_a_slow_sibling(harness: Harness) -> None:
    await start(harness, seconds=5)
    hanging = await start(harness, seconds=0.1)
    web = await harness.start_client("web")
    await asyncio.gather(*(web.call("ocr") for _ in range(4)))
    hanging.app.respond_with(200, after=1000)

    for _ in range(20):
        with suppress(TimeoutError):
            await asyncio.wait_for(web.call("ocr"), timeout=8)

    assert await web.metric("meshq_outlier_ejections_total") > 0


async def test_hanging_instance_is_avoided_if_clients_are_barely_more_patient_than_a_call_takes(
    harness: Harness,
) -> None:
    await start(harness, seconds=5)
    web = await harness.start_client("web")
    await web.call("ocr")
    hanging = await start(harness, seconds=1000)

    calls = []
    for _ in range(60):
        calls.append(asyncio.create_task(asyncio.wait_for(web.call("ocr"), timeout=8)))
        await asyncio.sleep(1)
    await asyncio.gather(*calls, return_exceptions=True)

    assert len(hanging.app.requests) <= 8 + 6, "its share until the fifth disconnect, and then one call at a time"


async def test_quick_cancellations_do_not_keep_calls_from_a_healthy_instance(harness: Harness) -> None:
    await start(harness, seconds=25, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    web.call("ocr")
    large = await start(harness, seconds=25, MESHQ_APP_CONCURRENCY="20")
    web.call("ocr")
    await harness.until(lambda: len(large.app.requests) == 1)
    large.app.respond_with(200, after=0.1)
    await web.call("ocr")

    for _ in range(5):
        with suppress(TimeoutError):
            await asyncio.wait_for(web.call("ocr"), timeout=0.02)
    await asyncio.sleep(1)

    assert (await web.call("ocr", headers={"Meshq-Timeout": "800ms"})).status == 200


async def test_ejected_instance_gets_no_backlog_before_the_caller_sees_a_pause_end(harness: Harness) -> None:
    healthy = await start(harness)
    broken = await start(harness)
    broken.app.respond_with(500)
    web = await harness.start_client("web")
    await get_instances(web, 30)
    await harness.registry.pause_service("ocr", "", "migration", None)
    await harness.sync()
    calls = [web.call("ocr", "POST /") for _ in range(10)]
    await harness.settle()

    with harness.faults.latency("registry", 0.5, web), harness.faults.latency("registry", 0.1, healthy):
        await harness.registry.resume_service("ocr", "")
        statuses = Counter(response.status for response in await asyncio.gather(*calls))

    assert statuses[200] >= 9, "only a probe may fail"


async def test_instance_that_stays_broken_after_a_shared_outage_is_ejected(harness: Harness) -> None:
    recovered = await start(harness)
    broken = await start(harness)
    web = await harness.start_client("web")
    for pod in (recovered, broken):
        pod.app.respond_with(500)
    for _ in range(100):
        await web.call("ocr")

    recovered.app.respond_with(200)
    statuses = [(await web.call("ocr")).status for _ in range(50)]

    assert statuses[-20:] == [200] * 20


async def test_broken_instance_is_ejected_although_its_registration_has_expired(harness: Harness) -> None:
    await start(harness)
    broken = await start(harness)
    web = await harness.start_client("web")
    await harness.set_route("ocr", fastPath=False)

    with harness.faults.outage("registry", broken):
        await asyncio.sleep(60)
        broken.app.respond_with(500)
        await get_instances(web, 40)

    assert 5 <= len(broken.app.requests) <= 8


async def test_instance_with_4xx_errors_is_ejected_although_its_registration_has_expired(harness: Harness) -> None:
    await start(harness, seconds=0.1, MESHQ_APP_CONCURRENCY="1")
    broken = await start(harness)
    web = await harness.start_client("web")

    with harness.faults.outage("registry", broken):
        await asyncio.sleep(60)
        broken.app.respond_with(404)
        await asyncio.gather(*(get_instances(web, 50) for _ in range(4)))

    assert 0 < len(broken.app.requests) <= 120  # half of the calls, plus those needed for detection


async def test_success_of_a_call_from_before_the_ejection_readmits_no_instance(harness: Harness) -> None:
    broken = await start(harness, seconds=5)
    web = await harness.start_client("web")
    healthy = await start(harness, seconds=5)
    slow_calls = []
    for _ in range(2):  # one for each instance
        slow_calls.append(web.call("ocr"))
        await harness.settle()
    broken.app.respond_with(500)
    healthy.app.respond_with(200)
    assert (await get_instances(web, 30)).count(broken.instance) == 5
    assert [(await call).status for call in slow_calls] == [200, 200]

    assert (await get_instances(web, 30)).count(broken.instance) == 1  # the probe


async def test_success_of_a_call_from_before_the_fault_does_not_delay_the_ejection(harness: Harness) -> None:
    broken = await start(harness, seconds=5)
    web = await harness.start_client("web")
    slow_call = web.call("ocr")
    await harness.settle()
    broken.app.respond_with(500)
    await asyncio.sleep(1)
    await get_instances(web, 4)
    assert (await slow_call).status == 200
    await start(harness)

    assert (await get_instances(web, 30)).count(broken.instance) == 1


async def test_ejected_instance_is_probed_ever_less_often_and_returns_when_it_recovers(harness: Harness) -> None:
    failing, _, web = await start(harness), await start(harness), await harness.start_client("web")
    failing.app.respond_with(500)
    await get_instances(web, 60)
    assert len(failing.app.requests) == 5

    for seconds, probe_count in ((1.5, 0), (1, 1), (3, 1), (1.5, 2)):
        await asyncio.sleep(seconds)
        await get_instances(web, 30)
        assert len(failing.app.requests) == 5 + probe_count

    failing.app.respond_with(200)
    await asyncio.sleep(9)
    assert (await get_instances(web, 60)).count(failing.instance) > 10
    assert await web.metric("meshq_outlier_ejections_total") == 3

    await asyncio.sleep(90)
    failing.app.respond_with(500)
    await get_instances(web, 60)
    failing.app.respond_with(200)
    await asyncio.sleep(2.5)
    assert failing.instance in await get_instances(web, 30), "the earlier ejections are forgotten"


@pytest.mark.parametrize(
    ("statuses", "policy", "ejected_count"),
    [
        ((500, 500, 200, 200), {}, 2),
        ((500, 500, 200), {}, 2),
        ((500, 500, 500, 200), {}, 3),
        ((500, 500, 500), {}, 0),
        ((500,), {}, 0),
        ((404, 200), {}, 1),
        ((404, 404), {}, 0),
        ((500, 200), {"outlierDetection": False}, 0),
    ],
)
async def test_ejection_needs_one_healthy_sibling(
    harness: Harness, statuses: tuple[int, ...], policy: dict[str, Any], ejected_count: int
) -> None:
    for status in statuses:
        (await start(harness)).app.respond_with(status)
    web = await harness.start_client("web")
    await harness.set_route("ocr", **policy)
    await get_instances(web, 80)

    assert len(set(await get_instances(web, 50))) == len(statuses) - ejected_count


@pytest.mark.parametrize("has_redis", [True, False])
async def test_ejection_outlasts_a_broker_failover_of_the_healthy_instance(harness: Harness, has_redis: bool) -> None:
    healthy = await start(harness)
    broken = await start(harness)
    broken.app.respond_with(500)
    web = await harness.start_client("web")
    await set_split(harness, 0)
    if not has_redis:
        harness.faults.outage("registry")
        await asyncio.sleep(10)
    await get_instances(web, 40)

    calls = []
    with harness.faults.lose_messages(healthy):
        for _ in range(16):
            calls.append(web.call("ocr", "POST /"))
            await asyncio.sleep(0.5)

    statuses = Counter(response.status for response in await asyncio.gather(*calls))
    assert statuses == {200: 14, 500: 2}, "only the probes after 2 s and 6 s fail"


async def test_burst_is_spread_evenly_and_open_streams_count_as_load(harness: Harness) -> None:
    pods = [await harness.start("ocr") for _ in range(4)]
    web = await harness.start_client("web")
    for pod in pods:
        pod.app.handler = lambda request: request.transport.write(STREAM_HEAD)

    for _ in range(8):
        web.call("ocr")
    await asyncio.sleep(1)
    assert [len(pod.app.requests) for pod in pods] == [2] * 4
    for _ in range(12):
        web.call("ocr")
        await asyncio.sleep(0.1)
    assert [len(pod.app.requests) for pod in pods] == [5] * 4


@pytest.mark.parametrize(("ended_by", "is_ejected"), [("app", True), ("client", False)])
async def test_stream_that_ends_early_is_a_failure_unless_its_client_has_left(
    harness: Harness, ended_by: str, is_ejected: bool
) -> None:
    await start(harness)
    streaming = await harness.start("ocr")
    streaming.app.handler = lambda request: request.transport.write(STREAM_HEAD)
    web = await harness.start_client("web")

    while len(streaming.app.requests) < 6:
        call = web.call("ocr", "POST /")
        await asyncio.sleep(0.2)
        for request in streaming.app.in_flight:
            request.reset() if ended_by == "app" else call.cancel()
        await asyncio.gather(call, return_exceptions=True)

    assert bool(await web.metric("meshq_outlier_ejections_total")) is is_ejected


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("absence", ["pause", "drain", "crash"])
async def test_calls_wait_instead_of_reaching_a_subset_with_weight_0(
    harness: Harness, absence: str, fast_path: bool
) -> None:
    stable, canary = await start(harness, "1.0.0"), await start(harness, "1.1.0")
    web = await harness.start_client("web")
    subsets = [{"match": {"version": "1.0.0"}, "weight": 100}, {"match": {"version": "1.1.0"}, "weight": 0}]
    await harness.set_route("ocr", split=subsets, fastPath=fast_path)
    if absence == "crash":
        await stable.kill()
    else:
        assert (await stable.api(f"POST /v1/self/{absence}")).status < 300

    calls = [web.call("ocr") for _ in range(3)]
    await asyncio.sleep(20)
    await start(harness, "1.0.0")

    assert ([(await call).status for call in calls], canary.app.requests) == ([200] * 3, [])


async def test_calls_that_were_waiting_before_a_split_do_not_reach_weight_0(harness: Harness) -> None:
    await start(harness, STABLE, 0.1, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    calls = [web.call("ocr") for _ in range(200)]  # more than one caller puts into the queue
    await asyncio.sleep(0.5)

    await set_split(harness, 0)
    canary = await start(harness, CANARY)

    assert ({(await call).status for call in calls}, len(canary.app.requests)) == ({200}, 0)


async def test_failing_canary_keeps_its_share(harness: Harness) -> None:
    _, canary, web = await start(harness), await start(harness, CANARY), await harness.start_client("web")
    canary.app.respond_with(500)
    await set_split(harness, 50)
    assert (await get_instances(web, 80)).count(canary.instance) > 20


# --- session affinity -------------------------------------------------------------------------------------------------


async def test_sessions_move_only_to_a_new_replica_or_from_one_that_is_not_ready(harness: Harness) -> None:
    async def locate_sessions() -> list[str]:
        await harness.sync()
        return [(await get_instances(web, 1, headers={"X-Session": str(number)}))[0] for number in range(60)]

    pods, web = [await start(harness) for _ in range(3)], await harness.start_client("web")
    await harness.set_route("ocr", affinity="header:X-Session")
    before = await locate_sessions()
    assert set(before) == {pod.instance for pod in pods}

    added = await start(harness)
    moved = [new for old, new in zip(before, await locate_sessions(), strict=True) if new != old]
    assert set(moved) == {added.instance}
    assert len(moved) <= 30

    await added.api("POST /v1/self/pause")
    assert await locate_sessions() == before


async def test_calling_instance_moves_only_when_its_instance_is_not_ready(harness: Harness) -> None:
    async def locate_callers() -> list[str]:
        await harness.sync()
        return [(await get_instances(caller, 1))[0] for caller in callers]

    first = await start(harness)
    callers = [await harness.start_client("web") for _ in range(4)]
    await harness.set_route("ocr", affinity="client")
    await locate_callers()

    second = await start(harness)
    assert set(await locate_callers()) == {first.instance}

    await first.api("POST /v1/self/pause")
    assert set(await locate_callers()) == {second.instance}

    await first.api("POST /v1/self/resume")
    assert set(await locate_callers()) == {second.instance}


@pytest.mark.parametrize("fast_path", [True, False])
async def test_client_waits_for_its_instance_while_others_are_idle(harness: Harness, fast_path: bool) -> None:
    pods = [await start(harness, seconds=1, MESHQ_APP_CONCURRENCY="1") for _ in range(3)]
    web = await harness.start_client("web")
    await harness.set_route("ocr", affinity="client", fastPath=fast_path)

    await send(web, "call", 10)

    assert sorted(count_requests(pods)) == [0, 0, 10]


async def test_session_outlasts_a_reconnection_but_leaves_an_instance_that_could_not_deregister(
    harness: Harness,
) -> None:
    first = await start(harness)
    web = await harness.start_client("web")
    await harness.set_route("ocr", affinity="client")
    await web.call("ocr")
    second = await start(harness)

    with harness.faults.outage("broker", first):
        call = web.call("ocr")
        await asyncio.sleep(1)
    await call
    assert not second.app.requests

    with harness.faults.outage("registry", first):
        await first.terminate()
    assert (await web.call("ocr", "POST /", headers={"Meshq-Timeout": "4s"})).status == 200


async def test_session_that_waits_in_the_queue_reaches_its_instance(harness: Harness) -> None:
    pods, web = [await start(harness) for _ in range(3)], await harness.start_client("web")
    await harness.set_route("ocr", affinity="client")
    (instance,) = await get_instances(web, 1)

    with harness.faults.outage("broker", web):
        calls = [web.call("ocr", "POST /") for _ in range(10)]
        await asyncio.sleep(1)

    assert {response.status for response in await asyncio.gather(*calls)} == {200}
    assert {pod.instance for pod in pods if pod.app.requests} == {instance}


# --- calls that wait at their caller ------------------------------------------------------------------------------------


async def test_selector_reaches_a_busy_canary_with_weight_0_that_runs_alone(harness: Harness) -> None:
    await start(harness, CANARY, 0.2, MESHQ_APP_CONCURRENCY="1")
    web = await harness.start_client("web")
    await set_split(harness, 0)
    await send(web, "call", 4, f"ocr@{CANARY}")


async def test_high_priority_call_overtakes_those_waiting_at_the_caller(harness: Harness) -> None:
    pods = [await start(harness, version, 0.5, MESHQ_APP_CONCURRENCY="1") for version in (STABLE, CANARY)]
    web = await harness.start_client("web")
    await set_split(harness, 0)
    backlog = harness.spawn(send(web, "call", 30))
    await harness.until(lambda: len(pods[0].app.requests) > 1)

    await web.call("ocr", headers={"Meshq-Priority": "high"})

    assert len(pods[0].app.requests) < 10
    await backlog


@pytest.mark.parametrize("restriction", ["split", "affinity"])
async def test_calls_continue_when_their_instance_is_replaced_during_a_registry_outage(
    harness: Harness, restriction: str
) -> None:
    pods = [await start(harness, version) for version in (STABLE, CANARY)]
    web = await harness.start_client("web")
    await (set_split(harness, 0) if restriction == "split" else harness.set_route("ocr", affinity="client"))
    (instance,) = await get_instances(web, 1)

    with harness.faults.outage("registry", web):
        await asyncio.sleep(20)
        await next(pod for pod in pods if pod.instance == instance).terminate()
        await start(harness)
        await send(web, "call", 10)
