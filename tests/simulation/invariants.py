"""What users can rely on, checked against a run's history. docs/internals/simulation.md lists the ten invariants.

A check excuses only what its invariant lists as an exception. Defects belong in `known_defects.py`.
"""

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import NamedTuple

from tests.simulation.history import DEAD_LETTER_KINDS, NEVER, Attempt, History, Message, Replica
from tests.simulation.scenario import (
    DEFERRAL_SECONDS,
    MAX_ATTEMPTS,
    MAX_REPLICAS,
    RETRY_DELAYS,
    SHARED_RATE,
    SLOTS,
    TENANT_CONCURRENCY,
    TENANT_RATE,
)

CALLS = ("call", "grpc", "captured")
REDIS_LOSS = {"redis-flush", "redis-failover"}
REDIS_FAULTS = REDIS_LOSS | {"redis-outage"}
BROKER_DOWN = {"broker-outage", "broker-cut", "broker-alarm"}
BROKER_FAULTS = BROKER_DOWN | {"broker-freeze", "slow-confirms", "nack"}
BROKEN_INSTANCE = {"failing-instance", "hanging-instance"}

LEASE_SECONDS = 15.0
"""The longest lease of an instance, a job, a permit or an idempotency key, and so the time to detect a failure."""
PROPAGATION_SECONDS = 3.0
"""The time for an operator's command or a cancellation to reach the sidecars."""
CIRCUIT_SECONDS = 30.0
"""The longest pause of the circuit breaker."""
MAX_NEEDLESS_WAIT_SECONDS = 15
MAX_SCALING_SECONDS = 60
MIN_GOODPUT = 0.6
"""The share of an overloaded service's capacity that must yield responses that reach their clients."""


class Finding(NamedTuple):
    """One violation of a check."""

    at: float
    detail: str
    message: Message | None = None


Check = Callable[[History], Iterator[Finding]]
CHECKS: dict[Check, int] = {}
"""Each check, and the number of its invariant."""


def invariant(number: int) -> Callable[[Check], Check]:
    def register(check: Check) -> Check:
        CHECKS[check] = number
        return check

    return register


def may_be_cancelled(history: History, message: Message) -> bool:
    family = filter(None, (message, message.parent))
    return any(each.cancel_requested_at < NEVER or history.had({"purge"}, each.sent_at) for each in family)


def was_restarted(message: Message, until: float = NEVER) -> bool:
    """Return whether a replay or another submission may have begun a new series of attempts."""
    return any(at <= until for at in (*message.replayed_at, *(each.sent_at for each in message.submissions[1:])))


def may_have_copies(history: History, event: Message) -> bool:
    """Events have no record, so a lost connection or confirm can leave two copies that run independently."""
    return event.kind == "event" and history.had(BROKER_FAULTS | {"kill", "kill-client"}, event.sent_at)


def was_holder_lost(history: History, attempt: Attempt, until: float) -> bool:
    """Return whether an attempt's pod may have ended before it could record the outcome."""
    replica = attempt.replica
    is_cut_off = history.had(BROKER_FAULTS, attempt.ended_at, replica.gone_at)
    return replica.gone_at <= until and (is_cut_off or replica.gone_at < attempt.ended_at + PROPAGATION_SECONDS)


def get_backoff(attempt: Attempt, *, counts_interruptions: bool) -> float:
    """Return the seconds until the next attempt. An interruption may or may not count as a failure."""
    if attempt.status == 429:
        return DEFERRAL_SECONDS
    earlier = [each for each in attempt.message.attempts if each.started_at <= attempt.started_at]
    failures = sum(each.status >= 500 or (counts_interruptions and not each.status) for each in earlier)
    return RETRY_DELAYS[min(max(failures, 1), len(RETRY_DELAYS)) - 1]


class Wait(NamedTuple):
    """The time that a message has spent in the mesh before one attempt."""

    message: Message
    started_at: float
    due_at: float
    ended_at: float


