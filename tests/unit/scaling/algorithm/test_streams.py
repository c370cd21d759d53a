"""The recommender with streamed responses, which occupy a replica after their response head."""

import math

import pytest

from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, ScalingPolicy
from tests.support.scaling_group import SimulatedGroup

STARTUP_SECONDS = 15


class StreamingService:
    """A service whose calls get their head after 10 ms. Its replicas follow the decisions after `STARTUP_SECONDS`."""

    def __init__(self, max_open: int, stream_seconds: float) -> None:
        self.group = SimulatedGroup(ScalingPolicy(max=100), 0.01, slots=min(16, max_open), max_open=max_open)
        self.waiting = 0
        self.stream_ends: list[float] = []
        self._max_open, self._stream_seconds, self._total_stream_seconds = max_open, stream_seconds, 0
        self._desired_counts = [1] * round(STARTUP_SECONDS / SAMPLE_INTERVAL_SECONDS)
        self.run(60)

    def run(self, seconds: int, calls_per_second: int = 0, small_calls_per_second: int = 0) -> list[int]:
        """Return the desired replica count of each sample."""
        counts = []
        for _ in range(round(seconds / SAMPLE_INTERVAL_SECONDS)):
            ready, handled = self._desired_counts.pop(0), 0
            for now in range(int(self.group.sample.at), int(self.group.sample.at + SAMPLE_INTERVAL_SECONDS)):
                self.stream_ends = [end for end in self.stream_ends if end > now]
                started = max(0, min(self.waiting + calls_per_second, ready * self._max_open - len(self.stream_ends)))
                self.waiting += calls_per_second - started
                self.stream_ends += [now + self._stream_seconds] * started
                self._total_stream_seconds += len(self.stream_ends)
                handled += started + small_calls_per_second
            # A sidecar whose prefetch is as large as its limit of open requests acknowledges a call when its stream ends.
            unacked = len(self.stream_ends) if self._max_open <= 16 else 0
            decision = self.group.take_sample(
                handled,
                lacks={"dequeued": (self.group.sample.dequeued or 0) + handled - unacked},
                in_flight=unacked,
                unacked_streams=unacked,
                waiting=self.waiting,
                replicas=self.group.desired,
                ready=ready,
                open_streams=len(self.stream_ends),
                stream_seconds=self._total_stream_seconds,
            )
            assert decision.desired is not None
            assert decision.desired * self._max_open >= len(self.stream_ends)
            self._desired_counts.append(decision.desired)
            counts.append(decision.desired)
        return counts


@pytest.mark.parametrize(("stream_seconds", "calls_per_second", "needed"), [(30, 2, 15), (1, 18, 5)])
def test_worker_scales_by_its_limit_of_open_requests_and_then_to_zero(
    stream_seconds: int, calls_per_second: int, needed: int
) -> None:
    service = StreamingService(max_open=4, stream_seconds=stream_seconds)

    counts = service.run(900, calls_per_second)

    assert needed <= counts[-1] <= math.ceil(1.2 * needed)
    assert max(counts) <= 3 * needed
    assert service.waiting == 0
    assert service.run(300)[-1] == 0


def test_queued_long_streams_get_one_replica_for_every_four_and_keep_it() -> None:
    service = StreamingService(max_open=4, stream_seconds=math.inf)
    service.waiting = 40

    counts = service.run(1200)

    assert max(counts) == counts[11] == counts[-1] == 10
    assert service.group.decision.reason == "40 open streams keep 10 replicas busy"


@pytest.mark.parametrize(("waiting", "needed"), [(0, 1), (96, 13)])
def test_first_parents_that_wait_for_children_count_against_the_limit_of_open_requests(
    waiting: int, needed: int
) -> None:
    group = SimulatedGroup(ScalingPolicy(max=100), 0.01, slots=1, max_open=8)
    group.take_sample(0)

    decisions = [
        group.take_sample(0, waiting=waiting, in_flight=8, open_streams=8, unacked_streams=8) for _ in range(24)
    ]

    assert max(decision.desired or 0 for decision in decisions) == needed


@pytest.mark.slow
def test_idle_websockets_need_replicas_only_for_the_limit_of_open_requests() -> None:
    service = StreamingService(max_open=1024, stream_seconds=math.inf)

    assert set(service.run(5, 100) + service.run(1200) + service.run(60, small_calls_per_second=500)) == {1}
    assert service.run(10, 100)[-1] == service.run(600)[-1] == 2
