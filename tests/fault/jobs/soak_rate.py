"""A tenant's backlog drains at its rate limit: `make soak SUITE=limits`.

This measures real time, and a rate limit never makes up for a stall. So it runs by itself, not beside other tests.
"""

import os
import time
from bisect import bisect_left
from itertools import pairwise

import pytest

from meshq.core.jobs.allowances import JobLimit
from tests.fault.jobs.test_limits import Pipeline, pipeline

__all__ = ["pipeline"]

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]

DURATION_SECONDS = int(os.environ["SOAK_SECONDS"])
JOB_COUNT = 10 * DURATION_SECONDS


@pytest.mark.timeout(DURATION_SECONDS + 400)
def test_backlog_of_one_tenant_keeps_its_rate_and_does_not_delay_another(pipeline: Pipeline) -> None:
    pipeline.start(JobLimit(label="tenant", rate="10/s"))
    pipeline.send([f"/work/a{n}" for n in range(JOB_COUNT)])
    sent_at = time.monotonic()
    pipeline.send(["/work/other"], "globex")
    pipeline.wait_for_ends(JOB_COUNT + 1, DURATION_SECONDS + 200)

    starts = [event.at for event in pipeline.events("start") if event.name != "other"]
    windows = [bisect_left(starts, start + 10) - index for index, start in enumerate(starts)]
    running = [count for count, start in zip(windows, starts, strict=True) if sent_at <= start <= starts[-1] - 10]
    (other,) = (event.at - sent_at for event in pipeline.events("start") if event.name == "other")
    # Each refusal adds three deliveries: two from the held queue, and one more from the work queue.
    deliveries = 1 + 3 * sum(sidecar.metric("throttled_total") for sidecar in pipeline.sidecars) / JOB_COUNT
    print(f"{min(running)} to {max(windows)} starts in 10 s; other tenant: {other:.2f} s; {deliveries:.2f} deliveries")
    gap, gap_at = max((later - earlier, earlier - sent_at) for earlier, later in pairwise(starts))
    print(f"the longest gap between two starts was {gap:.2f} s, {gap_at:.0f} s after the last job was sent")
    assert len(starts) == JOB_COUNT
    assert 85 <= min(running) <= max(windows) <= 110
    assert other < 2
    assert deliveries <= 6