def list_waits(history: History) -> Iterator[Wait]:
    for message in history.messages.values():
        attempts = message.attempts
        if not message.is_durable:
            ended_at = attempts[0].started_at if attempts else message.submissions[0].ended_at
            if attempts or not history.had({"purge"}, message.sent_at, ended_at):
                yield Wait(message, message.sent_at, message.sent_at, ended_at)
        elif message.id and attempts:
            spooling = history.find_periods(BROKER_FAULTS | {"kill-client"}, message.sent_at, attempts[0].started_at)
            queued_at = max(
                [message.accepted_at, *(each.ended_at for each in spooling if history.scenario.has("spool"))]
            )
            waits = [Wait(message, queued_at, queued_at + message.delay, attempts[0].started_at)]
            for previous, attempt in pairwise(attempts):
                if previous.status not in (200, 400):
                    due_at = previous.ended_at + 1.2 * get_backoff(previous, counts_interruptions=True)  # with jitter
                    waits.append(Wait(message, previous.ended_at, due_at, attempt.started_at))
            yield from (
                wait for wait in waits if not any(wait.started_at <= at <= wait.ended_at for at in message.replayed_at)
            )


# --- 1. Nothing is lost -----------------------------------------------------------------------------------------------


@invariant(1)
def nothing_is_lost(history: History) -> Iterator[Finding]:
    for message in history.select_accepted("job", "event"):
        has_ended = 200 in message.statuses or message.dead_letter_reasons or may_be_cancelled(history, message)
        if not (has_ended or is_left_waiting(history, message)):
            yield Finding(history.ended_at, f"was neither handled nor dead-lettered: {message.statuses}", message)


def is_left_waiting(history: History, job: Message) -> bool:
    """A job that selects a major version rightly waits until that returns."""
    topic_suffix = f".v{job.version.partition('.')[0]}"
    return any(row["topic"].endswith(topic_suffix) and row["ready"] for row in _list_unserved_queues(history))


def _list_unserved_queues(history: History) -> list[dict]:
    major = history.attempts[-1].replica.version.partition(".")[0] if history.attempts else "1"
    rows = [row for row in history.final_queues if (row["topic"] or "").startswith("work") and row["kind"] != "dead"]
    return [row for row in rows if history.scenario.has("selector") and not row["topic"].endswith(f".v{major}")]


# --- 2. Nothing runs twice without a cause ----------------------------------------------------------------------------


@invariant(2)
def call_starts_once(history: History) -> Iterator[Finding]:
    for call in history.select(*CALLS):
        is_idempotent = call.method == "GET" or call.has_idempotency_key
        for first, second in pairwise(call.attempts):
            has_cause = not first.status or history.had(BROKER_FAULTS | {"kill"}, call.sent_at, second.started_at)
            if not (is_idempotent and has_cause):
                yield Finding(second.started_at, f"started again, although it is a {call.method}", call)


@invariant(2)
def job_runs_once(history: History) -> Iterator[Finding]:
    for message in history.select("job", "event"):
        for first, second in pairwise(message.attempts):
            if may_have_copies(history, message) or history.had(REDIS_FAULTS, first.started_at - 1, second.started_at):
                continue
            if first.is_open(second.started_at):
                yield Finding(second.started_at, "ran twice at once", message)
            elif first.status == 200 and not was_holder_lost(history, first, second.started_at):
                yield Finding(second.started_at, "ran again after it had succeeded", message)


# --- 3. Everything ends, and says so ----------------------------------------------------------------------------------


@invariant(3)
def request_is_answered(history: History) -> Iterator[Finding]:
    for message in history.messages.values():
        for submission in message.submissions:
            is_late = not message.is_durable and submission.ended_at > submission.sent_at + message.timeout + 1
            if is_late or (submission.error == "abandoned" and message.is_timeout_sent):
                yield Finding(submission.ended_at, "got no response in time", message)
            if submission.status == 200 and submission.body != message.name.encode():
                yield Finding(submission.ended_at, f"got another response than its own: {submission.body!r}", message)


@invariant(3)
def job_reaches_final_state(history: History) -> Iterator[Finding]:
    for job in history.select_accepted("job"):
        is_forgotten = job.final_state == "unknown" and history.had(REDIS_LOSS, job.sent_at)
        if job.final_state in ("pending", "unknown") and not (is_forgotten or is_left_waiting(history, job)):
            yield Finding(history.ended_at, f"is still {job.final_state} after {job.statuses}", job)


@invariant(3)
def final_state_is_true(history: History) -> Iterator[Finding]:
    for job in history.select_accepted("job"):
        is_true = {
            "succeeded": 200 in job.statuses,
            "failed": bool(job.dead_letter_reasons) and not _has_certain_success(history, job),
            "cancelled": may_be_cancelled(history, job),
        }
        if not is_true.get(job.final_state, True):
            yield Finding(history.ended_at, f"is {job.final_state} after {job.statuses}", job)


