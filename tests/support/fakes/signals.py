"""`meshq.scaling.signals.SignalSource` whose decisions a test sets."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from meshq.core.names import topic_name
from meshq.core.scaling.model import Decision, Sample, ScalingPolicy
from meshq.scaling.signals import ScalingSignal

NOW_MS = 2_000_000_000_000
TERMS: Mapping[str, float | None] = {"arrivalRate": 12.5, "serviceSeconds": 0.05, "oldestAgeSeconds": 1.5}
SAMPLE = Sample(
    at=100.0, counted_at=98.0, waiting=7, in_flight=3, dequeued=1000.0, reported_at=95.0, replicas=2, ready=2, slots=16.0,
    busy_seconds=50.0, busy_squares=3.0, handled=1000.0,
)  # fmt: skip
SAMPLE_WITHOUT_COUNTS = replace(SAMPLE, counted_at=None, waiting=None, in_flight=None)
NO_STATISTICS_REASON = "the broker does not say how many messages there are: is its management plugin on?"


def make_signal(
    service: str = "orders", major: int = 2, desired: int | None = 3, *, terms: Any = TERMS, **sample: Any
) -> ScalingSignal:
    return ScalingSignal(
        service,
        major,
        topic_name(service, major),
        f"{major}.1.0",
        ScalingPolicy(),
        replace(SAMPLE, **sample),
        Decision(desired, "12.5 messages a second come", terms=terms),
        NOW_MS,
    )


def make_stale_signal(service: str = "orders", major: int = 2, desired: int | None = 3) -> ScalingSignal:
    """Return a signal that keeps its last known values because the broker's statistics are missing."""
    return replace(
        make_signal(service, major), decision=Decision(desired, NO_STATISTICS_REASON, "stale", stale=True, terms=TERMS)
    )


def make_signal_without_counts(service: str = "orders", major: int = 2) -> ScalingSignal:
    """Return a stale signal for a topic that never had broker statistics."""
    return replace(
        make_signal(service, major),
        sample=SAMPLE_WITHOUT_COUNTS,
        decision=Decision(None, NO_STATISTICS_REASON, "stale", stale=True),
    )


class FakeSignals:
    def __init__(self, *signals: ScalingSignal) -> None:
        self.error = ""
        self.registry_available_seconds: float | None = None
        self.current = 2
        """The current major version, which a service name without a version refers to."""
        self.queried = asyncio.Event()
        """Set when a topic or service is queried."""
        self.watchers: list[Callable[[str], None]] = []
        self._signals = {signal.topic: signal for signal in signals}

    def update(self, *signals: ScalingSignal) -> None:
        for signal in signals:
            self._signals[signal.topic] = signal
            for watcher in list(self.watchers):
                watcher(signal.topic)

    async def update_one_by_one(self, *signals: ScalingSignal) -> None:
        """Apply the signals one at a time, and let watchers process each before the next."""
        for signal in signals:
            self.queried.clear()
            self.update(signal)
            await self.queried.wait()

    def clear(self) -> None:
        self._signals.clear()

    def get_signal(self, topic: str) -> ScalingSignal | None:
        self.queried.set()
        return self._signals.get(topic, self._signals.get(f"{topic}.v{self.current}"))

    def list_service_signals(self, service: str) -> Sequence[ScalingSignal]:
        self.queried.set()
        return sorted(
            (signal for signal in self._signals.values() if signal.service == service), key=lambda signal: signal.major
        )

    def list_signals(self) -> Sequence[ScalingSignal]:
        return list(self._signals.values())

    def on_change(self, callback: Callable[[str], None]) -> Callable[[], None]:
        self.watchers.append(callback)
        return lambda: self.watchers.remove(callback)
