"""Opens a data set's mesh with real sidecars, and reports what users would see.

A set's writer runs this on its own commit, and stores the report. The tests run it on the current code, and compare.
"""

import asyncio
import json
from pathlib import Path
from typing import Any

from meshq.control.tokens import RegistrationTokens
from meshq.dev.state import StateDirectory
from meshq.interfaces import Delivery
from tests.support.data.formats.files import describe, escape, restore_files, restore_redis
from tests.support.harness import AppRequest, Harness, Pod

REGISTRIES = ("registry.db", "redis.json")
"""The data of `meshq dev`, and that of a real Redis, which also has dead instances, limit buckets and streams."""


async def open_files(harness: Harness, set_directory: Path, registry: str, scratch: Path) -> None:
    """Put a copy of the set's mesh in `scratch`, and start the harness's servers on it."""
    state = scratch / ".meshq"
    restore_files(set_directory / "mesh", state)
    if registry == "redis.json":
        (state / "registry.db").unlink()
    await use_directory(harness, state)
    if registry == "redis.json":
        restore_redis(json.loads((set_directory / registry).read_text()), harness.redis, harness.now_ms)


async def use_directory(harness: Harness, state: Path) -> None:
    harness.blob_url = (state / "blobs").as_uri()
    await harness.use_files(state)


def create_pod(harness: Harness, service: str, settings: dict[str, str], state: Path) -> Pod:
    spool = state / "spools" / service
    spool.mkdir(parents=True, exist_ok=True)
    return harness.create(service, MESHQ_SPOOL_DIR=str(spool), **settings)


def issue_token(scratch: Path) -> str:
    """Return the registration token that `meshq dev` in `scratch` would accept from a container."""
    state = StateDirectory(scratch)
    try:
        return RegistrationTokens("default", [state.get_or_create_secret()]).issue("orders")
    finally:
        state.release()


async def browse_queues(harness: Harness) -> dict[str, Any]:
    """Return the properties of the messages in each queue that has any. This counts as a delivery."""

    def describe_delivery(delivery: Delivery) -> Any:
        details = {"to": delivery.published_to, "deliveries": delivery.delivery_count, "size": len(delivery.body)}
        return describe(delivery.properties() | details)

    broker = await harness.broker_client()
    queues = {}
    for stats in await harness.list_queues():
        result = await broker.browse(stats.queue, max_messages=100)
        if result.deliveries:
            queues[stats.queue] = list(map(describe_delivery, result.deliveries))
        await result.release()
    return queues


async def continue_mesh(harness: Harness, plan: dict[str, Any], scratch: Path) -> dict[str, Any]:
    """Start the services of an opened mesh, whose apps accept everything, and send the plan's requests.

    Returns:
        `responses` to those requests, the `runs` at the apps in order, and the final state of the durable `queues`.
    """
    old_queues = [stats.queue for stats in await harness.list_queues()]
    pods: dict[str, Pod] = {}
    responses: dict[str, Any] = {}
    runs: list[dict[str, Any]] = []

    async def send_all(phase: str) -> None:
        for name, step in plan["requests"][phase].items():
            send = pods[step["from"]].api if "from" in step else harness.control
            response = await send(step["operation"], headers=step.get("headers", {}), json=step.get("json"))
            is_json = "json" in response.headers.get("Content-Type", "")
            body = _index_by_id(response.json()) if is_json else escape(response.body)
            responses[name] = {"status": response.status, "headers": dict(response.headers), "body": body}

    async def handle(pod: Pod, request: AppRequest) -> None:
        run = {
            "name": " ".join(filter(None, [pod.service, request.method, request.target, request.headers.get("ce-id")])),
            "at_ms": harness.now_ms,
            # The attempt ID is random, and a set must be reproducible.
            "headers": {name: value for name, value in request.headers.items() if name != "meshq-attempt-id"},
            "body": escape(request.body),
        }
        runs.append(run)
        if request.attempt > 1:
            checkpoint = await pod.request(f"GET /v1/jobs/{request.id}/checkpoint")
            run["checkpoint"] = {"etag": checkpoint.headers.get("ETag"), "body": escape(checkpoint.body)}
        request.respond(200, b"continued")

    await send_all("stopped")
    for service, settings in plan["services"].items():
        pod = pods[service] = create_pod(harness, service, settings, scratch / ".meshq")
        pod.app.handler = lambda request, pod=pod: harness.spawn(handle(pod, request))
        await pod.app.start()
        await pod.start()
    await asyncio.sleep(2)  # long enough for a paused service to run jobs by mistake
    early_runs = [run["name"] for run in runs if run["name"].startswith(f"{plan['paused_service']} ")]
    await send_all("started")
    await asyncio.sleep((plan["ends_ms"] - harness.now_ms) / 1000)
    await send_all("finished")
    queues = {
        stats.queue: {"messages": stats.ready + stats.in_flight, "is_consumed": stats.consumers > 0}
        for stats in await harness.list_queues()
        if stats.queue in old_queues
    }
    return {"responses": responses, "runs": runs, "runs_while_paused": early_runs, "queues": queues}


def _index_by_id(value: Any) -> Any:
    """Turn each list of objects with an `id` or a `name` into an object, so that its order does not matter."""
    if isinstance(value, dict):
        return {key: _index_by_id(item) for key, item in value.items()}
    for key in ("name", "id"):
        if isinstance(value, list) and value and all(isinstance(item, dict) and key in item for item in value):
            return {item[key]: item for item in value}
    return value
