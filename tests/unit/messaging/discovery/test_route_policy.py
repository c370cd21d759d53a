"""Version routing at the caller's sidecar: selectors, and the route policy's effect on calls."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import quote

import pytest

from meshq.core.protocol import topology
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import decode
from meshq.interfaces import PublishOutcome
from tests.support.harness import Harness, Pod, Response

Headers = dict[str, str]
ASYNC = {"Meshq-Async": "1"}
both_kinds = pytest.mark.parametrize("kind", [{}, ASYNC], ids=["call", "durable"])


async def start_versions(harness: Harness, *versions: str, **settings: str) -> list[Pod]:
    """Start these versions of `orders`, which respond with 200, and then their caller `checkout`."""
    pods = [await harness.start("orders", version, **settings) for version in versions]
    for pod in pods:
        pod.app.respond_with(200)
    return [*pods, await harness.start_client("checkout")]


async def pause(harness: Harness, pod: Pod) -> None:
    await pod.api("POST /v1/self/pause")
    await harness.settle()
    await harness.sync()


async def routed_to(pod: Pod, address: str = "orders", headers: Mapping[str, str] = {}) -> int | str:
    """Make a call, and return the major version that got it, or the error code."""
    response = await pod.call(quote(address, safe="@"), headers=headers)
    if response.error:
        return response.error
    if response.status == 202:
        return int(response.json()["topic"].removeprefix("orders.v"))
    return int(response.headers["Meshq-Served-By"].split("/")[1].split(".")[0])


async def route_all(pod: Pod, requests: list[Headers]) -> list[int | str]:
    return await asyncio.gather(*(routed_to(pod, headers=headers) for headers in requests))


# --- selectors --------------------------------------------------------------------------------------------------------


@both_kinds
async def test_version_selector_in_the_address_overrides_route_weights(harness: Harness, kind: Headers) -> None:
    *_, checkout = await start_versions(harness, "1.4.0", "2.3.0", "3.0.0")
    await harness.set_route("orders", weights={1: 1})
    expected = {
        "orders": 1,
        "orders@2": 2,
        "orders@latest": 3,
        "orders@^2.1": 2,
        "orders@~1.4": 1,
        "orders@2.3.0": 2,
        "orders@>=2": 3,
        "orders@<3": 2,
        "orders@^2.4": "no-such-version",
        "orders@4": "no-such-version",
        "orders@?": "bad-address",
    }

    assert {address: await routed_to(checkout, address, kind) for address in expected} == expected
    assert await routed_to(checkout, "orders@1", kind | {"Meshq-Version": "2"}) == 2


@both_kinds
async def test_version_range_selector_is_included_in_the_message(harness: Harness, kind: Headers) -> None:
    """An older instance may start before the message is delivered, and must be able to decline it."""
    _, checkout = await start_versions(harness, "1.4.0")

    for address in ("orders@^1.2", "orders@1", "orders"):
        await routed_to(checkout, address, kind)

    sent = [each for publication in checkout.broker.published for each in decode(publication.body)]
    shown = [(each.selector, each.unversioned) for each in sent if isinstance(each, Request)]
    assert shown == [("^1.2", False), ("", False), ("", True)]


async def test_new_major_version_gets_unversioned_calls_only_once_it_is_current(harness: Harness) -> None:
    _, checkout = await start_versions(harness, "1.0.0")
    assert await routed_to(checkout) == 1
    (await harness.start("orders", "2.0.0")).app.respond_with(200)

    assert [await routed_to(checkout, address) for address in ("orders", "orders@latest")] == [1, 2]
    await harness.set_route("orders", current=2)
    assert await routed_to(checkout) == 2


# --- weights and stickiness -------------------------------------------------------------------------------------------


@pytest.mark.slow
@both_kinds
async def test_calls_are_split_between_versions_in_proportion_to_their_weights(harness: Harness, kind: Headers) -> None:
    *_, checkout = await start_versions(harness, "1.0.0", "2.0.0", "3.0.0")

    await harness.set_route("orders", weights={1: 80, 2: 20, 3: 0})
    counts = Counter(await route_all(checkout, [kind] * 100))
    await harness.set_route("orders", weights={1: 0, 2: 1})

    assert (set(counts), counts[2]) == ({1, 2}, pytest.approx(20, abs=13))
    assert await route_all(checkout, [kind] * 10) == [2] * 10


async def test_weight_of_a_version_that_never_existed_is_ignored(harness: Harness) -> None:
    _, checkout = await start_versions(harness, "1.0.0")

    await harness.set_route("orders", weights={1: 1, 7: 99})
    assert await route_all(checkout, [{}] * 5) == [1] * 5
    await harness.set_route("orders", weights={7: 1})
    assert await routed_to(checkout) == "no-such-version"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "weaker"), [("X-User", "Meshq-Key"), ("Meshq-Key", "Idempotency-Key"), ("Idempotency-Key", "X-Other")]
)
async def test_equal_sticky_header_values_select_the_same_version_on_every_sidecar(
    harness: Harness, header: str, weaker: str
) -> None:
    *_, checkout = await start_versions(harness, "1.0.0", "2.0.0", MESHQ_ORDERED="1")
    billing = await harness.start_client("billing")
    await harness.set_route("orders", weights={1: 1, 2: 1}, sticky="header:X-User")
    mode = ASYNC if header == "Meshq-Key" else {}
    requests = [mode | {header: f"value-{number}"} for number in range(12)]

    versions = await route_all(checkout, requests)

    assert set(versions) == {1, 2}
    assert (
        await route_all(billing, [ASYNC | headers | {weaker: f"other-{n}"} for n, headers in enumerate(requests)])
        == versions
    )


async def test_raising_the_weight_of_a_version_moves_sticky_sessions_only_to_that_version(harness: Harness) -> None:
    *_, checkout = await start_versions(harness, "1.0.0", "2.0.0")
    requests = [{"X-User": f"user-{number}"} for number in range(30)]

    await harness.set_route("orders", weights={1: 80, 2: 20}, sticky="header:X-User")
    before = await route_all(checkout, requests)
    await harness.set_route("orders", weights={1: 30, 2: 70}, sticky="header:X-User")
    after = await route_all(checkout, requests)

    assert set(zip(before, after, strict=True)) == {(1, 1), (1, 2), (2, 2)}


# --- no ready instance ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@both_kinds
async def test_fallback_is_the_first_listed_version_with_a_ready_instance(harness: Harness, kind: Headers) -> None:
    v1, v2, v3, checkout = await start_versions(harness, "1.0.0", "2.0.0", "3.0.0")
    await harness.set_route("orders", weights={3: 1}, fallback=[1, 2])
    assert await routed_to(checkout, headers=kind) == 3

    await pause(harness, v3)
    assert await routed_to(checkout, headers=kind) == 1
    await pause(harness, v1)
    assert await routed_to(checkout, headers=kind) == 2
    assert await routed_to(checkout, "orders@3", ASYNC) == 3  # the caller chose this version
    await pause(harness, v2)
    assert await routed_to(checkout, headers=ASYNC) == 3

    assert await checkout.metric("meshq_fallbacks_total") == 2


@pytest.mark.parametrize("policy", [{}, {"whenAbsent": "wait", "fallback": [1]}])
async def test_call_waits_in_the_queue_by_default_if_its_version_has_no_ready_instance(
    harness: Harness, policy: dict[str, Any]
) -> None:
    _, v2, checkout = await start_versions(harness, "1.0.0", "2.0.0")
    await harness.set_route("orders", weights={2: 1}, **policy)
    await pause(harness, v2)

    call = harness.spawn(routed_to(checkout))
    await asyncio.sleep(5)
    await v2.api("POST /v1/self/resume")

    assert await call == 2


@pytest.mark.slow
@both_kinds
async def test_calls_get_503_if_no_instance_is_ready_and_the_route_policy_is_to_fail(
    harness: Harness, kind: Headers
) -> None:
    _, v2, checkout = await start_versions(harness, "1.0.0", "2.0.0")
    await harness.set_route("orders", weights={2: 1}, whenAbsent="fail")
    assert await routed_to(checkout, headers=kind) == 2
    await pause(harness, v2)

    for address in ("orders", "orders@2"):
        response = await checkout.call(address, headers=kind)
        assert (response.status, response.error, response.headers["Retry-After"]) == (503, "no-instance", "1")

    assert len(checkout.broker.published) == 1
    assert await routed_to(checkout, "orders@1", kind) == 1
    assert await routed_to(checkout, "orders@9", kind) == "no-such-version"


async def test_calls_are_queued_and_counted_if_every_instance_is_unhealthy(harness: Harness) -> None:
    orders, checkout = await start_versions(harness, "1.0.0")
    orders.app.stop()
    await harness.until(lambda: orders.metric("meshq_service_panic"))
    await harness.sync()

    await checkout.send("orders")
    response = await checkout.call("orders", headers={"Meshq-Timeout": "1s"})

    assert (response.error, "unhealthy" in response.json()["detail"]) == ("deadline", True)
    assert await checkout.metric("meshq_panic_mode_calls_total") == 2


# --- allow, timeout and deprecation -----------------------------------------------------------------------------------


@both_kinds
async def test_caller_outside_the_allow_list_is_denied_before_anything_is_sent(harness: Harness, kind: Headers) -> None:
    _, checkout = await start_versions(harness, "1.0.0")
    await harness.set_route("orders", allow=["gateway"])

    for address in ("orders", "orders@1", "orders@latest", "orders@^1"):
        assert await routed_to(checkout, address, kind) == "denied"

    assert not checkout.broker.published
    assert await checkout.metric("meshq_outbound_requests_total", service="orders", code="denied") == 4
    await harness.set_route("orders", allow=["gateway", "checkout"])
    assert await routed_to(checkout, headers=kind) == 1


async def test_route_policy_timeout_applies_to_calls_that_set_no_timeout(harness: Harness) -> None:
    orders, checkout = await start_versions(harness, "1.0.0")
    await harness.set_route("orders", timeout="2s")
    now = harness.now_ms

    for headers in ({}, {"Meshq-Timeout": "500ms"}, {"Meshq-Timeout": "9s"}, {"Meshq-Deadline": str(now + 700)}):
        await checkout.call("orders", headers=headers)

    assert [int(request.headers["Meshq-Deadline"]) - now for request in orders.app.requests] == [2000, 500, 9000, 700]


DEPRECATED = {1: {"sunset": "2099-01-31", "link": "https://example.com/migrate"}}
LINK = '<https://example.com/migrate>; rel="deprecation"'


def is_deprecated(response: Response) -> bool:
    if "Deprecation" in response.headers:
        assert parsedate_to_datetime(response.headers["Sunset"]).isoformat() == "2099-01-31T00:00:00+00:00"
        assert response.headers["Link"] == LINK
    return "Deprecation" in response.headers


async def test_every_response_from_a_deprecated_version_has_deprecation_headers(harness: Harness) -> None:
    v1, v2, checkout = await start_versions(harness, "1.0.0", "2.0.0")
    since = harness.now_ms // 1000
    await harness.set_route("orders", weights={2: 1}, fallback=[1], deprecated=DEPRECATED)

    assert (await checkout.call("orders@1")).headers["Deprecation"] == f"@{since}"
    assert is_deprecated(await checkout.call("orders@1", headers=ASYNC))
    assert not is_deprecated(await checkout.call("orders"))
    await pause(harness, v2)
    assert is_deprecated(await checkout.call("orders"))
    await pause(harness, v1)
    timeout = await checkout.call("orders@1", headers={"Meshq-Timeout": "1s"})
    assert (timeout.error, is_deprecated(timeout)) == ("deadline", True)


async def test_deprecated_version_keeps_the_sunset_and_link_headers_that_its_app_sets(harness: Harness) -> None:
    orders, checkout = await start_versions(harness, "1.0.0")
    await harness.set_route("orders", deprecated=DEPRECATED)
    sunset = "Mon, 01 Feb 2027 00:00:00 GMT"
    orders.app.respond_with(200, headers={"sunset": sunset, "Link": '</next>; rel="next"'})

    headers = (await checkout.call("orders")).headers

    assert (headers.get_list("Sunset"), headers.get_list("Link")) == ([sunset], ['</next>; rel="next"', LINK])
    assert "Deprecation" in headers


# --- mirroring --------------------------------------------------------------------------------------------------------


async def start_mirror(harness: Harness, percent: int = 100, **settings: str) -> list[Pod]:
    """Start version 1, which gets the calls, version 2, which gets their copies, and the caller."""
    pods = await start_versions(harness, "1.0.0", "2.0.0", **settings)
    await harness.set_route("orders", weights={1: 1}, mirror={"to": 2, "percent": percent})
    return pods


async def mirror_counts(pod: Pod) -> tuple[float, float]:
    await asyncio.sleep(0.1)
    return await pod.metric("meshq_mirrored_total"), await pod.metric("meshq_mirror_dropped_total")


async def test_mirrored_call_has_its_own_id_the_same_deadline_and_no_reply(harness: Harness) -> None:
    v1, v2, checkout = await start_mirror(harness)
    v1.app.respond_with(201, after=0.5)
    headers = {"Meshq-Timeout": "900ms", "Meshq-Priority": "high", "X": "1"}

    response = await checkout.call("orders@%5E1", "POST /a?b", headers=headers, body=b"body")

    (original,), (mirrored,) = v1.app.requests, v2.app.requests
    assert (response.status, await mirror_counts(checkout)) == (201, (1, 0))
    assert (mirrored.method, mirrored.target, mirrored.headers["X"], mirrored.body) == ("POST", "/a?b", "1", b"body")
    assert (mirrored.headers["Meshq-Mirror"], "Meshq-Mirror" in original.headers, mirrored.id != original.id) == (
        "1",
        False,
        True,
    )
    assert mirrored.headers["Meshq-Deadline"] == original.headers["Meshq-Deadline"]
    published = checkout.broker.published[1]
    assert (published.reply_to, published.expiration_ms, published.priority) == ("", 900, 8)


async def test_mirrored_job_has_no_result_or_callback(harness: Harness) -> None:
    v1, v2, _ = await start_mirror(harness)
    billing = await harness.start("billing")
    billing.app.respond_with(200)
    v1.app.respond_with(201, after=1)
    headers = {"Meshq-Async": "wait=5", "Meshq-Callback": "/done", "Meshq-Priority": "high"}

    assert (await billing.call("orders", headers=headers)).status == 201

    assert await mirror_counts(billing) == (1, 0)
    assert (len(v2.app.requests), len(billing.app.requests), v2.broker.published) == (1, 1, [])
    published = billing.broker.published[1]
    (mirrored,) = decode(published.body)
    assert isinstance(mirrored, Request)
    assert (published.routing_key, published.reply_to, published.priority) == ("orders.v2.work", "", 15)
    assert (mirrored.durable_options.callback, mirrored.durable_options.reply_copy_to, mirrored.unversioned) == (
        b"",
        "",
        False,
    )
    assert mirrored.deadline_ms == mirrored.durable_options.accepted_ms + 60_000


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize(("percent", "tolerance"), [(0, 0), (25, 10), (100, 0)])
async def test_only_the_configured_percentage_of_calls_is_mirrored(
    harness: Harness, kind: Headers, percent: int, tolerance: int
) -> None:
    v1, v2, checkout = await start_mirror(harness, percent)
    count = 60 if tolerance else 5

    assert await route_all(checkout, [kind] * count) == [1] * count

    await asyncio.sleep(1)
    assert len(v1.app.requests) == count
    assert len({mirrored.id for mirrored in v2.app.requests}) == pytest.approx(count * percent / 100, abs=tolerance)


@both_kinds
async def test_calls_are_not_mirrored_to_the_called_version_or_to_a_version_that_is_not_ready(
    harness: Harness, kind: Headers
) -> None:
    _, v2, checkout = await start_mirror(harness)

    await checkout.call("orders@2", headers=kind)
    await pause(harness, v2)
    await checkout.call("orders", headers=kind)

    assert (await mirror_counts(checkout), len(checkout.broker.published)) == ((0, 0), 2)


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("obstacle", ["denial", "backlog"])
async def test_rejected_mirror_request_does_not_affect_original_call(
    harness: Harness, kind: Headers, obstacle: str
) -> None:
    _, v2, checkout = await start_mirror(harness)
    if obstacle == "denial":
        await harness.set_route("orders", weights={1: 1}, mirror={"to": 2, "percent": 100}, fastPath=False)
        harness.faults.deny(topology.CALLS_EXCHANGE, f"orders.v2.{'work' if kind else 'call'}")
        await checkout.call("orders@2", headers=kind)
    else:
        await harness.set_route(
            "orders", weights={1: 1}, mirror={"to": 2, "percent": 100}, backlogLimit=0, fastPath=False
        )
        await checkout.call("orders@2", headers=kind)  # only queues in use are polled
        await asyncio.sleep(2.1)
    before = len(v2.app.requests)

    assert await routed_to(checkout, headers=kind) == 1

    assert (await mirror_counts(checkout), len(v2.app.requests)) == ((0, 1), before)


@pytest.mark.slow
@pytest.mark.parametrize("headers", [ASYNC, ASYNC | {"Meshq-Delay": "1s"}], ids=["durable", "delayed"])
async def test_job_with_an_ordering_key_is_not_mirrored_to_a_version_without_ordered_queues(
    harness: Harness, headers: Headers
) -> None:
    (await harness.start("orders", "1.0.0", MESHQ_ORDERED="1")).app.respond_with(200)
    v2, checkout = await start_versions(harness, "2.0.0")
    await harness.set_route("orders", weights={1: 1}, mirror={"to": 2, "percent": 100})

    assert await routed_to(checkout, headers=headers | {"Meshq-Key": "a"}) == 1

    await asyncio.sleep(2)
    assert not v2.app.requests
    assert await mirror_counts(checkout) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("key", [{}, {"Meshq-Key": "a"}])
async def test_mirrored_call_has_the_same_delay_as_the_original(harness: Harness, key: Headers) -> None:
    v1, v2, checkout = await start_mirror(harness, MESHQ_ORDERED="1")

    await checkout.send("orders", headers=key | {"Meshq-Delay": "65s"})  # longer than the lifetime of a copy
    await asyncio.sleep(66)

    (original,), (mirrored,) = v1.app.requests, v2.app.requests
    assert mirrored.received_at == pytest.approx(original.received_at, abs=0.1)


async def test_mirrored_job_keeps_explicit_deadline(harness: Harness) -> None:
    _, _, checkout = await start_mirror(harness)
    deadline_ms = harness.now_ms + 5000

    await checkout.send("orders", headers={"Meshq-Deadline": str(deadline_ms)})

    sent = [each for publication in checkout.broker.published for each in decode(publication.body)]
    assert [each.deadline_ms for each in sent if isinstance(each, Request)] == [deadline_ms] * 2


async def test_job_is_mirrored_only_once_it_is_accepted(harness: Harness) -> None:
    _, v2, checkout = await start_mirror(harness)
    harness.faults.fail_publishes(PublishOutcome.UNROUTABLE, checkout, times=1)

    assert (await checkout.call("orders", headers=ASYNC)).status == 404

    assert (await mirror_counts(checkout), v2.app.requests) == ((0, 0), [])


# --- usage reports ----------------------------------------------------------------------------------------------------


async def test_called_versions_are_reported_to_the_registry(harness: Harness) -> None:
    *_, checkout = await start_versions(harness, "1.0.0", "2.0.0", "3.0.0")

    for address, kind in [("orders@1", {}), ("orders@2", ASYNC), ("orders@8", {}), ("orders@9", ASYNC)]:
        await checkout.call(address, headers=kind)
    await asyncio.sleep(10)

    assert set(await harness.registry.reports.get_callers("orders")) == {(1, "checkout"), (2, "checkout")}
