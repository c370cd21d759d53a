"""A schedule of the service `reports`, which three control API replicas send while they restart and it is edited."""

import asyncio
from random import Random

from tests.simulation.cluster import Cluster, Deployment, Member
from tests.simulation.history import ScheduledRun, ScheduleEdit
from tests.simulation.operations import run_command
from tests.support.harness import AppRequest

CONTROL_REPLICAS = 3
SCHEDULE_SECONDS = 240.0


async def run_schedule(cluster: Cluster) -> None:
    """Keep the schedule for at least `SCHEDULE_SECONDS`, and then remove it."""
    scenario = cluster.scenario
    if not scenario.has("schedules"):
        return
    reports = Deployment(cluster=cluster, name="reports", service="reports", install_app=_install_app, desired=2)
    reports.apply()
    await reports.wait_until_available()
    await _set_schedule(cluster, minutes=1)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(asyncio.sleep(SCHEDULE_SECONDS))
        tasks.create_task(_run_replicas(cluster, scenario.get_random("control replicas")))
        if scenario.has("schedule-edits"):
            tasks.create_task(_edit_schedule(cluster, scenario.get_random("schedule edits")))
        if scenario.has("schedule-backlog"):
            tasks.create_task(_stop_temporarily(reports, scenario.get_random("schedule backlog")))
    await _set_schedule(cluster, minutes=0)


async def _stop_temporarily(reports: Deployment, rng: Random) -> None:
    desired = reports.desired
    await _pause(reports.cluster, rng)
    reports.scale(desired=0)
    await asyncio.sleep(rng.uniform(130, 190))
    reports.scale(desired)
    await reports.wait_until_available()
    await asyncio.sleep(70)  # the next due time must run again


def _install_app(member: Member) -> None:
    cluster = member.deployment.cluster
    history = cluster.history

    def receive(request: AppRequest) -> None:
        due_at = int(request.headers["Meshq-Scheduled-At"]) / 1000 - history.unix_start
        history.scheduled_runs.append(ScheduledRun(due_at, history.now, request.json()["edit"]))
        history.log(f"* the run of {due_at:.0f} s starts on {member.replica.name}")
        asyncio.get_running_loop().call_later(0.5, request.respond)

    member.pod.app.handler = receive


async def _set_schedule(cluster: Cluster, minutes: int) -> None:
    history = cluster.history
    body = {"edit": len(history.schedule_edits)}
    schedule = {"name": "report", "cron": f"*/{minutes} * * * *", "path": "/", "body": body}
    policy = {"allow": [], "schedules": [schedule] if minutes else []}
    await run_command(cluster, f"PUT /v1/routes/{cluster.qualify('reports')}", json=policy)
    history.schedule_edits.append(ScheduleEdit(history.now, minutes))


async def _pause(cluster: Cluster, rng: Random) -> None:
    """Wait for up to a minute, often until about a due time, where the races are."""
    until_due = -cluster.harness.now_ms / 1000 % 60
    await asyncio.sleep(rng.choice((rng.uniform(0, 60), until_due + rng.choice((-0.5, 0, 0.005, 0.1, 1)))))


async def _edit_schedule(cluster: Cluster, rng: Random) -> None:
    for _ in range(3):
        await asyncio.sleep(rng.uniform(5, 40))
        await _pause(cluster, rng)
        await _set_schedule(cluster, minutes=rng.choice((0, 1, 1, 1, 2)))


async def _run_replicas(cluster: Cluster, rng: Random) -> None:
    harness = cluster.harness
    replicas = [await harness.start_control_replica() for _ in range(CONTROL_REPLICAS)]
    for _ in range(3 if cluster.scenario.has("control-restarts") else 0):
        await asyncio.sleep(10)
        await _pause(cluster, rng)
        stopped = rng.sample(range(CONTROL_REPLICAS), rng.randint(1, CONTROL_REPLICAS))
        with cluster.record_period("control-outage" if len(stopped) == CONTROL_REPLICAS else "control-restart"):
            await asyncio.gather(*(replicas[index].aclose() for index in stopped))
            await asyncio.sleep(rng.choice((0.5, 20, 130)))
            for index in stopped:
                replicas[index] = await harness.start_control_replica()
    await asyncio.sleep(10)
