"""The limits that follow from an app's settings and state."""

import pytest
from msgspec.structs import replace

from meshq.core.traffic.admission import AdmissionReason
from meshq_sidecar.inbound.admission.limit_table import LimitInputs, derive_limits

DECLARED = LimitInputs(
    stop_reason=AdmissionReason.NONE,
    open_circuit=AdmissionReason.NONE,
    max_concurrency=8,
    capacity=8,
    limits_calls=True,
    default_limit=None,
    has_recent_calls=False,
    max_open=100,
    open_streams=0,
    connections=100,
    is_over_memory_budget=False,
    overdue_jobs=0,
)


@pytest.mark.parametrize(
    ("change", "slots", "jobs", "lowest"),
    [
        ({}, 8, 8, ("", 8)),
        ({"has_recent_calls": True}, 8, 7, ("", 8)),
        ({"has_recent_calls": True, "capacity": 1}, 1, 1, ("app-capacity", 1)),
        ({"has_recent_calls": True, "limits_calls": False, "default_limit": 2}, 100, 2, ("", 8)),
        ({"connections": 3}, 3, 8, ("app-connections", 3)),
        ({"connections": 3, "capacity": 3}, 3, 3, ("app-capacity", 3)),
        ({"open_streams": 98}, 8, 8, ("open-streams", 2)),
        ({"is_over_memory_budget": True}, 1, 8, ("", 8)),
    ],
)
def test_lowest_limit_applies_and_jobs_leave_a_slot_for_calls(change, slots, jobs, lowest):
    limits = derive_limits(replace(DECLARED, **change))
    assert (limits.slots, limits.jobs, limits.lowest) == (slots, jobs, lowest)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"overdue_jobs": 7}, ""),
        ({"overdue_jobs": 7, "has_recent_calls": True}, "overdue-jobs"),
        ({"overdue_jobs": 3, "connections": 3}, "overdue-jobs"),
        ({"overdue_jobs": 8, "open_circuit": AdmissionReason.OUTLIER}, "outlier"),
        ({"capacity": 0, "open_circuit": AdmissionReason.OUTLIER}, "app-capacity"),
        ({"capacity": 0, "stop_reason": AdmissionReason.PAUSED}, "paused"),
    ],
)
def test_first_reason_that_stops_all_jobs_is_reported(change, reason):
    assert derive_limits(replace(DECLARED, **change)).stopped_by == reason
