"""Describes the replay of an event log into a subscription's queue, and names its keys in the store."""

from typing import NamedTuple

from meshq.core.protocol import topology
from meshq.core.subscriptions.model import ExternalSource, ReplayStart, Subscription


class ReplaySpec(NamedTuple):
    """The source event log (a stream), destination queue and start position of a `replay` subscription."""

    log_stream: str
    queue: str
    event_topic: str
    """The event's topic, or "" for an external stream (not managed by meshq)."""
    start_position: ReplayStart
    major: int
    """The major version of this service whose subscription specifies `start_position`."""

    @property
    def lease_key(self) -> str:
        """Store key of the lease for copying the log, which all major versions share."""
        return f"replay:{self.queue}"

    @property
    def offset_key(self) -> str:
        """Store key of the next offset to copy. The store keeps leases and offsets in separate key spaces."""
        return f"replay:{self.queue}"

    @property
    def start_position_key(self) -> str:
        """Store key of a checksum of the start position that this major version last used, for detecting changes."""
        return f"{self.offset_key}:start:{self.major}"

    @property
    def fingerprint_key(self) -> str:
        """Store key of the last copied event's fingerprint, which identifies the event log."""
        return f"{self.offset_key}:fingerprint"

    @property
    def source_name(self) -> str:
        return self.event_topic or self.log_stream

    @property
    def started_at_key(self) -> str:
        """Store key of the time at which the stream replay started."""
        return f"started:{self.offset_key}"

    @property
    def position_keys(self) -> tuple[str, ...]:
        """The store keys that make up the replay's position. They never expire."""
        return self.offset_key, self.started_at_key, self.start_position_key, self.fingerprint_key


def build_replay_spec(subscription: Subscription, queue: str, major: int) -> ReplaySpec:
    event_source = subscription.events
    if isinstance(event_source, ExternalSource):
        return ReplaySpec(event_source.stream, queue, event_topic="", start_position=subscription.start, major=major)
    event_topic = event_source.binding_pattern  # a stream replay's event has no wildcards, so the pattern is its topic
    return ReplaySpec(topology.log_queue(event_topic), queue, event_topic, subscription.start, major)
