"""Builds the commands for a job's record from the job's message."""

from meshq.core.jobs.paths import get_job_path, get_job_query
from meshq.core.jobs.record import (
    NO_MAJOR,
)
from meshq.core.jobs.updates import Accept, Check, Defer
from meshq.core.names import get_topic_major
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import parse_job_major, parse_job_service


def get_due_ms(request: Request) -> int:
    """Return the mesh time at which a job's requested delay ends, or 0 if it has none."""
    delay_ms = request.durable_options.delay_seconds * 1000
    return request.durable_options.accepted_ms + delay_ms if delay_ms else 0


def build_acceptance(request: Request, topic: str, key: str = "", schedule: str = "") -> Accept:
    """Return the caller's update for a job that it has sent to `topic`."""
    lineage = request.durable_options.lineage
    return Accept(
        created_ms=request.durable_options.accepted_ms,
        labels=request.durable_options.labels,
        submission=request.durable_options.submission,
        path=get_job_path(request.target),
        major=get_topic_major(topic),
        key=key,
        unique=request.durable_options.unique,
        is_unversioned=request.unversioned,
        due_ms=get_due_ms(request),
        fresh_replay_ms=request.durable_options.fresh_replay_ms,
        query="" if lineage is None else get_job_query(request.target),
        schedule=schedule,
        root="" if lineage is None else lineage.root,
        parent="" if lineage is None else lineage.parent,
    )


def build_deferral(request: Request, queue: str, limit: str) -> Defer:
    """Return the update for a job from the work queue `queue` that waits for the limit with the description `limit`."""
    lineage = request.durable_options.lineage
    return Defer(
        limit=limit,
        created_ms=request.durable_options.accepted_ms,
        path=get_job_path(request.target),
        submission=request.durable_options.submission,
        replays=request.replays,
        major=parse_job_major(queue) if parse_job_service(queue) else NO_MAJOR,
        attempt=request.attempt,
        labels=request.durable_options.labels,
        root="" if lineage is None else lineage.root,
        parent="" if lineage is None else lineage.parent,
    )


def build_check(request: Request, holder: str = "", key: str = "") -> Check:
    """Return the command that asks whether the process `holder` could start a job with this message."""
    return Check(
        created_ms=request.durable_options.accepted_ms,
        submission=request.durable_options.submission,
        replays=request.replays,
        key=key,
        unique=request.durable_options.unique,
        holder=holder,
        waits=request.durable_options.waits,
        attempt=request.attempt,
    )
