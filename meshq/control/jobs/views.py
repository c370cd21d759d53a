"""The JSON of a job for operators, who see more than the job's sender."""

from typing import Any

from msgspec.structs import replace

from meshq.core.diagnostics.redaction import redact_body
from meshq.core.jobs.record import JobState, ListedJob, describe_job
from meshq.core.jobs.timeline import AttemptOutcome, is_waiting_for_children, list_attempts
from meshq.core.registry.instances import Snapshot, select_pauses
from meshq.core.registry.views import format_unix_ms, service_pauses_as_json

_STATES_HELD_BY_PAUSE = (JobState.SCHEDULED, JobState.QUEUED, JobState.RETRYING)


def describe_listed_job(
    job: ListedJob, now_ms: int, snapshot: Snapshot, *, reveal: bool = False, is_earlier: bool = False
) -> dict[str, Any]:
    """Return the JSON of `models.Job`. `is_earlier` is set for a job of an earlier run."""
    record = job.record
    state = record.get_state(now_ms)
    if state in (JobState.FAILED, JobState.RETRYING) and not reveal:  # the error comes from the app's response body
        record = replace(record, error=redact_body(record.error))
    fields: dict[str, Any] = {
        "query": record.query,
        "schedule": record.schedule,
        "hasChildren": record.has_children,
        "waitingForChildren": is_waiting_for_children(record, now_ms),
        "freshReplayAt": record.is_started_afresh and format_unix_ms(record.fresh_replay_ms),
        "earlierRun": is_earlier,
    }
    if state is JobState.RETRYING:
        attempts = list_attempts(record, now_ms)
        fields["deferred"] = bool(attempts) and attempts[-1].outcome is AttemptOutcome.DEFERRED
        fields["lastMessage"] = record.error
    if state in _STATES_HELD_BY_PAUSE:
        pauses = select_pauses(snapshot.pauses.get(job.service, ()), [record.major])
        fields["pauses"] = service_pauses_as_json(job.service, pauses)
    return describe_job(job._replace(record=record), now_ms) | {name: value for name, value in fields.items() if value}