def _has_certain_success(history: History, job: Message) -> bool:
    successes = [each for each in job.attempts if each.status == 200 and not was_holder_lost(history, each, NEVER)]
    return bool(successes) and not history.had(REDIS_LOSS, job.sent_at)


@invariant(3)
def callback_arrives(history: History) -> Iterator[Finding]:
    for job in history.select_accepted("job"):
        if job.has_callback and not (
            job.callback_count or may_be_cancelled(history, job) or is_left_waiting(history, job)
        ):
            yield Finding(history.ended_at, "never called back", job)


@invariant(3)
def queues_drain(history: History) -> Iterator[Finding]:
    for row in history.final_queues:
        if (
            (row["ready"] or row["inFlight"])
            and row["kind"] not in DEAD_LETTER_KINDS
            and row not in _list_unserved_queues(history)
        ):
            yield Finding(history.ended_at, f"{row['queue']} keeps {row['ready']} ready, {row['inFlight']} in flight")


# --- 4. Limits hold as the app sees them ------------------------------------------------------------------------------


def _list_work_starts(history: History) -> Iterator[tuple[float, Attempt, list[Attempt]]]:
    """Yield each time at which a handler of `work` starts or continues, with the handlers that are then working."""
    for attempt in history.attempts:
        for at in (attempt.started_at, attempt.wait_ended_at):
            if at < NEVER and attempt.replica.service == "work":
                yield at, attempt, [each for each in history.list_open(at) if each.is_working(at)]


@invariant(4)
def app_concurrency_holds(history: History) -> Iterator[Finding]:
    for at, attempt, working in _list_work_starts(history):
        names = [each.message.name for each in working if each.replica is attempt.replica]
        if len(names) > SLOTS:
            yield Finding(at, f"made {attempt.replica.name} work on {names}", attempt.message)


@invariant(4)
def tenant_concurrency_holds(history: History) -> Iterator[Finding]:
    for at, attempt, working in _list_work_starts(history) if history.scenario.has("tenant-concurrency") else ():
        peers = [
            each for each in working if each.message.kind == "job" and each.message.tenant == attempt.message.tenant
        ]
        if len(peers) > TENANT_CONCURRENCY and not history.had(REDIS_LOSS, peers[0].started_at - 1, at):
            yield Finding(at, f"made its tenant run {[each.message.name for each in peers]}", attempt.message)


@invariant(4)
def rate_holds(history: History) -> Iterator[Finding]:
    window = 5
    starts = [attempt for attempt in history.attempts if attempt.message.kind == "job"]
    for attempt in starts:
        at = attempt.started_at
        tenants = [each.message.tenant for each in starts if at - window < each.started_at <= at]
        counts = {
            "shared-rate": len(tenants) / SHARED_RATE,
            "tenant-rate": tenants.count(attempt.message.tenant) / TENANT_RATE,
        }
        for limit, used_seconds in counts.items():
            if (
                history.scenario.has(limit)
                and used_seconds > window + 2
                and not history.had(REDIS_LOSS, at - window, at)
            ):
                yield Finding(at, f"used {used_seconds:g} s of the {limit} within {window} s", attempt.message)


@invariant(4)
def start_conditions_hold(history: History) -> Iterator[Finding]:
    for attempt in history.attempts:
        message = attempt.message
        age = attempt.started_at - message.sent_at
        if age < message.delay - 0.01:
            yield Finding(attempt.started_at, f"started after {age:.2f} s of its delay", message)
        if age > message.timeout + 0.01 and message.is_timeout_sent and not message.replayed_at:
            yield Finding(attempt.started_at, f"started {age - message.timeout:.2f} s after its deadline", message)
        if message.version not in ("", attempt.replica.version):
            yield Finding(attempt.started_at, f"started on version {attempt.replica.version}", message)


