"""The levels by which the broker sorts the tenants' jobs."""

from meshq.core.jobs.levels import (
    HALF_LIFE_SECONDS,
    MAX_COUNTS,
    WAKE_PRIORITY,
    RecentJobs,
    Tenant,
    get_lowest_level,
    get_plain_priority,
)
from meshq.core.protocol.call import NORMAL_PRIORITY, PRIORITIES

ACME = Tenant("ocr.v1", (("tenant", "acme"),), NORMAL_PRIORITY)


def test_levels_fall_within_their_own_priority() -> None:
    recent_jobs = RecentJobs()
    above = WAKE_PRIORITY
    for priority in sorted(PRIORITIES.values(), reverse=True):
        levels = [recent_jobs.add(ACME._replace(priority=priority), now=0) for _ in range(3000)]
        lowest = get_lowest_level(priority)
        assert levels == sorted(levels, reverse=True)
        assert above > levels[0] > levels[-1] >= lowest
        assert {get_plain_priority(level) for level in {priority, lowest, *levels}} == {priority}
        above = lowest


def test_counts_fade_with_time_but_survive_many_small_tenants() -> None:
    recent_jobs = RecentJobs()
    first, *_ = [recent_jobs.add(ACME, now=0) for _ in range(1000)]
    for number in range(2 * MAX_COUNTS):
        recent_jobs.add(ACME._replace(labels=(("tenant", str(number)),)), now=0)
    assert recent_jobs.add(ACME, now=0) < first
    assert recent_jobs.add(ACME, now=10 * HALF_LIFE_SECONDS) == first
