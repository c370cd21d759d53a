"""At least one deliberate bug for each invariant. Its checks must fail."""

from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from meshq.core.delivery.decisions import Completion
from meshq.core.http.messages import HttpResponse
from meshq.core.jobs.values import ValuesStatus
from meshq.core.protocol import topology
from meshq.redis.embedded.functions import FunctionLibrary
from meshq.redis.library import build_library
from meshq.redis.store_prelude import build_job_script
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve, Slot
from meshq_sidecar.inbound.jobs.tracker import JobTracker
from tests.simulation import invariants
from tests.simulation.invariants import Check
from tests.simulation.runner import Result, format_failure, run, shrink
from tests.simulation.scenario import Scenario

INBOUND = "meshq_sidecar.inbound"
CALLS = "meshq.messaging.calls"
WAIT_FOR_REPLICA = "tests.support.harness.redis.LostPrimary.wait_for_replica"


class PlantedBug(NamedTuple):
    check: Check
    scenario: Scenario
    target: str
    """The dotted name of the attribute that `replacement` replaces."""
    replacement: Any


def _inline_job_constants(code: str) -> str:
    return build_job_script(code).removeprefix(build_job_script(""))


def _plant_in_lua(check: Check, scenario: Scenario, correct: str, wrong: str) -> PlantedBug:
    @cache
    def load_library() -> FunctionLibrary:
        source = build_library()
        old, new = map(_inline_job_constants, (correct, wrong))
        assert old in source, f"the scripts no longer contain {correct!r}"
        return FunctionLibrary(source.replace(old, new))

    return PlantedBug(check, scenario, "meshq.redis.embedded.server.load_library", load_library)


async def _skip(*_: object) -> None:
    pass


async def _has_previous_run(_: object, state: Any) -> bool:
    return bool(state.cursor.last_job_id)


def _skip_layer(_: object, inner: Serve, message: Message) -> Awaitable[Attempt]:
    return inner(message)


def _keep_slot_after_400(admission: Admission, slot: Slot, release: Any = Admission.release) -> None:
    if slot.outcome is not None and slot.outcome.status == 400 and admission.slots.in_flight <= 2:
        admission.slots.acquire()
    release(admission, slot)


async def _skip_outcome_after_400(
    tracker: JobTracker, message: Message, result: Any, record: Any = JobTracker.record_outcome
) -> None:
    if getattr(result, "status", None) != 400:
        await record(tracker, message, result)


def _keep_slot_after_429(admission: Admission, slot: Slot, release: Any = Admission.release) -> None:
    if slot.outcome is not None and slot.outcome.status == 429 and admission.slots.in_flight <= 2:
        admission.slots.acquire()
    release(admission, slot)


async def _treat_timer_as_latest(suspension: Any, inner: Serve, message: Message) -> Attempt:
    request = message.request
    record = await suspension._jobs.read_record(message)
    attempt = max(request.attempt, record.next_attempt if record else 0)
    return await inner(replace(message, request=replace(request, attempt=attempt)))


async def _acknowledge(*_: object) -> ValuesStatus:
    return ValuesStatus.CREATED


async def _refuse(*_: object) -> bool:
    return False