@invariant(4)
def retry_policy_holds(history: History) -> Iterator[Finding]:
    for message in history.select("job", "event"):
        for first, second in pairwise(message.attempts):
            at = second.started_at
            is_count_lost = history.had(REDIS_FAULTS, message.sent_at, at) and history.had(
                BROKER_FAULTS, message.sent_at, at
            )
            if is_count_lost or may_have_copies(history, message) or was_restarted(message, at):
                break
            if was_holder_lost(history, first, at):
                break
            backoff = get_backoff(first, counts_interruptions=False)
            failures = sum(each.status >= 500 for each in message.attempts if each.started_at < at)
            if first.status == 400 or failures >= MAX_ATTEMPTS:
                yield Finding(at, "was retried after its last attempt", message)
            elif first.status >= 429 and at - first.ended_at < backoff - 0.01:
                yield Finding(at, f"was retried after {at - first.ended_at:.1f} s instead of {backoff} s", message)


@invariant(4)
def key_order_holds(history: History) -> Iterator[Finding]:
    ordered = [each for each in history.select_accepted("job", "event") if each.ordering_key and each.attempts]
    for earlier in ordered:
        last = next(
            (each for each in earlier.attempts if each.status in (200, 400)), earlier.attempts[:MAX_ATTEMPTS][-1]
        )
        is_across_majors = earlier.kind == "job" and history.had({"major-rollout"}, until=last.started_at)
        if is_across_majors or was_restarted(earlier, last.started_at):
            continue
        for later in ordered:
            at = later.attempts[0].started_at
            if (
                later.ordering_key == earlier.ordering_key
                and later.sent_at > earlier.accepted_at
                and at < last.ended_at
            ):
                yield Finding(at, f"was overtaken by {later.name}", earlier)


# --- 5. Nothing waits beside free capacity ----------------------------------------------------------------------------


def is_recovering(history: History, at: float) -> bool:
    """Return whether a server is down or the service is paused, or the mesh may not have noticed a change yet."""
    return (
        history.had(BROKER_FAULTS | REDIS_FAULTS | {"slow-redis", "pause", "app-crash"}, at - PROPAGATION_SECONDS, at)
        or history.had({"failing-dependency", "major-rollout"}, at - CIRCUIT_SECONDS, at)
        or any(each.gone_at <= at < each.gone_at + LEASE_SECONDS for each in history.replicas if each.was_killed)
    )


def list_healthy(history: History, service: str, at: float) -> list[Replica]:
    impaired = history.find_periods(BROKEN_INSTANCE | {"drain", "app-crash", "broker-cut"}, at, at)
    excluded = [period.replica for period in impaired]
    return [replica for replica in history.list_ready(service, at) if replica not in excluded]


def _is_held_back(history: History, message: Message, at: float) -> bool:
    """Return whether a limit or an earlier message with its ordering key rightly keeps a message from starting."""
    has = history.scenario.has
    if message.ordering_key:
        for other in history.messages.values():
            is_ahead = other.ordering_key == message.ordering_key and other.sent_at < message.sent_at
            if is_ahead and not any(each.status in (200, 400) and each.ended_at <= at for each in other.attempts[-1:]):
                return True
    if message.kind != "job":
        return False
    jobs = [each for each in history.attempts if each.message.kind == "job" and each.started_at <= at]
    own = [each for each in jobs if each.message.tenant == message.tenant]
    holders = [each for each in own if (each.is_working(at) if message.parent else each.is_open(at))]
    return (
        (has("tenant-concurrency") and len(holders) >= TENANT_CONCURRENCY)
        or (has("tenant-rate") and any(each.started_at > at - 2 / TENANT_RATE for each in own))
        or (has("shared-rate") and any(each.started_at > at - 2 / SHARED_RATE for each in jobs))
    )


def _has_free_slot(history: History, message: Message, at: float) -> bool:
    busy = [attempt.replica for attempt in history.list_open(at) if attempt.is_working(at)]
    eligible = [each for each in history.list_ready(message.service, at) if message.version in ("", each.version)]
    healthy = list_healthy(history, message.service, at)
    is_free = [replica in healthy and busy.count(replica) < SLOTS for replica in eligible]
    is_assigned = message.session or history.had({"canary"}, at, at)  # to an instance that the client cannot see
    return any(is_free) and (all(is_free) or not is_assigned)


def _list_startable_seconds(history: History, wait: Wait) -> list[float]:
    seconds = (wait.due_at + offset for offset in range(int(wait.ended_at - wait.due_at)))
    return [at for at in seconds if not (is_recovering(history, at) or _is_held_back(history, wait.message, at))]


