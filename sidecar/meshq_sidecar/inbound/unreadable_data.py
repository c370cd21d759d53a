"""Remembers why messages have recently had to wait for stored data that this release cannot read."""

import logging

from meshq.core.jobs.allowances import Refusal
from meshq.core.registry.load_reports import MAX_UNREADABLE_REASONS
from meshq.interfaces import Clock, Metrics

logger = logging.getLogger(__name__)

REPORT_SECONDS = 60.0
"""How long a reason is reported after a message has last met it. A waiting message returns several times meanwhile."""


class UnreadableDataLog:
    """Logs each reason once, and provides the current ones for the load report."""

    def __init__(self, clock: Clock, metrics: Metrics) -> None:
        self._clock = clock
        self._metrics = metrics
        self._seen_at: dict[str, float] = {}

    def add(self, message_id: str, reason: str) -> None:
        self._add(f"message {message_id}", reason)

    def add_refusal(self, refusal: Refusal | None) -> None:
        """Record the result of `LimitStore.use_allowances`, if it names an unreadable bucket."""
        if refusal is not None and refusal.unreadable_reason:
            self._add("a job limit", refusal.unreadable_reason)

    def _add(self, subject: str, reason: str) -> None:
        self._metrics.count("unreadable_data")
        reasons = self.list_reasons()
        if reason not in reasons:
            if len(reasons) >= MAX_UNREADABLE_REASONS:
                return
            logger.error("%s waits for a release that can read its stored data: %s", subject, reason)
        self._seen_at[reason] = self._clock.monotonic()

    def list_reasons(self) -> list[str]:
        cutoff = self._clock.monotonic() - REPORT_SECONDS
        self._seen_at = {reason: seen_at for reason, seen_at in self._seen_at.items() if seen_at > cutoff}
        return list(self._seen_at)
