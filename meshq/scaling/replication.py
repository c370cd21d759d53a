"""Makes the replicas of `meshq signals` give one answer: that of the oldest replica. All count the same messages, but
only the oldest remembers all earlier demand. Without this, a client that asks them in turn would start and stop pods
forever.

After each look and each wake, that replica publishes its decisions through the registry. The others stop following it
when it falls silent. A new replica continues from the last number that any replica ordered.
"""

import json
import logging
from collections.abc import Mapping
from typing import NamedTuple

from meshq.core.scaling.model import STALE_AFTER
from meshq.interfaces import BEGINNING, Announced, Clock, Registry, RegistryAway

log = logging.getLogger(__name__)

ORDERED_WITHIN = 600.0
"""Seconds after which a new replica ignores a number that was ordered."""

Answers = Mapping[str, int]
"""Desired replicas by topic."""


class Word(NamedTuple):
    since_ms: int
    """When the replica began sampling."""
    by: str
    at_ms: int
    answers: Answers

    @property
    def rank(self) -> tuple[int, str]:
        """The replica with the lowest rank is followed."""
        return self.since_ms, self.by


class Agreeing:
    """`name` identifies this replica. Others may follow it only if `speaks` is true."""

    def __init__(self, registry: Registry, clock: Clock, name: str, *, speaks: bool) -> None:
        self._registry = registry
        self._clock = clock
        self._name = name
        self._speaks = speaks
        self._since_ms: int | None = None
        self._looked_ms = 0
        self._last: Word | None = None
        """The last word of another replica."""
        self._heard_at = 0.0
        """When `_last` was published, by this machine's monotonic clock."""
        self._after = ""

    def looks(self) -> None:
        """Call at each look. A replica that has paused loses its seniority, because it remembers no more than the
        others.
        """
        now = self._clock.mesh_ms()
        if self._since_ms is None or now - self._looked_ms > STALE_AFTER * 1000:
            self._since_ms = now
        self._looked_ms = now

    @property
    def followed(self) -> Word | None:
        word = self._last
        if word is None or self._since_ms is None:
            return None
        if self._since_ms == self._looked_ms:  # at its first look
            return word if self._clock.mesh_ms() - word.at_ms <= ORDERED_WITHIN * 1000 else None
        silent = self._clock.monotonic() - self._heard_at > STALE_AFTER
        return None if silent or word.rank > (self._since_ms, self._name) else word

    async def tell(self, answers: Answers) -> None:
        """Does nothing if this replica follows another."""
        if not self._speaks or self._since_ms is None or self.followed is not None:
            return
        word = Word(self._since_ms, self._name, self._clock.mesh_ms(), answers)
        try:
            await self._registry.announce(Announced.ANSWERS, [_written(word)])
        except RegistryAway as error:
            log.debug("decisions cannot be shared with other replicas: %s", error)

    async def hear(self, timeout: float) -> bool:
        """Wait for another replica's word, for at most `timeout` seconds. Returns whether one came. Raises
        RegistryAway."""
        first = not self._after
        self._after, told = await self._registry.announced(Announced.ANSWERS, self._after or BEGINNING, timeout)
        word = _read(told[-1]) if told else None
        if word is None or word.by == self._name:
            return False
        # The first word may be old; later ones arrive as they are published.
        age = max(0, self._clock.mesh_ms() - word.at_ms) / 1000 if first else 0.0
        self._last, self._heard_at = word, self._clock.monotonic() - age
        return True


def _written(word: Word) -> str:
    """Without spaces, because the registry keeps it as one word."""
    return json.dumps(word, separators=(",", ":"))


def _read(text: str) -> Word | None:
    """None if the text is malformed or comes from another version of meshq."""
    try:
        since_ms, by, at_ms, answers = json.loads(text)
        return Word(since_ms, by, at_ms, {topic: int(count) for topic, count in answers.items()})
    except (ValueError, TypeError, AttributeError):
        return None