@invariant(5)
def free_capacity_is_used(history: History) -> Iterator[Finding]:
    for wait in list_waits(history):
        if wait.ended_at > wait.due_at + MAX_NEEDLESS_WAIT_SECONDS and not wait.message.is_forbidden:
            idle = [at for at in _list_startable_seconds(history, wait) if _has_free_slot(history, wait.message, at)]
            # Each instance detects for itself that the owner of an idempotency key is lost.
            has_lost_key = wait.message.has_idempotency_key and history.had(
                REDIS_LOSS | {"kill"}, wait.started_at - 1, wait.ended_at
            )
            if len(idle) > MAX_NEEDLESS_WAIT_SECONDS + has_lost_key * 2 * LEASE_SECONDS:
                detail = f"waited for {len(idle)} s beside a free slot, between {idle[0]:.0f} and {idle[-1]:.0f} s"
                yield Finding(idle[MAX_NEEDLESS_WAIT_SECONDS], detail, wait.message)


@invariant(5)
def backlog_adds_replicas(history: History) -> Iterator[Finding]:
    workers = [replica for replica in history.replicas if replica.service == "work"]
    for wait in list_waits(history) if history.scenario.has("autoscaler") else ():
        if wait.message.service != "work" or wait.message.version or wait.ended_at < wait.due_at + 30:
            continue
        counts = [
            sum(each.created_at <= at < each.stopping_at for each in workers)
            for at in _list_startable_seconds(history, wait)
            if not history.had({"autoscaler-restart", "statistics-outage", "kill"}, at - LEASE_SECONDS, at)
            and not _has_free_slot(history, wait.message, at)
        ]
        if counts.count(0) > 30 or (len(counts) > MAX_SCALING_SECONDS and max(counts) == counts[0] < MAX_REPLICAS):
            yield Finding(wait.ended_at, f"waited for {len(counts)} s at {min(counts)} replicas", wait.message)


# --- 6. Failures stay where they are ----------------------------------------------------------------------------------


def _is_avoidable(history: History, attempt: Attempt, failures_to_detect: int) -> bool:
    """Return whether an attempt went to an instance that had shown itself to be broken, beside a healthy one."""
    at = attempt.started_at
    if attempt.fault not in BROKEN_INSTANCE or attempt.message.session or attempt.message.version:
        return False
    if history.had({"canary", "major-rollout", "failing-dependency"}, at - CIRCUIT_SECONDS, at):
        return False
    similar = [each for each in history.attempts if each.message.is_durable == attempt.message.is_durable]
    failures = sum(
        each.replica is attempt.replica and each.fault == attempt.fault and each.ended_at < at - 1 for each in similar
    )
    return failures >= failures_to_detect and bool(list_healthy(history, "work", at))


@invariant(6)
def dead_letter_has_cause(history: History) -> Iterator[Finding]:
    for message in history.select_accepted("job", "event"):
        failures = [each for each in message.attempts if each.status not in (200, 429)]
        has_failed = len(failures) >= MAX_ATTEMPTS and not _is_avoidable(history, failures[-1], failures_to_detect=10)
        last_pod = [each for each in history.replicas if each.service == "work"][-1]
        is_justified = {
            "deadline": message.timeout < NEVER,
            "denied": message.is_forbidden,
            "no-such-version": last_pod.version != message.version or history.scenario.has("major-rollout", "canary"),
        }
        for reason in message.dead_letter_reasons:
            if not is_justified.get(reason, has_failed or 400 in message.statuses):
                at = message.attempts[-1].ended_at if message.attempts else history.ended_at
                yield Finding(at, f"was dead-lettered ({reason}) after {message.statuses}", message)


@invariant(6)
def broken_instance_is_ejected(history: History) -> Iterator[Finding]:
    for fault in history.find_periods(BROKEN_INSTANCE):
        calls = [each for each in history.attempts if each.fault == fault.name and not each.message.is_durable]
        avoidable = [each for each in calls if _is_avoidable(history, each, failures_to_detect=5)]
        # An ejected instance is probed, and a new caller has to detect it again.
        if len(avoidable) > 5 and not history.had({"kill-client"}, fault.started_at, fault.ended_at):
            yield Finding(
                avoidable[-1].started_at,
                f"is one of {len(avoidable)} calls to a broken instance",
                avoidable[-1].message,
            )


def _was_instance_lost(history: History, call: Message) -> bool:
    """A caller cannot tell whether a lost instance has started a call."""
    ended_at = call.submissions[0].ended_at
    losses = history.find_periods({"kill", "app-crash"}, call.sent_at - LEASE_SECONDS, ended_at)
    return any(period.replica and period.replica.service == call.service for period in losses)


