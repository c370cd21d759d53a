"""Reservations over periods that are too long for the store's contract tests, which use real time."""

from meshq.core.job_limits import PERMIT_LEASE_MS, Allowance, AllowanceAction, AllowanceUse, Bucket, use_allowances


def test_orphaned_reservation_expires_while_other_jobs_are_woken() -> None:
    buckets = [(Allowance("two", interval_ms=0, concurrency=2, description=""), Bucket())]

    def try_use(action: AllowanceAction, now_ms: int) -> bool:
        refusal, _ = use_allowances(AllowanceUse(action, permit="a", depth=0, now_ms=now_ms), buckets)
        return refusal is None

    assert try_use(AllowanceAction.RESERVE, now_ms=0)
    for now_ms in range(1000, PERMIT_LEASE_MS, 1000):
        for action in (AllowanceAction.RESERVE, AllowanceAction.TAKE_WOKEN, AllowanceAction.RELEASE):
            assert try_use(action, now_ms)

    assert [try_use(AllowanceAction.RESERVE, PERMIT_LEASE_MS) for _ in range(3)] == [True, True, False]
