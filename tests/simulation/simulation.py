"""One run: deploy a mesh, load it while things go wrong, let it recover, and record how everything has ended.

`front` sends jobs, events and calls to `work`. `web` makes captured calls to `orders`, and is the intruder at `work`.
`audit` receives the events that its filters select.
"""

import asyncio
import json
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from meshq.core.jobs.updates import MAX_MISSES
from meshq.messaging.calls import backlog
from meshq_sidecar.outbound.lost_outcomes import SWEEP_INTERVAL_SECONDS
from meshq_sidecar.peer_to_peer import connector, session
from tests.simulation import apps, filters, late_duplicates, operations, schedules, workload
from tests.simulation.analysis import REDIS_FAULTS
from tests.simulation.cluster import Cluster, Deployment, run_autoscaler, run_services
from tests.simulation.faults import FAULTS, PLANNED_FAULTS, WORSE_FAULTS
from tests.simulation.history import History, Message
from tests.simulation.redis_keys import record_keys
from tests.simulation.scenario import (
    BRIEF_PATH,
    BRIEF_TIMEOUT_SECONDS,
    FEATURES,
    LOAD_SECONDS,
    MAX_ATTEMPTS,
    MAX_REPLICAS,
    RETRY_DELAYS,
    SHARED_RATE,
    TENANT_CONCURRENCY,
    TENANT_RATE,
    Scenario,
)
from tests.support.harness import Harness

ACTIONS = operations.OPERATIONS | FAULTS
PROBABILITIES = {
    **dict.fromkeys(FEATURES, 0.3),
    **dict.fromkeys(ACTIONS, 0.15),
    **dict.fromkeys(("tenant-concurrency", "tenant-rate", "shared-rate"), 0.15),
    **dict.fromkeys(("node-drain", "node-loss", "tenant-backlog"), 0.1),
    "jobs": 0.85,
    "calls": 0.5,
    "filters": 0.7,
    "late-duplicates": 0.7,
    "new-paths": 0.7,
    "routes": 0.5,
    "waits": 0.4,
    "ordered-delay": 0.7,
    "defaults": 0.5,
    "serial": 0.2,
    "minutes": 0.2,
    "watch": 0.5,
    "peer-faults": 0.7,
    "schedules": 0.1,
    "schedule-edits": 0.7,
    "control-restarts": 0.7,
    "schedule-backlog": 0.5,
}
"""How often a seed selects each option. Leaving most out keeps one from masking another (Groce et al., Swarm Testing)."""
ONE_FAULT_PROBABILITY = 0.6
"""The other seeds have about four faults, which suspend most invariants for most of the run."""
PREREQUISITES = {
    "filters": "events",
    "late-duplicates": "idempotency",
    "ordered-delay": "ordered",
    "strict": "capture",
    "autoscaler-restart": "autoscaler",
    "peer-faults": "peers",
    "preview": "canary",
    "schedule-edits": "schedules",
    "control-restarts": "schedules",
    "schedule-backlog": "schedules",
}
LIMITS = {
    "tenant-concurrency": {"label": "tenant", "concurrency": TENANT_CONCURRENCY},
    "tenant-rate": {"label": "tenant", "rate": f"{TENANT_RATE}/s"},
    "tenant-backlog": {"label": "tenant"},
    "shared-rate": {"rate": f"{SHARED_RATE}/s"},
}
IDLE_GAUGES = (
    "meshq_buffered_bytes",
    "meshq_inbound_in_flight",
    "meshq_inbound_open_streams",
    "meshq_outbound_in_flight",
    "meshq_outbound_open_streams",
    "meshq_outbound_unconfirmed",
    "meshq_spool_messages",
)
MAX_RUN_SECONDS = 6000.0
"""The virtual time after which a run fails, for example because an operator's command never succeeds."""
MAX_STALL_SECONDS = 700.0
"""How long the run waits for a mesh in which no app starts anything. Some jobs rightly wait for ten minutes."""


def choose_scenario(seed: int) -> Scenario:
    draws = Scenario(seed, frozenset())
    options = {name for name, chance in PROBABILITIES.items() if draws.get_random("select", name).random() < chance}
    rng = draws.get_random("one fault")
    if rng.random() < ONE_FAULT_PROBABILITY:
        options -= FAULTS.keys() - PLANNED_FAULTS
        options.add(rng.choice(sorted(FAULTS.keys() - PLANNED_FAULTS - WORSE_FAULTS)))
    return Scenario(seed, frozenset(name for name in options if PREREQUISITES.get(name, name) in options))