@invariant(6)
def error_has_cause(history: History) -> Iterator[Finding]:
    for message in history.select("job", "event", "call", "grpc"):
        for submission in message.submissions:
            during = (submission.sent_at - 1, submission.ended_at)
            is_excused = (
                not submission.error
                or submission.error in ("deadline", "abandoned")  # `free_capacity_is_used` checks the wait
                or (submission.error == "denied" and message.is_forbidden)
                or submission.sender.gone_at <= submission.ended_at
                or history.had(BROKER_FAULTS if message.is_durable else BROKER_DOWN, *during)
                or (message.has_idempotency_key and not message.is_durable and history.had({"redis-outage"}, *during))
                or (submission.error == "no-such-version" and message.version)
                or (submission.error == "bad-gateway" and _was_instance_lost(history, message))
                or any(attempt.fault for attempt in message.attempts)
            )
            if not is_excused:
                yield Finding(submission.ended_at, f"failed with {submission.error}", message)


# --- 7. Overload degrades gracefully ----------------------------------------------------------------------------------


@invariant(7)
def overloaded_service_stays_useful(history: History) -> Iterator[Finding]:
    for overload in history.find_periods({"overload"}):
        since = (overload.started_at + overload.ended_at) / 2
        if any(
            each is not overload
            for each in history.find_periods(history.scenario.options, since - 10, overload.ended_at + 5)
        ):
            continue
        capacity = 0
        useful = 0
        for at in range(round(since), round(overload.ended_at)):
            working = [each for each in history.list_open(at) if each.replica.service == "work"]
            useful += sum(each.message.is_durable or each.message.submissions[0].status == 200 for each in working)
            capacity += SLOTS * min(len(history.list_ready("work", each)) for each in (at, overload.started_at))
        if useful < MIN_GOODPUT * capacity:
            yield Finding(overload.ended_at, f"successful work used {useful / capacity:.0%} of the capacity")


@invariant(7)
def abandoned_call_is_dropped(history: History) -> Iterator[Finding]:
    """Otherwise, the backlog of an overload would delay the calls after it."""
    for call in history.select(*CALLS):
        submission = call.submissions[0]
        for attempt in call.attempts if submission.error in ("deadline", "abandoned") else ():
            # A call with a key finishes once it has started, so that a retry can get its response.
            used_at = attempt.started_at if call.has_idempotency_key else attempt.ended_at
            is_late = used_at > submission.ended_at + PROPAGATION_SECONDS
            if is_late and not history.had(BROKER_FAULTS | {"kill-client"}, call.sent_at, attempt.ended_at):
                yield Finding(attempt.ended_at, "occupied the app after its client had gone", call)


# --- 8. Operators see and control everything that waits ---------------------------------------------------------------


def list_waiting(history: History, since: float, until: float) -> list[Wait]:
    """Return the waits at `work` that have lasted for a whole interval."""
    waits = [wait for wait in list_waits(history) if wait.message.service == "work"]
    return [wait for wait in waits if wait.started_at <= since and wait.ended_at > until]


def list_counted_waits(history: History, at: float) -> list[Wait]:
    """Return the waits that are long enough to appear in the broker's statistics and the sidecars' heartbeats."""
    return list_waiting(history, at - 10, at + 1)


@invariant(8)
def backlog_is_counted(history: History) -> Iterator[Finding]:
    for at, queued_count, _ in history.inspections:
        names = [wait.message.name for wait in list_counted_waits(history, at)]
        if len(names) > queued_count and not history.had(
            REDIS_FAULTS | BROKER_FAULTS | {"statistics-outage"}, at - LEASE_SECONDS, at
        ):
            yield Finding(at, f"`meshq queues` shows {queued_count} messages, but these wait: {names}")


