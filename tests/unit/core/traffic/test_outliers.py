"""The comparison of an instance's failures with those of its siblings."""

import pytest

from meshq.core.traffic.outliers import OUTDATED_SECONDS, Health


def record(health: Health, status: int, count: int, at: float) -> None:
    for _ in range(count):
        health.record_response(status, sent_at=at, seconds=0.0, now=at)


@pytest.mark.parametrize("successes", [0, 1])
@pytest.mark.parametrize(("age", "is_outlier"), [(OUTDATED_SECONDS - 1, False), (OUTDATED_SECONDS + 1, True)])
def test_busy_siblings_failures_protect_a_broken_instance_only_while_they_are_recent(
    successes: int, age: float, is_outlier: bool
) -> None:
    sibling = Health()
    broken = Health()
    record(sibling, status=503, count=8, at=0)
    record(sibling, status=200, count=successes, at=age)
    record(broken, status=500, count=10, at=age)

    assert broken.is_outlier([sibling], now=age) == is_outlier


def test_one_error_long_after_a_shared_outage_makes_no_outlier() -> None:
    instance = Health()
    sibling = Health()
    for health in (instance, sibling):
        record(health, status=503, count=30, at=0)
        record(health, status=200, count=10, at=60)
    record(instance, status=404, count=1, at=60)

    assert not instance.is_outlier([sibling], now=60)