WAITS = Scenario.parse(seed=1, options="jobs,waits")
PLANTED_BUGS = {
    "step is not stored": PlantedBug(
        invariants.saved_step_is_not_repeated, WAITS, f"{INBOUND}.jobs.values.JobValues.save", _acknowledge
    ),
    "leftover timer resumes its job": PlantedBug(
        invariants.waiting_job_resumes_only_with_a_cause,
        WAITS,
        f"{INBOUND}.jobs.suspension.Suspension.drop_stale",
        _treat_timer_as_latest,
    ),
    "timeout is a second early": _plant_in_lua(
        invariants.timeout_is_not_early,
        Scenario.parse(seed=1, options="jobs,waits,wakes"),
        correct="format_int(now + timeout_ms)",
        wrong="format_int(now + timeout_ms - 1000)",
    ),
    "signal does not wake its job": PlantedBug(
        invariants.free_capacity_is_used, WAITS, f"{INBOUND}.jobs.values.publish_copy", _skip
    ),
    "wake is delayed": PlantedBug(
        invariants.due_job_resumes_at_once,
        WAITS,
        "meshq.core.protocol.topology.delay_routing_key",
        lambda seconds, queue, build=topology.delay_routing_key: build(seconds or 5, queue),
    ),
    "other instances do not find a job": PlantedBug(
        invariants.values_are_available, WAITS, f"{INBOUND}.jobs.values.JobValues.find", _skip
    ),
    "no job can be woken": PlantedBug(
        invariants.wake_is_accepted,
        Scenario.parse(seed=1, options="jobs,wakes"),
        f"{INBOUND}.jobs.values.wake_job",
        _refuse,
    ),
    "waiting job keeps its slot": PlantedBug(
        invariants.slots_and_permits_return,
        Scenario.parse(seed=1, options="waits"),
        f"{INBOUND}.admission.controller.Admission.release",
        _keep_slot_after_429,
    ),
    "timer lasts for seconds": PlantedBug(
        invariants.waiting_job_lets_its_service_scale_to_zero,
        Scenario.parse(seed=1, options="waits,autoscaler"),
        f"{INBOUND}.jobs.suspension.get_timer_seconds",
        lambda *_, **__: 10,
    ),
    "ended job keeps its values": _plant_in_lua(
        invariants.values_leave_redis,
        WAITS,
        correct="function apply.finish(finish)",
        wrong="function apply.finish(finish) do return 'ok' end",
    ),
    "start deletes early signals": _plant_in_lua(
        invariants.handler_reads_an_acknowledged_signal,
        Scenario.parse(seed=1, options="jobs,waits,delay"),
        correct="open(resumption.opened_ms)",
        wrong="open(resumption.opened_ms + 1)",
    ),
    "last write wins": _plant_in_lua(
        invariants.first_write_wins,
        WAITS,
        correct="if not stored then\n    if get_total_size()",
        wrong="if status ~= 'ok' then\n    if get_total_size()",
    ),
    "job succeeds without room": PlantedBug(
        invariants.succeeded_job_has_its_result,
        Scenario.parse(seed=1, options="jobs,result-quota"),
        f"{INBOUND}.jobs.result_layers.Forward",
        lambda *_, **__: Completion(HttpResponse(200, [])),
    ),
    "undeclared app gets 16 jobs": PlantedBug(
        invariants.default_job_limit_holds,
        Scenario.parse(seed=0, options="jobs,slow,defaults"),
        f"{INBOUND}.admission.default_limit.DefaultJobLimit.get",
        lambda _: 16,
    ),
    "quick work admits any route": PlantedBug(
        invariants.default_job_limit_holds,
        Scenario.parse(seed=0, options="jobs,routes,slow,defaults"),
        f"{INBOUND}.admission.default_limit.DefaultJobLimit.build_filter",
        lambda *_: lambda _: True,
    ),
    "404 is final during a rollout": PlantedBug(
        invariants.dead_letter_has_cause,
        Scenario.parse(seed=2, options="new-paths,rollout"),
        f"{INBOUND}.routing.releases.ReleaseRouter.retry_elsewhere",
        lambda *_: None,
    ),
    "jobs take every slot": PlantedBug(
        invariants.jobs_leave_a_slot_for_calls,
        Scenario.parse(seed=0, options="jobs,slow,calls"),
        f"{INBOUND}.admission.recent_calls.RecentCalls.exist",
        replacement=False,
    ),
    "retry is not published": PlantedBug(
        invariants.nothing_is_lost,
        Scenario.parse(seed=0, options="jobs,retry"),
        f"{INBOUND}.delivery.settlement.Settlement.republish",
        _skip,
    ),
    "finished run counts as queued": PlantedBug(
        invariants.due_time_runs,
        Scenario.parse(seed=0, options="schedules,schedule-backlog"),
        "meshq.messaging.jobs.scheduler.Scheduler._is_previous_run_queued",
        _has_previous_run,
    ),
    "schedule ignores its queued run": PlantedBug(
        invariants.runs_do_not_accumulate,
        Scenario.parse(seed=0, options="schedules,schedule-backlog"),
        "meshq.messaging.jobs.scheduler.Scheduler._is_previous_run_queued",
        _skip,
    ),
    "stale unique job starts": _plant_in_lua(
        invariants.unique_job_does_not_follow_a_later_one,
        Scenario.parse(seed=32, options="jobs,unique,delay,retry,reject,slow,dead-letters,redis-failover"),
        correct="if is_forced or not (command.unique",
        wrong="if true or not (command.unique",
    ),
    "key forgets its success": _plant_in_lua(
        invariants.job_runs_once,
        Scenario.parse(seed=1, options="idempotency,late-duplicates"),
        correct="math.max(command.created_ms, command.due_ms) + KEY_TTL_MS",
        wrong="command.created_ms + KEY_TTL_MS",
    ),
    "outdated job is retried": _plant_in_lua(
        invariants.replaced_job_does_not_start,
        Scenario.parse(seed=0, options="jobs,unique,retry,slow"),
        correct="return record[REPLACED_BY] ~= '' and record[ATTEMPT] > 0",
        wrong="return false",
    ),
    "checkpoint is not stored": PlantedBug(
        invariants.job_resumes_from_its_latest_checkpoint,
        Scenario.parse(seed=0, options="jobs,checkpoints,retry"),
        f"{INBOUND}.jobs.checkpoints.JobCheckpoints.save",
        _skip,
    ),
    "job starts without a lease": PlantedBug(
        invariants.job_runs_once,
        Scenario.parse(seed=1, options="jobs,slow,broker-outage,nack"),
        f"{INBOUND}.jobs.tracker.JobTracker.acquire",
        _skip_layer,
    ),
    "preview header is ignored": PlantedBug(
        invariants.preview_selects_the_canary,
        Scenario.parse(seed=25, options="calls,grpc,canary,preview"),
        f"{CALLS}.encoder.find_preview",
        lambda *_: None,
    ),
    "failure is not reported": PlantedBug(
        invariants.job_reaches_final_state,
        Scenario.parse(seed=0, options="jobs,reject"),
        f"{INBOUND}.jobs.tracker.JobTracker.record_outcome",
        _skip_outcome_after_400,
    ),
    "failover loses acknowledged results": PlantedBug(
        invariants.job_reaches_final_state,
        Scenario.parse(seed=1, options="jobs,redis-failover"),
        WAIT_FOR_REPLICA,
        _skip,
    ),
    "limits are ignored": PlantedBug(
        invariants.tenant_concurrency_holds,
        Scenario.parse(seed=0, options="jobs,tenant-concurrency"),
        f"{INBOUND}.jobs.limits.limiter.JobLimiter.enforce",
        _skip_layer,
    ),
    "waiters are not notified": PlantedBug(
        invariants.waiter_is_notified,
        Scenario.parse(seed=0, options="jobs"),
        "meshq_sidecar.api.jobs.notifications.JobNotifications._notify",
        lambda *_, **__: None,
    ),
    "backlog is not sorted": PlantedBug(
        invariants.tenants_take_turns,
        Scenario.parse(seed=0, options="tenant-backlog"),
        f"{INBOUND}.jobs.limits.sorter.BacklogSorter._sort",
        _skip,
    ),
    "one tenant's turns are longer": PlantedBug(
        invariants.backlog_gets_its_share_of_turns,
        Scenario.parse(seed=0, options="tenant-backlog"),
        f"{INBOUND}.jobs.limits.dispatcher.JobDispatcher._size_turn",
        lambda _, lane, __: 7 if lane.key.labels == (("tenant", "rival"),) else 1,
    ),
    "jobs run one at a time": PlantedBug(
        invariants.free_capacity_is_used,
        Scenario.parse(seed=0, options="jobs,slow"),
        f"{INBOUND}.admission.job_line.JobLine._may_grant",
        lambda line, _: not line.running,
    ),
    "outliers are not ejected": PlantedBug(
        invariants.broken_instance_is_ejected,
        Scenario.parse(seed=1, options="calls,failing-instance"),
        f"{CALLS}.balancer.Balancer.record_response",
        lambda *_, **__: None,
    ),
    "broken stream counts as a success": PlantedBug(
        invariants.broken_instance_is_ejected,
        Scenario.parse(seed=1, options="calls,streams,failing-instance"),
        f"{CALLS}.stats._get_final_status",
        lambda status, *_, **__: status,
    ),
    "burst goes to one instance": PlantedBug(
        invariants.burst_is_spread,
        Scenario.parse(seed=1, options="calls,grpc,bursts,defaults"),
        f"{CALLS}.balancer.Balancer.select",
        lambda balancer, *arguments: next(iter(balancer.list_eligible(*arguments)), None),
    ),
    "overdue job is abandoned": PlantedBug(
        invariants.work_is_not_cut_short,
        Scenario.parse(seed=0, options="jobs,overdue"),
        f"{INBOUND}.app_io.app_client.AppClient._on_overdue",
        lambda *_: 0,
    ),
    "abandoned call keeps running": PlantedBug(
        invariants.abandoned_call_is_dropped,
        Scenario.parse(seed=0, options="calls,impatient,hanging-instance"),
        f"{CALLS}.dispatcher.Dispatcher.cancel",
        lambda *_: None,
    ),
    "running job ignores its cancellation": PlantedBug(
        invariants.cancellation_stops_job,
        Scenario.parse(seed=0, options="jobs,slow,cancel,operator-cancel"),
        f"{INBOUND}.jobs.tracker.JobTracker._interrupt_cancelled_jobs",
        _skip,
    ),
    "failover loses acknowledged cancellations": PlantedBug(
        invariants.cancellation_stops_job,
        Scenario.parse(seed=18, options="jobs,slow,cancel,delay,redis-failover"),
        WAIT_FOR_REPLICA,
        _skip,
    ),
    "purge does nothing": PlantedBug(
        invariants.purge_removes_waiting_jobs,
        Scenario.parse(seed=0, options="jobs,tenant-concurrency,slow,purge"),
        "meshq.control.mesh.resolve_majors",
        lambda *_: [],
    ),
    "sidecars ignore the purge watermark": PlantedBug(
        invariants.purge_prevents_retries,
        Scenario.parse(seed=2, options="events,retry,purge"),
        f"{INBOUND}.layers.purge.Purges._get_cutoff_ms",
        lambda *_: None,
    ),
    "overflow is not reported": PlantedBug(
        invariants.backlog_is_counted,
        Scenario.parse(seed=0, options="overload,watch"),
        "meshq.messaging.calls.overflow_reporter.OverflowReporter.on_overflow",
        lambda *_: None,
    ),
    "callers ignore a purge": PlantedBug(
        invariants.purge_ends_waiting_calls,
        Scenario.parse(seed=1, options="calls,pause,purge"),
        f"{CALLS}.inbox.Inbox._on_purged",
        lambda *_: None,
    ),
    "captured call never passes through": PlantedBug(
        invariants.captured_call_works,
        Scenario.parse(seed=1, options="capture,broker-outage"),
        "meshq.core.traffic.capture.find_mesh_only_reason",
        lambda *_, **__: "strict",
    ),
    "hook ignores the ingress controller": PlantedBug(
        invariants.direct_request_works,
        Scenario.parse(seed=0, options="ingress,restart,rollout"),
        "meshq_sidecar.capture.inbound.InboundCapture.wait_for_endpoint_removal",
        _skip,
    ),
    "rejected job keeps its slot": PlantedBug(
        invariants.slots_and_permits_return,
        Scenario.parse(seed=0, options="jobs,reject"),
        f"{INBOUND}.admission.controller.Admission.release",
        _keep_slot_after_400,
    ),
    "job ignores another holder's lease": _plant_in_lua(
        invariants.job_runs_once,
        Scenario.parse(seed=1, options="jobs,slow,broker-outage,nack"),
        correct="stored[LEASE_UNTIL_MS] > now and stored[HOLDER] ~= command.holder",
        wrong="false",
    ),
    "permits are off by one": _plant_in_lua(
        invariants.tenant_concurrency_holds,
        Scenario.parse(seed=0, options="jobs,tenant-concurrency"),
        correct="used >= entry.concurrency",
        wrong="used > entry.concurrency",
    ),
    "report overwrites a cancellation": _plant_in_lua(
        invariants.cancellation_stops_job,
        Scenario.parse(seed=0, options="jobs,slow,cancel,operator-cancel"),
        correct="if IS_FINISHED[report.state] then",
        wrong="if report.state then",
    ),
    "instance ignores the other filters": PlantedBug(
        invariants.wanted_event_is_not_dropped,
        Scenario.parse(seed=1, options="events,filters"),
        "meshq.core.subscriptions.filter_routing.get_filters",
        lambda *_: [],
    ),
    "event overtakes a forwarded one": PlantedBug(
        invariants.key_order_holds_across_filters,
        Scenario.parse(seed=1, options="events,filters,ordered"),
        f"{INBOUND}.events.forwarded_keys.ForwardedKeys.record",
        _skip,
    ),
    "deleted instance keeps its load report": _plant_in_lua(
        invariants.redis_keys_return,
        Scenario.parse(seed=0, options="jobs,rollout"),
        correct="checked_call('HDEL', REPORTS, id)",
        wrong="",
    ),
}


@contextmanager
def _plant(name: str) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PLANTED_BUGS[name].target, PLANTED_BUGS[name].replacement)
        yield


def run_with_bug(name: str) -> Result:
    with _plant(name):
        return run(PLANTED_BUGS[name].scenario)


def report_bug(name: str, scenario: Scenario) -> str:
    with _plant(name):
        return format_failure(shrink(run(scenario)))
