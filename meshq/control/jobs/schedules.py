"""Describes the schedules of the route policies, with their last and next runs, and runs or pauses them."""

import asyncio
from typing import Any

from meshq.control.errors import ConflictError, NotFoundError, UnavailableError
from meshq.control.mesh import ControlledMesh
from meshq.core.diagnostics.display import display_message
from meshq.core.diagnostics.findings import suggest_name
from meshq.core.jobs.schedules import Schedule
from meshq.core.names import format_service, service_as_fields
from meshq.core.registry.views import format_unix_ms
from meshq.interfaces import StoreDataError
from meshq.messaging.jobs.schedule_pauses import SchedulePause, sync_pause, write_pause
from meshq.messaging.jobs.scheduler import Cursor, PreviousRunQueuedError, read_cursor

NO_SCHEDULER_MESSAGE = "no scheduler runs here or has seen this schedule: run `meshq control` with MESHQ_SCHEDULES=1"


async def describe_schedules(mesh: ControlledMesh) -> list[dict[str, Any]]:
    """Return a JSON row for each schedule. Raises `UnavailableError` or `StoreUnavailableError`."""
    snapshot = await mesh.registry_cache.fetch()
    policies = sorted(snapshot.policies.items())
    return await asyncio.gather(
        *(_describe(mesh, service, schedule) for service, policy in policies for schedule in policy.schedules)
    )


async def run_schedule(mesh: ControlledMesh, service: str, name: str) -> dict[str, Any]:
    """Send a run now, and return its job's ID as JSON."""
    schedule = await _find(mesh, service, name)
    if mesh.scheduler is None:
        raise ConflictError("no scheduler runs here: use a `meshq control` that has MESHQ_SCHEDULES=1")
    try:
        return {"job": await mesh.scheduler.run_now(service, schedule)}
    except PreviousRunQueuedError as error:
        raise ConflictError(
            f"no run was sent, because the previous one is still queued: wait until it starts, or cancel its job {error}"
        ) from error


async def set_schedule_paused(
    mesh: ControlledMesh, service: str, name: str, *, is_paused: bool, reason: str = ""
) -> dict[str, Any]:
    """Pause or resume a schedule, and return its JSON row."""
    schedule = await _find(mesh, service, name)
    pause = SchedulePause(changed_ms=mesh.clock.mesh_ms(), is_paused=is_paused, reason=reason)
    if mesh.scheduler is not None:  # otherwise it could restore a lost pause after the resumption
        await mesh.scheduler.sync_pauses()
    await write_pause(mesh.store.named_values, service, name, pause)
    if mesh.scheduler is not None:
        await mesh.scheduler.sync_pauses()
    return await _describe(mesh, service, schedule)


async def _find(mesh: ControlledMesh, service: str, name: str) -> Schedule:
    snapshot = await mesh.registry_cache.fetch_with_lost_policies()
    policy = snapshot.get_policy(service)
    if policy.check_readable("schedules"):
        raise ConflictError(policy.describe_unreadable())
    schedules = {schedule.name: schedule for schedule in policy.schedules}
    if name not in schedules and snapshot.stale:
        raise UnavailableError(f"the registry is unavailable, so meshq cannot look up the schedule {name}: try again")
    if name not in schedules:
        raise NotFoundError(f"{format_service(service)} has no schedule named {name}{suggest_name(name, schedules)}")
    return schedules[name]


async def _describe(mesh: ControlledMesh, service: str, schedule: Schedule) -> dict[str, Any]:
    now_ms = mesh.clock.mesh_ms()
    pause = await sync_pause(mesh.store.named_values, service, schedule.name, known=None)
    stored_cursor = None
    job = None
    error = ""
    try:
        stored_cursor = await read_cursor(mesh.store.named_values, service, schedule)
        if stored_cursor is not None and stored_cursor.last_job_id:
            job = await mesh.store.jobs.get_job(service, service, stored_cursor.last_job_id)
    except StoreDataError as data_error:
        error = str(data_error)
    cursor = stored_cursor or Cursor(started_ms=now_ms)
    if mesh.scheduler is not None:
        error = mesh.scheduler.get_error(service, schedule) or error
    elif stored_cursor is None:
        error = error or NO_SCHEDULER_MESSAGE
    try:
        next_run_ms = 0 if pause.is_paused else cursor.get_next_run_ms(schedule, now_ms, pause)
    except ValueError as cron_error:  # the policy was written to the registry without validation
        next_run_ms = 0
        error = str(cron_error)
    return {
        **service_as_fields(service),
        "name": schedule.name,
        "cron": schedule.cron,
        "timeZone": schedule.time_zone,
        "path": display_message(schedule.path.encode()).target,
        "lastRunAt": format_unix_ms(cursor.last_due_ms),
        "lastJob": cursor.last_job_id or None,
        "lastState": None if job is None else job.describe(now_ms)["state"],
        "lastSkippedAt": format_unix_ms(cursor.last_skipped_ms),
        "nextRunAt": format_unix_ms(next_run_ms),
        "error": error or None,
        **({"pause": {"since": format_unix_ms(pause.changed_ms), "reason": pause.reason}} if pause.is_paused else {}),
    }
