"""Start permits, which let a non-idempotent call survive a lost connection without being executed twice.

After a connection loss, neither the caller nor the broker knows whether a call has started. The calling sidecar
therefore tracks which instances may start it (`meshq.messaging.permit_issuer`), and an instance starts it only with a
permit (`meshq_sidecar.inbound.permit_holder`). docs/internals/call-recovery.md describes the protocol.

- Permit 0 is part of the request, so it costs no round trip. It names the instances that were ready when the call was
  sent, and is valid only on the first delivery, which just one of them receives.
- In every other case, an instance claims a permit from the caller. The caller grants the next permit to one instance,
  once every holder of the previous permit has released it.
- A release is binding. The permit's number becomes a fencing token: the instance no longer starts the call with that
  permit or an earlier one, however late the request or the grant arrives.
"""

from hashlib import blake2b
from typing import NamedTuple

from meshq.core.names import parse_topic
from meshq.core.protocol.message import PermitRecord
from meshq.core.registry.instances import InstanceState, Snapshot

RECOVERY_TIMEOUT_SECONDS = 10.0
"""How long a connected caller waits to hear from the holders of a permit, before it reports an unknown outcome.

It exceeds the time that an instance needs to leave a failed broker node and connect to another.
"""
MAX_PERMIT_SECONDS = 30 * 60.0
"""The minimum time for which an instance remembers a release. A call with a longer timeout uses no permits."""
CLOCK_RATE_MARGIN = 1.01
"""Allows for the different rates of two machines' monotonic clocks. NTP slews a clock by at most 0.05 %."""


class InitialPermit(NamedTuple):
    """Permit 0 of a call."""

    digest: bytes
    """Identifies `holders` in the request, at a size that is independent of their number."""
    holders: frozenset[int]
    """The inbox numbers of the instances that may start the call on its first delivery."""


NO_HOLDERS = InitialPermit(b"", frozenset())
"""The permit of a call that every instance must claim."""


def covers_permit(release: PermitRecord, permit_age_seconds: float) -> bool:
    """Return whether the releasing instance would remember the call if it had started it during the permit's life."""
    return release.history_ms > permit_age_seconds * 1000 * CLOCK_RATE_MARGIN


def build_initial_permit(topic: str, snapshot: Snapshot) -> InitialPermit | None:
    """Return permit 0 for calls to `topic`, or None unless its instances are known and all have a sidecar."""
    name, major = parse_topic(topic)
    service = snapshot.services.get(name)
    instances = [] if service is None else service.get_instances(major)
    if not instances or not all(i.inbox for i in instances if i.state is not InstanceState.DOWN):
        return None
    holders = sorted(i.inbox for i in instances if i.state is InstanceState.READY)
    return InitialPermit(blake2b(repr(holders).encode(), digest_size=12).digest(), frozenset(holders))