def simulate(harness: Harness, history: History) -> None:
    """Run the history's scenario, and fill in the history."""

    cluster = Cluster(harness, history)

    async def run() -> None:
        await asyncio.wait_for(run_load(), MAX_RUN_SECONDS)
        if history.scenario.has("late-duplicates"):
            await late_duplicates.deliver_duplicates(cluster)
            await _wait_until_idle(cluster)

    async def run_load() -> None:
        await _deploy(cluster, patch, volume)
        await asyncio.gather(
            workload.run_workload(cluster),
            _perform_actions(cluster),
            schedules.run_schedule(cluster),
            filters.change_filters(cluster),
        )
        await _wait_until_idle(cluster)
        await workload.probe_capacity(cluster)
        await _wait_until_idle(cluster)
        await _wait_for_lost_outcomes(cluster)
        await _record_outcomes(cluster)

    with pytest.MonkeyPatch.context() as patch, TemporaryDirectory() as volume:
        max_seconds = 2 * MAX_RUN_SECONDS + sum(late_duplicates.JUMP_SECONDS)
        patch.setattr("tests.support.harness.mesh.VIRTUAL_TEST_TIMEOUT_SECONDS", max_seconds)
        harness.run(run, seed=history.scenario.seed)


async def _deploy(cluster: Cluster, patch: pytest.MonkeyPatch, volume: str) -> None:
    scenario = cluster.scenario
    rng = scenario.get_random("deployment")
    cluster.harness.simulates_remote_redis = True
    cluster.harness.faults.restart_redis()
    # The registry shares this clock, so following its delayed responses would set the time back again and again.
    cluster.harness.clock.synchronize(cluster.harness.now_ms)
    patch.setattr(cluster.harness.clock, "synchronize", lambda _: None)
    if cluster.scenario.seed % 2:  # the workload is too small to reach the overflow otherwise
        patch.setattr(backlog, "MAX_QUEUED_CALLS", 3)
    cluster.harness.control_options["runs_schedules"] = False  # the operator's replica never restarts
    if scenario.has("peers"):  # nor would any pair of sidecars be busy
        patch.setattr(connector, "BUSY_MESSAGES", 1)
        patch.setattr(session, "BUSY_MESSAGES", 1)
        if scenario.has("capture"):
            await operations.run_command(
                cluster, f"PUT /v1/routes/{cluster.qualify('orders')}", json={"peerToPeer": True}
            )
    cluster.harness.jitter = rng.random()
    if latency := rng.choice((0, 0.002, 0.02)):  # without it, no Redis request would overlap another event
        cluster.harness.faults.latency("redis", latency)
    await operations.change_policy(cluster, **_build_policy(cluster))

    def deploy(service: str, **fields: Any) -> None:
        Deployment(cluster=cluster, name=service, service=service, **fields).apply()

    deploy("work", install_app=apps.Server, desired=rng.randint(1, 3), settings=_build_worker_settings(scenario))
    deploy(
        "front", install_app=apps.install_client, settings={"MESHQ_SPOOL_DIR": volume if scenario.has("spool") else ""}
    )
    if scenario.has("capture"):
        deploy("orders", install_app=apps.Server, desired=rng.randint(1, 2))
        deploy("web", install_app=apps.install_client, settings={"MESHQ_CAPTURE": ""})
    elif scenario.has("allow"):
        deploy("web", install_app=apps.install_client)
    if scenario.has("filters"):
        filters.deploy(cluster)
    if scenario.has("capture", "ingress"):
        cluster.spawn(run_services(cluster, patch))
    for deployment in cluster.deployments.values():
        await deployment.wait_until_available()
    if scenario.has("autoscaler"):
        cluster.autoscaler = cluster.spawn(run_autoscaler(cluster))
        if scenario.get_random("cold start").random() < 0.5:
            await _wait_for_scale_to_zero(cluster)
    await asyncio.sleep(10 - cluster.history.now % 10)  # so that removing an option rarely shifts the timeline


def _build_policy(cluster: Cluster) -> dict[str, Any]:
    scenario = cluster.scenario
    policy: dict[str, Any] = {"fastPath": not scenario.has("queued-calls")}
    if scenario.has("peers") and policy["fastPath"]:
        policy["peerToPeer"] = True
    if limits := [limit for feature, limit in LIMITS.items() if scenario.has(feature)]:
        policy["limits"] = limits
    if scenario.has("affinity"):
        policy["affinity"] = "header:X-Session"
    if scenario.has("allow"):
        policy["allow"] = [cluster.qualify("front"), cluster.qualify("work")]
    if scenario.has("autoscaler"):
        policy["scale"] = {"min": 0, "max": MAX_REPLICAS, "idle": "30s", "stabilization": "15s"}
    return policy


