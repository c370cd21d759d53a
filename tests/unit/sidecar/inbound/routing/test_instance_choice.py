"""Jobs and events go to the instances that can run them: past broken and full ones, and across all partitions."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence

import pytest

from meshq.core.protocol import topology
from meshq.core.traffic.partitions import assign_owners
from tests.support.harness import AppRequest, Harness, Pod

KEYS = list({topology.get_partition(str(n)): str(n) for n in range(100)}.values())
"""One ordering key for each partition."""
ORDERED = {"MESHQ_ORDERED": "1", "MESHQ_SUBSCRIBE": "scans:scanned=/event:ordered"}


async def start(
    harness: Harness,
    version: str = "1.0.0",
    *,
    status: int = 200,
    seconds: float = 0.1,
    slots: int = 1,
    **settings: str,
) -> Pod:
    pod = harness.create("ocr", version, app=True, MESHQ_APP_CONCURRENCY=str(slots), **settings)
    pod.app.respond_with(status, after=seconds)
    await pod.app.start()
    await pod.start()
    await harness.until(pod.is_ready)
    await harness.sync()
    return pod


async def send(web: Pod, count: int, path: str = "/") -> None:
    for _ in range(count):
        await web.send("ocr", f"POST {path}")


async def send_ordered(web: Pod, rounds: int, kind: str = "job") -> None:
    for number in range(rounds):
        for key in KEYS:
            headers = {"Meshq-Key": key, "X-Key": key, "X-Number": str(number)}
            await (web.send("ocr", headers=headers) if kind == "job" else web.publish("scanned", headers=headers))


def list_requests(pods: Sequence[Pod], path: str = "") -> list[AppRequest]:
    requests = [request for pod in pods for request in pod.app.requests if path in ("", request.target)]
    return sorted(requests, key=lambda request: request.received_at)


# --- failing instances ------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_instance_that_fails_beside_a_healthy_sibling_takes_only_trials_until_it_recovers(
    harness: Harness,
) -> None:
    healthy = await start(harness, seconds=1, MESHQ_RETRY="2:1s")
    broken = await start(harness, status=500, seconds=0, MESHQ_RETRY="2:1s")
    await send(healthy, count=20)
    await harness.until(lambda: len(healthy.app.requests) == 20)

    assert {request.attempt for request in broken.app.requests} == {1}, "a last retry is never a trial"
    assert "keeps failing while other instances do not" in (await harness.cli("instances")).out
    assert "keep failing on 1 instance of ocr@1" in (await harness.cli("check")).out

    broken.app.respond_with(200, after=1)
    await asyncio.sleep(30)
    await send(healthy, count=4)
    await asyncio.sleep(2)
    assert (await broken.status())["circuit"] == "closed"


async def test_long_job_shows_a_siblings_recovery_before_it_succeeds(harness: Harness) -> None:
    recovered = await start(harness, status=500, MESHQ_RETRY="2:1h")
    broken = await start(harness, status=500, MESHQ_RETRY="2:1h")
    await send(recovered, count=40)
    await asyncio.sleep(5)
    recovered.app.respond_with(200, after=60)
    await send(recovered, count=2)
    await asyncio.sleep(10)

    await send(recovered, count=20, path="/later")
    await asyncio.sleep(5)

    assert len(list_requests([broken], "/later")) < 5


@pytest.mark.slow
async def test_instance_that_stays_broken_after_a_shared_outage_yields_to_a_recovered_sibling(harness: Harness) -> None:
    recovered = await start(harness, status=500, MESHQ_RETRY="2:1h")
    broken = await start(harness, status=500, MESHQ_RETRY="2:1h")
    await send(recovered, count=40)
    await asyncio.sleep(5)

    recovered.app.respond_with(200, after=0.1)
    await send(recovered, count=60, path="/later")
    await asyncio.sleep(10)

    assert len(list_requests([broken], "/later")) < 15


async def test_long_job_from_before_the_fault_does_not_readmit_an_outlier(harness: Harness) -> None:
    broken = await start(harness, seconds=20, slots=2, MESHQ_RETRY="2:1h")
    await send(broken, count=1)
    await harness.until(lambda: len(broken.app.requests) == 1)
    broken.app.respond_with(500)
    healthy = await start(harness, seconds=5, MESHQ_RETRY="2:1h")

    await send(healthy, count=40, path="/later")
    await asyncio.sleep(25)

    assert 10 <= len(list_requests([broken], "/later")) < 20


async def test_last_retries_do_not_keep_a_recovered_instance_idle(harness: Harness) -> None:
    healthy = await start(harness, seconds=5, MESHQ_RETRY="2:1s")
    recovered = await start(harness, status=500, seconds=0, MESHQ_RETRY="2:1s")
    await send(healthy, count=11)
    await asyncio.sleep(3)
    recovered.app.respond_with(200)
    await harness.until(lambda: len(healthy.app.requests) == 11)

    await send(healthy, count=3, path="/later")
    await asyncio.sleep(5)

    assert list_requests([recovered], "/later")


async def test_jobs_that_fail_everywhere_do_not_delay_others(harness: Harness) -> None:
    pods = [await start(harness, status=500, MESHQ_RETRY="2:1h") for _ in range(2)]
    await send(pods[0], count=60)
    await send(pods[0], count=1, path="/good")
    await asyncio.sleep(4)
    assert list_requests(pods, "/good")


async def test_circuit_that_500s_have_opened_closes_without_a_healthy_sibling(harness: Harness) -> None:
    sibling = await start(harness, seconds=25, MESHQ_RETRY="2:1h")
    broken = await start(harness, status=500, MESHQ_RETRY="2:1h")
    await send(sibling, count=25)
    await asyncio.sleep(5)
    assert (await broken.status())["circuit"] == "open"

    await sibling.api("POST /v1/self/pause")
    await harness.sync()

    assert (await broken.status())["circuit"] == "closed"


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["none", "no subscription", "no broker", "no capacity"])
async def test_only_an_instance_that_can_consume_the_queue_is_a_healthy_sibling(
    harness: Harness, obstacle: str
) -> None:
    settings = {"MESHQ_SUBSCRIBE": "scans:scanned=/event", "MESHQ_RETRY": "2:1h"}
    other = await start(harness, seconds=20, **({} if obstacle == "no subscription" else settings))
    pod = await start(harness, "1.0.1", status=500, **settings)
    if obstacle == "no broker":
        harness.faults.outage("broker", other)
    elif obstacle == "no capacity":
        await other.api("PATCH /v1/self", json={"capacity": 0})

    for _ in range(20):
        await pod.publish("scanned")
    await asyncio.sleep(3)

    assert (await pod.status())["circuit"] == ("open" if obstacle == "none" else "closed")


async def test_registry_outage_neither_makes_nor_readmits_an_outlier(harness: Harness) -> None:
    pods = [await start(harness, status=status, MESHQ_RETRY="2:1h") for status in (200, 500)]
    await send(pods[0], count=30)
    await asyncio.sleep(5)
    harness.faults.outage("registry")
    await asyncio.sleep(10)

    pods[0].app.respond_with(500, after=0.1)
    await send(pods[0], count=20)
    await asyncio.sleep(3)

    assert [await pod.metric("meshq_circuit_open") for pod in pods] == [0, 1]


# --- messages that cannot start ---------------------------------------------------------------------------------------


async def test_poison_candidates_wait_visibly_and_leave_the_other_slots_to_new_jobs(harness: Harness) -> None:
    pod = await start(harness, seconds=600, slots=4, MESHQ_APP_TIMEOUT="1h")
    web = await harness.start_client("web")
    await send(web, count=4, path="/old")
    await asyncio.sleep(3)
    pod.app.crash()
    await asyncio.sleep(10)
    assert len(pod.app.in_flight) == 4, "one crash makes no job a poison candidate"
    pod.app.crash()
    await asyncio.sleep(10)
    await send(web, count=3, path="/new")
    await asyncio.sleep(10)

    assert sorted(request.target for request in pod.app.in_flight) == ["/new", "/new", "/new", "/old"]
    jobs = (await harness.cli("jobs", "list", "--state", "queued", "-o", "json")).json()
    assert ["repeated crashes" in job["limit"] for job in jobs] == [True] * 3


async def test_redelivery_of_a_running_long_job_leaves_the_free_slot_usable(harness: Harness) -> None:
    pod = await start(harness, seconds=600, slots=2, MESHQ_APP_TIMEOUT="1h")
    await send(pod, count=1, path="/running")
    await asyncio.sleep(10)
    with harness.faults.outage("broker", pod):
        await asyncio.sleep(2)

    await send(pod, count=1, path="/new")
    await asyncio.sleep(5)

    assert [request.target for request in pod.app.in_flight] == ["/running", "/new"]


async def test_duplicate_that_waits_for_its_original_does_not_block_other_jobs(harness: Harness) -> None:
    pod = await start(harness, seconds=600, slots=2, MESHQ_APP_TIMEOUT="1h")
    for _ in range(2):
        await pod.send("ocr", "POST /original", headers={"Idempotency-Key": "a"})
    await send(pod, count=1, path="/other")
    await asyncio.sleep(8)
    assert [request.target for request in pod.app.in_flight] == ["/original", "/other"]


async def test_keyed_job_leaves_an_instance_that_cannot_reach_the_store(harness: Harness) -> None:
    isolated = await start(harness)
    web = await harness.start_client("web")
    harness.faults.outage("store", isolated)
    await web.send("ocr", headers={"Idempotency-Key": "a"})
    healthy = await start(harness)

    [request] = await harness.until(lambda: healthy.app.requests)
    assert request.attempt == 1


async def test_instance_that_calls_have_filled_gives_its_jobs_to_an_idle_one(harness: Harness) -> None:
    full = await start(harness, seconds=20)
    web = await harness.start_client("web")
    call = web.call("ocr")
    await asyncio.sleep(0.5)
    await send(web, count=1)
    await asyncio.sleep(8)
    assert await full.metric("meshq_requeued_total") == 0, "without another consumer, the job keeps its place"

    idle = await start(harness)
    await asyncio.sleep(5)
    assert len(idle.app.requests) == 1

    await idle.stop()
    await call
    await send(web, count=1)
    await asyncio.sleep(2)
    assert len(full.app.requests) == 2


# --- partitions -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("instance_count", range(1, 11))
def test_partitions_are_divided_evenly(instance_count: int) -> None:
    instance_ids = frozenset(f"ocr-{n}" for n in range(instance_count))
    shares = [assign_owners(7, instance_ids).count(instance_id) for instance_id in instance_ids]
    assert max(shares) - min(shares) <= 1


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seconds"), [("job", 1), ("event", 5)])
async def test_scaling_out_and_in_keeps_the_order_and_uses_every_instance(
    harness: Harness, kind: str, seconds: int
) -> None:
    pods = [await start(harness, seconds=seconds, **ORDERED)]
    await send_ordered(await harness.start_client("web"), rounds=12, kind=kind)

    pods += [await start(harness, seconds=seconds, **ORDERED) for _ in range(3)]
    await asyncio.sleep(14)
    count_before = len(list_requests(pods))
    await asyncio.sleep(4 * seconds)
    assert len(list_requests(pods)) - count_before >= 15

    await asyncio.gather(*[pod.terminate() for pod in pods[1:]])
    await harness.until(lambda: len(list_requests(pods)) >= 12 * len(KEYS))
    numbers = defaultdict(list)
    for request in list_requests(pods):
        numbers[request.headers["X-Key"]].append(int(request.headers["X-Number"]))
    assert numbers == {key: list(range(12)) for key in KEYS}


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["no ordered queues", "no broker", "no capacity"])
async def test_instances_that_cannot_consume_partitions_get_none(harness: Harness, obstacle: str) -> None:
    others = [await start(harness, **({} if obstacle == "no ordered queues" else ORDERED)) for _ in range(3)]
    pod = await start(harness, **ORDERED)
    for other in others:
        if obstacle == "no broker":
            harness.faults.outage("broker", other)
        elif obstacle == "no capacity":
            await other.api("PATCH /v1/self", json={"capacity": 0})

    await send_ordered(pod, rounds=1)
    await asyncio.sleep(4)

    assert len(pod.app.requests) == len(KEYS)


@pytest.mark.slow
async def test_failing_instance_loses_its_partitions_until_it_recovers(harness: Harness) -> None:
    healthy = await start(harness, **ORDERED)
    broken = await start(harness, status=500, **ORDERED)
    await send_ordered(healthy, rounds=2)
    await harness.until(lambda: len(healthy.app.requests) == 2 * len(KEYS))

    broken.app.respond_with(200)
    broken.app.requests.clear()
    await asyncio.sleep(60)
    await send_ordered(healthy, rounds=1)
    await asyncio.sleep(3)
    assert len(broken.app.requests) == len(KEYS) // 2


async def test_failing_instance_gets_an_ordered_trial_when_its_pause_ends(harness: Harness) -> None:
    recovered = await start(harness, status=503, seconds=0, MESHQ_RETRY="2:1h", **ORDERED)
    await send(recovered, count=10)
    await harness.until(lambda: recovered.metric("meshq_circuit_open"))
    recovered.app.respond_with(200)
    await start(harness, **ORDERED)
    await asyncio.sleep(2)

    await send_ordered(recovered, rounds=1, kind="event")
    await asyncio.sleep(3)

    assert len(list_requests([recovered], "/event")) == len(KEYS) // 2


async def test_later_event_waits_for_one_that_runs_on_an_instance_without_the_broker(harness: Harness) -> None:
    pods = [await start(harness, seconds=25, **ORDERED) for _ in range(2)]
    for _ in range(2):
        await pods[0].publish("scanned", headers={"Meshq-Key": "a"})
    await harness.settle()
    other, holder = sorted(pods, key=lambda pod: len(pod.app.requests))
    other.app.respond_with(200)

    with harness.faults.outage("broker", holder):
        await harness.until(lambda: not holder.app.in_flight)
        assert not other.app.requests
        await asyncio.sleep(15)
        assert len(other.app.requests) == 1, "the first event has succeeded, and is not repeated"


@pytest.mark.parametrize("kind", ["job", "event"])
@pytest.mark.parametrize("symptom", ["timeout", "health check"])
async def test_message_in_which_the_app_hangs_holds_up_only_its_own_key(
    harness: Harness, kind: str, symptom: str
) -> None:
    timeout = "5s" if symptom == "timeout" else "1h"
    hanging = await start(harness, MESHQ_APP_TIMEOUT=timeout, MESHQ_APP_HEALTH="/health", **ORDERED)
    hanging.app.handler = None  # it never responds
    key, other_key = [key for key in map(str, range(100)) if topology.get_partition(key) == 0][:2]
    for number, each_key in enumerate([key, key, other_key]):
        headers = {"Meshq-Key": each_key, "X-Number": str(number)}
        await (hanging.send("ocr", headers=headers) if kind == "job" else hanging.publish("scanned", headers=headers))
    first = await hanging.app.next_request()
    first.ignore_disconnect()
    healthy = await start(harness, **ORDERED)
    if symptom == "health check":
        hanging.app.health_status = 503

    await asyncio.sleep(30)
    assert [request.headers["X-Number"] for request in healthy.app.requests] == ["2"]
    first.respond(204)
    await asyncio.sleep(15)
    assert [request.headers["X-Number"] for request in list_requests([hanging, healthy])] == ["0", "2", "1"]


async def test_slow_job_postpones_the_handover_instead_of_blocking_its_partition(harness: Harness) -> None:
    first = await start(harness, seconds=600, slots=16, MESHQ_APP_TIMEOUT="1h", **ORDERED)
    await send_ordered(first, rounds=1)
    await harness.settle()
    first.app.respond_with(200)
    await start(harness, **ORDERED)

    for number in range(20):
        await first.send("ocr", "POST /fast", headers={"Meshq-Key": f"other-{number}"})
    await asyncio.sleep(4)

    assert len(list_requests([first], "/fast")) == 20


async def test_partition_moves_to_the_release_that_its_oldest_job_selects(harness: Harness) -> None:
    pods = [await start(harness, version, **ORDERED) for version in ("1.0.0", "1.0.0", "1.0.1")]
    split = [{"match": {"version": "1.0.0"}, "weight": 1}, {"match": {"version": "1.0.1"}, "weight": 0}]
    await harness.set_route("ocr", split=split)

    for number, address in enumerate(["ocr", "ocr@1.0.1"] * 2):
        await pods[0].send(address, f"POST /{number}", headers={"Meshq-Key": "a"})
    await asyncio.sleep(5)

    assert [request.target for request in list_requests(pods)] == ["/0", "/1", "/2", "/3"]
    assert [request.target for request in pods[2].app.requests] == ["/1", "/3"]


async def test_copy_of_a_finished_job_does_not_wait_for_its_release(harness: Harness) -> None:
    old = await start(harness, **ORDERED)
    web = await harness.start_client("web")
    await web.send("ocr@1.0.0", headers={"Meshq-Key": "a"})
    await asyncio.sleep(1)
    await old.terminate()
    new = await start(harness, "1.1.0", **ORDERED)

    await harness.publish_raw(web.broker.published[-1], user="web")
    await web.send("ocr", "POST /next", headers={"Meshq-Key": "a"})
    await asyncio.sleep(5)

    assert [request.target for request in new.app.requests] == ["/next"]


async def test_partition_with_a_slow_job_continues_after_the_circuit_has_closed(harness: Harness) -> None:
    pod = await start(harness, seconds=600, slots=16, MESHQ_APP_TIMEOUT="1h", MESHQ_RETRY="2:1h", **ORDERED)
    await send_ordered(pod, rounds=1)
    await harness.settle()
    pod.app.respond_with(503)
    await send(pod, count=10)
    await harness.until(lambda: pod.metric("meshq_circuit_open"))

    pod.app.respond_with(200)
    for number in range(3):
        await pod.send("ocr", f"POST /{number}", headers={"Meshq-Key": "other"})
    await asyncio.sleep(5)

    assert [request.target for request in pod.app.requests[-3:]] == ["/0", "/1", "/2"]
