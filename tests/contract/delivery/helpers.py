"""Steps that several delivery tests share."""

import json
from collections.abc import Iterable
from typing import Any

from tests.support.harness import AppRequest, Harness, Pod, Response

EVENT = "payments.settled"


def subscription(name: str = "settled", mode: str = "shared", **fields: Any) -> dict[str, Any]:
    """Return a subscription to EVENT whose path is `/<name>`."""
    return {"name": name, "event": EVENT, "path": f"/{name}", "mode": mode, **fields}


async def start_subscriber(
    harness: Harness, *subscriptions: dict[str, Any], service: str = "shop", **settings: str
) -> Pod:
    """Start a pod with these subscriptions in its settings. Its application responds with 200."""
    pod = harness.create(service, MESHQ_SUBSCRIBE=json.dumps(subscriptions), **settings)
    pod.app.respond_with(200)
    await pod.app.start()
    await pod.start()
    await harness.until(pod.is_ready)
    await harness.sync()
    return pod


async def publish_numbers(pod: Pod, numbers: Iterable[int], headers: dict[str, str] | None = None) -> None:
    for number in numbers:
        response = await pod.publish(EVENT, body=b"%d" % number, headers=headers or {})
        assert response.status == 202, response


def get_requests(*pods: Pod) -> list[AppRequest]:
    """Return the requests that the pods' applications have received, oldest first."""
    return sorted((request for pod in pods for request in pod.app.requests), key=lambda request: request.received_at)


def get_numbers(*pods: Pod) -> list[int]:
    return [int(request.body) for request in get_requests(*pods)]


async def wait_for_requests(harness: Harness, count: int, *pods: Pod) -> list[AppRequest]:
    """Wait until the applications have received `count` requests, and return all that they have received."""
    await harness.until(lambda: sum(len(pod.app.requests) for pod in pods) >= count)
    return get_requests(*pods)


async def wait_for_numbers(harness: Harness, count: int, *pods: Pod) -> list[int]:
    """Like `wait_for_requests`, but return the bodies as sorted numbers."""
    return sorted(int(request.body) for request in await wait_for_requests(harness, count, *pods))


async def wait_for_dead_letters(harness: Harness, topic: str, count: int = 1) -> list[dict[str, Any]]:
    """Wait until the topic has `count` dead letters, and return them."""

    async def list_if_complete() -> list[dict[str, Any]]:
        response = await harness.control(f"GET /v1/dead/{topic}?full=true&limit=1000")
        return response.json() if response.status == 200 and len(response.json()) >= count else []

    return await harness.until(list_if_complete)


async def wait_for_result(harness: Harness, caller: Pod, call_id: str) -> Response:
    async def has_finished() -> bool:
        return (await caller.result(call_id)).status != 202

    await harness.until(has_finished)
    return await caller.result(call_id)


async def has_queue(harness: Harness, queue: str) -> bool:
    return bool(await (await harness.broker_client()).stats([queue]))


async def wait_for_depth(harness: Harness, queue: str, ready: int = 0) -> None:
    async def is_reached() -> bool:
        return await harness.depth(queue) == (ready, 0)

    await harness.until(is_reached)


async def wait_for_consumers(harness: Harness, queue: str, count: int = 1) -> None:
    client = await harness.broker_client()

    async def is_reached() -> bool:
        return [stats.consumers for stats in await client.stats([queue])] == [count]

    await harness.until(is_reached)


async def pause(pod: Pod) -> None:
    assert (await pod.api("POST /v1/self/pause", json={})).status < 300


async def resume(pod: Pod) -> None:
    assert (await pod.api("POST /v1/self/resume")).status < 300


def cut_connection(harness: Harness, pod: Pod) -> None:
    """Break the pod's broker connection. The sidecar reconnects."""
    harness.faults.outage("broker", pod).end()
