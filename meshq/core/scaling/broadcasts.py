"""The records that the autoscaler's replicas exchange with each other, and with the writers of route policies."""

import json
from collections.abc import Mapping
from typing import Annotated

import msgspec

from meshq.core.scaling.model import MAX_REPLICAS

RESERVATION_SECONDS = 30.0
"""How long a reservation lasts. After a switch, the autoscaler needs that time to see the new policy and its traffic."""
RENEWAL_INTERVAL_SECONDS = 5.0
"""How often a writer that waits for replicas checks them, and so renews its reservations."""

DesiredPodCounts = Mapping[str, Annotated[int, msgspec.Meta(ge=0)]]
"""The desired number of pods by topic, which is one major version of a service."""


class DecisionBroadcast(msgspec.Struct, frozen=True, kw_only=True):
    """The scaling decisions of one autoscaler replica, as broadcast to the other replicas."""

    sampling_since_ms: int
    """Mesh time at which the sender began sampling."""
    sender: str
    at_ms: int
    desired_by_topic: DesiredPodCounts
    demand_by_topic: Mapping[str, Annotated[float, msgspec.Meta(ge=0)]] = {}
    """Each known `Decision.demand`."""

    @property
    def seniority_rank(self) -> tuple[int, str]:
        """A sort key that puts the replica that has been sampling longest first. The others follow that replica."""
        return self.sampling_since_ms, self.sender


class Reservation(msgspec.Struct, frozen=True, kw_only=True):
    """A temporary minimum of replicas, for traffic that is about to move. It ends unless it is broadcast again."""

    topic: str
    subset: str = ""
    """The side of the topic's split, as `str(Subset)`, or "" for the whole topic."""
    replicas: Annotated[int, msgspec.Meta(ge=1, le=MAX_REPLICAS)]
    until_ms: int


def encode_broadcast(record: DecisionBroadcast | Reservation) -> str:
    """Return the record as JSON without white space, which separates the messages of a broadcast."""
    return json.dumps(msgspec.to_builtins(record), separators=(",", ":")).replace(" ", r"\u0020")


def decode_broadcast[T](text: str, record_type: type[T]) -> T | None:
    """Decode a record, or return None if it is malformed or from another version of meshq."""
    try:
        return msgspec.json.decode(text, type=record_type)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