def _build_worker_settings(scenario: Scenario) -> dict[str, str]:
    settings = {}
    if not scenario.has("defaults"):
        settings["MESHQ_APP_CONCURRENCY"] = str(scenario.slots)
        settings["MESHQ_APP_TIMEOUT"] = "10m"
        retry = f"{MAX_ATTEMPTS}:" + ",".join(f"{seconds}s" for seconds in RETRY_DELAYS)
        paths: dict[str, dict[str, object]] = {BRIEF_PATH: {"timeout": BRIEF_TIMEOUT_SECONDS}}
        settings["MESHQ_RETRY"] = retry
        if scenario.get_random("path-retry").random() < 0.5:
            paths["/"] = {"retry": retry}
            settings["MESHQ_RETRY"] = "1"  # code that overlooks the path's policy dead-letters too early
        settings["MESHQ_PATHS"] = json.dumps(paths)
    if scenario.has("ordered"):
        settings["MESHQ_ORDERED"] = "1"
    if scenario.has("events"):
        mode = "ordered" if scenario.has("ordered") else "shared"
        settings["MESHQ_SUBSCRIBE"] = json.dumps([{"name": "things", "event": "thing@1", "path": "/", "mode": mode}])
    return settings


async def _perform_actions(cluster: Cluster) -> None:
    """Perform each selected operation and fault once or twice, at random times. They may overlap."""
    history = cluster.history

    async def perform(name: str, number: int) -> None:
        rng = cluster.scenario.get_random(name, number)
        await asyncio.sleep(rng.uniform(0, LOAD_SECONDS))
        latest = history.now + 10
        while history.now < latest and not history.list_open(history.now):  # an idle mesh has little to get wrong
            await asyncio.sleep(0.17)
        await ACTIONS[name](cluster, rng)

    async with asyncio.TaskGroup() as actions:
        for name in [name for name in ACTIONS if name in cluster.scenario.options]:
            for number in range(cluster.scenario.get_random(name).randint(1, 2)):
                actions.create_task(perform(name, number))


async def _wait_until_idle(cluster: Cluster) -> None:
    history = cluster.history
    started_at = history.now
    idle_checks = 0
    while idle_checks < 2:
        await asyncio.sleep(8 + (history.now - started_at) / 10)
        is_busy = history.list_open(history.now) or operations.count_queued(await operations.list_queues(cluster))
        idle_checks = 0 if is_busy else idle_checks + 1
        if history.now > max([started_at, *(each.started_at for each in history.attempts)]) + MAX_STALL_SECONDS:
            return


async def _wait_for_scale_to_zero(cluster: Cluster) -> None:
    latest = cluster.history.now + MAX_STALL_SECONDS
    while cluster.deployments["work"].desired and cluster.history.now < latest:
        await asyncio.sleep(5)


async def _wait_for_lost_outcomes(cluster: Cluster) -> None:
    """After a Redis fault, give the callers the documented time to detect the jobs that only seem to be pending."""
    history = cluster.history
    if not history.had(REDIS_FAULTS, until=history.now):
        return
    for _ in range(MAX_MISSES + 1):
        states = await asyncio.gather(*(_read_state(cluster, job) for job in history.select_accepted("job")))
        listing = await operations.run_command(cluster, "GET /v1/jobs?state=queued&state=retrying")
        if "pending" not in states and not listing.json()["jobs"]:
            return
        await asyncio.sleep(SWEEP_INTERVAL_SECONDS)


async def _read_state(cluster: Cluster, job: Message) -> str | None:
    """Return the state at the job's status URL, or None if its caller has no instance."""
    callers = cluster.list_ready(job.submissions[0].sender.service)
    if not callers:
        return None
    response = await callers[0].pod.result(job.id)
    job.result = response.body
    return response.headers.get("Meshq-Job-State", "unknown" if response.status == 404 else "pending")


async def _record_outcomes(cluster: Cluster) -> None:
    history = cluster.history
    await operations.inspect(cluster)
    history.final_queues = await operations.list_queues(cluster)
    operations.record_dead_letters(cluster, (await operations.run_command(cluster, "GET /v1/dead?limit=1000")).json())
    for member in cluster.list_ready("front", "web", "work", "orders"):
        metrics = await member.pod.admin("GET /metrics")
        for line in metrics.body.decode().splitlines():
            if line.startswith(IDLE_GAUGES):
                name, value = line.split()
                history.final_gauges[f"{name} of {member.replica.name}"] = float(value)

    async def record_state(job: Message) -> None:
        if state := await _read_state(cluster, job):
            job.final_state = state
            history.log(f"{job.name} is finally {job.final_state}")

    await asyncio.gather(*map(record_state, history.select_accepted("job")))
    if cluster.scenario.has("autoscaler"):
        await _wait_for_scale_to_zero(cluster)
    await operations.list_instances(cluster)
    await record_keys(cluster)
    history.ended_at = history.now
