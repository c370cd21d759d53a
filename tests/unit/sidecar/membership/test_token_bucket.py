"""The token bucket that limits registrations and snapshot reads."""

from meshq_sidecar.membership.throttle import TokenBucket


def test_bucket_allows_a_burst_and_then_a_steady_rate() -> None:
    bucket = TokenBucket(4.0, 2)
    assert [bucket.reserve(100.0) for _ in range(4)] == [0.0, 0.0, 0.25, 0.5]
    assert bucket.reserve(100.5) == 0.25
    assert [bucket.reserve(200.0) for _ in range(3)] == [0.0, 0.0, 0.25], (
        "unused tokens accumulate only up to the burst"
    )