@invariant(8)
def listed_state_is_true(history: History) -> Iterator[Finding]:
    for inspection in history.inspections:
        at = inspection.at
        if history.had(BROKER_FAULTS | {"redis-outage", "kill"}, at - LEASE_SECONDS, at):
            continue
        expected = {wait.message: ("scheduled", "queued", "retrying") for wait in list_waiting(history, at - 3, at + 1)}
        expected |= {each.message: ("running",) for each in history.list_open(at - 3) if each.is_open(at + 1)}
        if inspection is history.inspections[-1]:
            finished = [job for job in history.select("job") if job.final_state in ("succeeded", "failed", "cancelled")]
            expected |= {job: (job.final_state,) for job in finished}
        for job, states in expected.items():
            state = inspection.job_states.get(job.id, "missing")
            excuses = REDIS_FAULTS if state == "cancelled" else REDIS_LOSS  # in an outage, a cancelled job can start
            if job.kind == "job" and job.id and state not in states and not history.had(excuses, job.sent_at, at):
                yield Finding(at, f"is listed as {state} instead of {' or '.join(states)}", job)


@invariant(8)
def cancellation_stops_job(history: History) -> Iterator[Finding]:
    for attempt in history.attempts:
        job = attempt.message
        parent = job.parent if job.parent and job.parent.final_state == "cancelled" else job
        cancelled_at = min(job.cancel_confirmed_at, parent.cancel_confirmed_at)
        is_late = (
            attempt.ended_at > cancelled_at + PROPAGATION_SECONDS or attempt.started_at > job.cancel_confirmed_at + 1
        )
        if is_late and not history.had(REDIS_FAULTS, cancelled_at - 1, attempt.ended_at):
            yield Finding(attempt.ended_at, f"ran {attempt.ended_at - cancelled_at:.0f} s after the cancellation", job)


@invariant(8)
def pause_stops_starts(history: History) -> Iterator[Finding]:
    for pause in history.find_periods({"confirmed-pause"}):
        for attempt in history.attempts:
            at = attempt.started_at
            is_paused = (
                attempt.replica.service == "work" and pause.started_at + PROPAGATION_SECONDS < at < pause.ended_at
            )
            if is_paused and not history.had(REDIS_FAULTS, pause.started_at - LEASE_SECONDS, pause.started_at + 1):
                yield Finding(at, "started during a pause", attempt.message)


@invariant(8)
def purge_removes_waiting_jobs(history: History) -> Iterator[Finding]:
    for purge in history.find_periods({"confirmed-purge"}):
        for wait in list_waiting(history, purge.started_at - 1, purge.ended_at + 1):
            if wait.message.kind == "job" and not history.had(REDIS_FAULTS, wait.message.sent_at, wait.ended_at):
                yield Finding(purge.started_at, f"survived a purge, and started at {wait.ended_at:.0f} s", wait.message)


# --- 9. The label does no harm ----------------------------------------------------------------------------------------


@invariant(9)
def captured_call_works(history: History) -> Iterator[Finding]:
    for call in history.select("captured"):
        submission = call.submissions[0]
        losses = history.find_periods(BROKER_DOWN, call.sent_at, submission.ended_at)
        was_in_progress = any(period.started_at >= call.sent_at for period in losses)
        is_excused = was_in_progress or _was_instance_lost(history, call) or any(each.fault for each in call.attempts)
        if submission.status != 200 and history.list_ready("orders", call.sent_at) and not is_excused:
            yield Finding(submission.ended_at, f"failed with {submission.error} beside a Ready pod", call)


@invariant(9)
def intruder_stays_refused(history: History) -> Iterator[Finding]:
    for attempt in history.attempts:
        if attempt.message.is_forbidden:
            yield Finding(attempt.started_at, "got past the allow list", attempt.message)


# --- 10. Nothing leaks ------------------------------------------------------------------------------------------------


@invariant(10)
def slots_and_permits_return(history: History) -> Iterator[Finding]:
    for job in history.select("job"):
        until = job.sent_at + job.seconds - 1
        is_late = job.is_probe and not any(attempt.started_at < until for attempt in job.attempts)
        if is_late and history.list_ready("work", job.sent_at) == history.list_ready("work", until):
            yield Finding(until, "found no free slot or permit in the idle mesh", job)


@invariant(10)
def resources_return(history: History) -> Iterator[Finding]:
    at = history.ended_at
    for name, value in history.final_gauges.items():
        if value:
            yield Finding(at, f"{name} stays at {value:g}")
    for replica in history.replicas:
        is_gone = replica.gone_at < history.inspections[-1].at
        if is_gone and any(f".{replica.name}." in row["queue"] for row in history.final_queues):
            yield Finding(at, f"{replica.name} has left a queue behind")
    if history.scenario.has("autoscaler") and history.list_ready("work", at):
        yield Finding(at, "the idle service does not scale to zero")
