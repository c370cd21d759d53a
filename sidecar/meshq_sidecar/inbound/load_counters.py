"""Counters of handled messages for the load report."""

from collections import Counter, defaultdict
from dataclasses import asdict, dataclass
from typing import NamedTuple

from meshq.core.http.messages import HttpResponse, RequestFailure
from meshq.core.protocol.cause import describe_failure
from meshq.core.registry.load_reports import InboundStats, RepublishRates


@dataclass(slots=True)
class _TopicCounters:
    """Mutable counterpart of `InboundStats`. The fields must have the same names."""

    busy_seconds: float = 0.0
    busy_squares: float = 0.0
    """The sum of the squared processing times, for their variance."""
    handled: int = 0
    failed: int = 0
    requeued: int = 0
    last_failure: str = ""
    handled_at_last_failure: int = 0
    stream_seconds: float = 0.0
    open_streams: int = 0
    fast_path_calls: int = 0
    throttled: int = 0


class _FastPathReading(NamedTuple):
    taken_at: float
    total_calls: int


class RepublishMeter:
    """Measures the rates at which republished messages leave and enter each queue. Times are monotonic seconds."""

    def __init__(self, now: float) -> None:
        self._measured_at = now
        self._departures = Counter[str]()
        self._arrivals = Counter[tuple[str, int]]()
        """By queue and by the second in which the messages reach it, which is in the future if they are delayed."""

    def record(self, *, from_queue: str, to_queue: str, due_at: float) -> None:
        self._departures[from_queue] += 1
        self._arrivals[to_queue, int(due_at)] += 1

    def measure(self, now: float) -> dict[str, RepublishRates]:
        """Return each queue's rates since the previous measurement, and start the next measurement."""
        seconds = max(1.0, now - self._measured_at)
        self._measured_at = now
        departures = self._departures
        self._departures = Counter()
        arrivals = Counter[str]()
        for queue, second in [key for key in self._arrivals if key[1] <= now]:
            arrivals[queue] += self._arrivals.pop((queue, second))
        return {
            queue: RepublishRates(in_rate=arrivals[queue] / seconds, out_rate=departures[queue] / seconds)
            for queue in arrivals + departures
        }


class InboundCounters:
    """Per-topic counts of handled and failed messages, which the load report provides to the autoscaler."""

    def __init__(self) -> None:
        self._counters_by_topic: defaultdict[str, _TopicCounters] = defaultdict(_TopicCounters)
        self._pending_retries: defaultdict[str, Counter[int]] = defaultdict(Counter)
        """Maps each topic to the number of its scheduled retries per second in which they are due."""
        self._streams_counted_at = 0.0
        self._fast_path_readings: dict[str, _FastPathReading] = {}
        self.longest_job_seconds = 0.0
        """The longest processing time of a job or event that the app has completed."""

    def record_duration(self, topic: str, seconds: float) -> None:
        counters = self._counters_by_topic[topic]
        counters.busy_seconds += seconds
        counters.busy_squares += seconds * seconds
        counters.handled += 1

    def record_completed_job(self, seconds: float) -> None:
        self.longest_job_seconds = max(self.longest_job_seconds, seconds)

    def change_open_streams(self, topic: str, change: int, now: float) -> None:
        """Raise or lower the number of requests that stay open without occupying the app, at `now` (monotonic seconds)."""
        self._update_stream_seconds(now)
        self._counters_by_topic[topic].open_streams += change

    def _update_stream_seconds(self, now: float) -> None:
        elapsed_seconds = now - self._streams_counted_at
        self._streams_counted_at = now
        for counters in self._counters_by_topic.values():
            counters.stream_seconds += counters.open_streams * elapsed_seconds

    def record_failure(self, topic: str, outcome: HttpResponse | RequestFailure) -> None:
        if (counters := self._counters_by_topic.get(topic)) is not None:
            counters.failed += 1
            counters.handled_at_last_failure = counters.handled
            counters.last_failure = describe_failure(outcome)

    def record_requeue(self, topic: str) -> None:
        """Count a call or a job that was taken from a queue, and goes to a queue again."""
        self._counters_by_topic[topic].requeued += 1

    def record_throttled(self, topic: str) -> None:
        self._counters_by_topic[topic].throttled += 1

    def record_fast_path_call(self, topic: str) -> None:
        """Count a call that its caller sent to this instance without the topic's queue."""
        self._counters_by_topic[topic].fast_path_calls += 1

    def measure_fast_path_rate(self, topic: str, now: float) -> float:
        """Return the fast-path calls per second since the previous measurement, and start the next measurement."""
        total_calls = self._counters_by_topic[topic].fast_path_calls if topic in self._counters_by_topic else 0
        previous = self._fast_path_readings.get(topic, _FastPathReading(now, total_calls=0))
        self._fast_path_readings[topic] = _FastPathReading(now, total_calls)
        return (total_calls - previous.total_calls) / max(1.0, now - previous.taken_at)

    def record_retry(self, topic: str, due_at: float) -> None:
        """Count a retry that waits in the broker's delay queues until `due_at` (monotonic seconds)."""
        self._pending_retries[topic][int(due_at)] += 1

    def count_pending_retries(self, now: float) -> dict[str, int]:
        """Return the number of retries that are not due yet at `now` (monotonic seconds), by topic.

        Retries that have become due are forgotten.
        """
        for topic, counts_by_second in list(self._pending_retries.items()):
            past_seconds = [second for second in counts_by_second if second < now]
            for second in past_seconds:
                del counts_by_second[second]
            if not counts_by_second:
                del self._pending_retries[topic]
        return {topic: counts_by_second.total() for topic, counts_by_second in self._pending_retries.items()}

    @property
    def total_busy_seconds(self) -> float:
        return sum(counters.busy_seconds for counters in self._counters_by_topic.values())

    @property
    def total_handled_count(self) -> int:
        return sum(counters.handled for counters in self._counters_by_topic.values())

    def get_stats_by_topic(self, now: float) -> dict[str, InboundStats]:
        self._update_stream_seconds(now)
        return {topic: InboundStats(**asdict(counters)) for topic, counters in self._counters_by_topic.items()}
