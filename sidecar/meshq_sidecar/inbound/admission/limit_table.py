"""Derives the limits on the app's concurrency. Admission enforces and reports the same values.

No latency or timeout changes a declared limit. The lowest applicable limit wins:

    Limit            Source                                     Applies to
    ---------------  -----------------------------------------  --------------------------------------------
    max_concurrency  MESHQ_APP_CONCURRENCY                      jobs, events, some calls (*)
    capacity         max_concurrency, unless the app lowers it  jobs, events, some calls (*)
    max_open         MESHQ_APP_MAX_OPEN                         all requests and streamed responses together
    connections      how many connections the app accepts       all requests
    memory           a share of MESHQ_MAX_MEMORY                all requests
    default limit    quick successes, if none is declared       jobs, events
    reserved slot    the service's recent calls                 jobs, events
    circuit breaker  the app's consecutive failures             jobs, events

(*) Only if MESHQ_APP_CONCURRENCY is set, the app limits its capacity, or the service has a scaling policy.

`DirectLine` has its own rules, because its clients are not trusted.
"""

from msgspec import Struct

from meshq.core.traffic.admission import AdmissionReason


class LimitInputs(Struct, kw_only=True):
    """All that the limits depend on. Each number is a count of requests."""

    stop_reason: AdmissionReason
    """A drain, a pause or an unready app, or else NONE."""
    open_circuit: AdmissionReason
    """Why the circuit is open, or NONE."""
    max_concurrency: int
    capacity: int
    limits_calls: bool
    """Whether `capacity` also applies to calls."""
    default_limit: int | None
    """None if the app has declared its concurrency."""
    has_recent_calls: bool
    max_open: int
    open_streams: int
    connections: int
    is_over_memory_budget: bool
    overdue_jobs: int
    """The messages that have timed out, and keep their slots until the app ends them."""


class Limits(Struct, kw_only=True):
    """How many requests the app may have."""

    requests: int
    """Requests of all kinds, apart from the limits on connections and memory."""
    slots: int
    """`requests`, within those limits."""
    jobs: int
    """Jobs and events. Connections and open streams change too often to be part of it, because it sizes the prefetch."""
    has_reserved_slot: bool
    is_full_of_overdue_jobs: bool
    stopped_by: AdmissionReason
    """Why no job or event may start, or NONE."""
    lowest: tuple[AdmissionReason, int]
    """The lowest of the limits that come from the app and its settings. Of equal ones, it is the first in the table."""


def derive_limits(inputs: LimitInputs) -> Limits:
    capacity = inputs.capacity
    has_reserved_slot = inputs.has_recent_calls
    requests = capacity if inputs.limits_calls else inputs.max_open
    jobs = min(capacity, inputs.default_limit or capacity, get_job_share(requests, has_reserved_slot))
    is_full_of_overdue_jobs = inputs.overdue_jobs > 0 and inputs.overdue_jobs >= min(
        jobs, get_job_share(inputs.connections, has_reserved_slot)
    )
    stopped_by = inputs.stop_reason or (inputs.open_circuit if capacity else AdmissionReason.APP_CAPACITY)
    if not stopped_by and is_full_of_overdue_jobs:
        stopped_by = AdmissionReason.OVERDUE_JOBS
    lowest = (AdmissionReason.NONE, inputs.max_concurrency)
    for row in (
        (AdmissionReason.APP_CAPACITY, capacity),
        (AdmissionReason.APP_CONNECTIONS, inputs.connections),
        (AdmissionReason.OPEN_STREAMS, max(0, inputs.max_open - inputs.open_streams)),
    ):
        if row[1] < lowest[1]:
            lowest = row
    return Limits(
        requests=requests,
        slots=min(requests, 1 if inputs.is_over_memory_budget else inputs.connections),
        jobs=jobs,
        has_reserved_slot=has_reserved_slot,
        is_full_of_overdue_jobs=is_full_of_overdue_jobs,
        stopped_by=stopped_by,
        lowest=lowest,
    )


def get_job_share(limit: int, has_reserved_slot: bool) -> int:
    """Return the part of a limit that jobs and events may use. They leave a slot for calls, because they can outlast any."""
    return limit - 1 if limit > 1 and has_reserved_slot else limit
