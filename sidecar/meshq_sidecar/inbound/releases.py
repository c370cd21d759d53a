"""Applies a `split` and the messages' selectors to this instance's durable queues (docs/internals/releases.md).

A route policy's `split` divides the traffic by weight between two *subsets* of instances, such as a stable release and
a canary. Each subset is a *side*: `HEAVIER` or `LIGHTER`. A message is assigned to a side by a pseudo-random *draw*, or
by the hash of the policy's sticky header. A *selector* names the versions that a message needs, and overrides the
split.

The heavier subset consumes each shared queue, and forwards the lighter subset's share to its split queue. No queue
belongs to a release, so none outlives its consumers. Instances whose snapshots differ skew the split for a moment, but
cannot lose or duplicate a message.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.delivery.decisions import DEFERRAL_SECONDS, Forward, RetryAfterDelay, SendToDeadLetters
from meshq.core.http import get_header
from meshq.core.names import parse_topic
from meshq.core.protocol import dead_letters
from meshq.core.protocol.topology import is_broadcast_queue
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Instance, InstanceState
from meshq.core.registry.route_policy import Subset
from meshq.core.traffic.eligibility import HEAVIER, LIGHTER, Eligibility, generate_draws, get_side, hash_key, pick_side
from meshq.core.traffic.routing import MAX_SELECTOR_MISSES, TERMINATING_STATES
from meshq.interfaces import Clock, Metrics
from meshq.messaging.sender import SnapshotSource
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.message import Attempt, Message, Serve, end_early
from meshq_sidecar.inbound.queue_source import QueueSource

_MAIN_QUEUE = ""
"""As `Forward.queue`, the queue that is split."""


class _Peers(NamedTuple):
    """The instances that can consume a queue."""

    instances: list[Instance]
    eligibility: Eligibility


class ReleaseRouter:
    """Decides which queues this instance consumes, and passes on the messages that it may not take."""

    def __init__(
        self,
        snapshots: SnapshotSource,
        get_instance: Callable[[], Instance],
        clock: Clock,
        metrics: Metrics,
        counters: InboundCounters,
    ) -> None:
        self._snapshot_source = snapshots
        self._get_instance = get_instance
        self._service = get_instance().service
        self._draws = generate_draws(get_instance().id.encode())
        self._clock = clock
        self._metrics = metrics
        self._counters = counters
        self._cached_snapshot = EMPTY_SNAPSHOT
        self._cached_peers_by_queue: dict[str, _Peers] = {}
        self.split_queues: set[str] = set()
        """The split queues that are known to exist."""

    @property
    def split(self) -> tuple[Subset, ...]:
        policy = self._snapshot_source.snapshot.policies.get(self._service)
        return () if policy is None else policy.split

    def has_share(self, source: QueueSource) -> bool:
        """Return whether the split gives this instance any of the queue's messages."""
        if not self.split:
            return True
        instance = self._get_instance()
        eligibility = self._get_peers(source).eligibility
        return eligibility.may_take(instance, selector=None, side=get_side(self.split, instance))

    def should_consume(self, source: QueueSource) -> bool:
        if not self.split or source.holds_results or source.holds_callbacks or is_broadcast_queue(source.queue):
            return True
        instance = self._get_instance()
        eligibility = self._get_peers(source).eligibility
        is_split_queue = source.queue == source.split_queue
        if is_split_queue:  # a subset with weight 0 still takes the jobs that select it
            return get_side(eligibility.split, instance) == LIGHTER or not eligibility.is_active(LIGHTER)
        return eligibility.may_take(instance, selector=None, side=HEAVIER)

    def route(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """The layer that passes on a message for other instances. This does not count as an attempt."""
        source = message.source
        selector = message.selector
        is_split = self.split and source.split_queue in self.split_queues
        if selector is None and not is_split:
            return inner(message)
        peers = self._get_peers(source)
        side = self._assign_side(message, peers)
        if peers.eligibility.may_take(self._get_instance(), selector, side):
            return inner(message)
        return end_early(self._pass_on(message, peers, side))

    def _assign_side(self, message: Message, peers: _Peers) -> int:
        sticky_header = self._snapshot_source.snapshot.get_policy(self._service).sticky
        sticky_value = get_header(message.request.headers, sticky_header.encode()) if sticky_header else None
        if sticky_value:
            return pick_side(peers.eligibility.split, hash_key(sticky_value))
        was_forwarded = message.source.queue == message.source.split_queue
        if was_forwarded:
            return LIGHTER
        # A retry draws again, so a broken canary rarely gets all attempts of a message.
        return pick_side(peers.eligibility.split, next(self._draws))

    def _pass_on(self, message: Message, peers: _Peers, side: int) -> Attempt:
        """Decide where a message goes that this instance may not take. Dead-letter it if no instance ever matches."""
        request = message.request
        source = message.source
        selector = message.selector
        takers = [peer for peer in peers.instances if peers.eligibility.may_take(peer, selector, side)]
        has_searched_enough = request.selector_misses >= MAX_SELECTOR_MISSES and not self._cached_snapshot.stale
        if selector is not None and not takers and has_searched_enough:
            detail = f"no instance satisfies {selector.text!r} any longer"
            decision = SendToDeadLetters(dead_letters.NO_SUCH_VERSION, detail)
            return Attempt(request, decision, started_at=self._clock.monotonic())
        self._metrics.count("message_forwarded")
        # Each instance gets a chance before the message is slowed down, by one second per round.
        completed_rounds = request.selector_misses // max(2, len(peers.instances))
        delay_seconds = min(completed_rounds, DEFERRAL_SECONDS)
        request = replace(request, selector_misses=request.selector_misses + 1)
        if source.ordered:
            return Attempt(request, RetryAfterDelay(request, delay_seconds))
        if source.holds_jobs:  # otherwise the autoscaler would count the forwarded job as a new arrival
            self._counters.record_requeue(source.topic)
        sides = {get_side(peers.eligibility.split, peer) for peer in takers if peer.state is InstanceState.READY}
        is_for_lighter = LIGHTER in sides and source.split_queue in self.split_queues
        queue = source.split_queue if is_for_lighter else _MAIN_QUEUE
        return Attempt(request, Forward(queue, delay_seconds))

    def _get_peers(self, source: QueueSource) -> _Peers:
        if self._snapshot_source.snapshot is not self._cached_snapshot:
            self._cached_snapshot = self._snapshot_source.snapshot
            self._cached_peers_by_queue = {}
        if source.queue not in self._cached_peers_by_queue:
            self._cached_peers_by_queue[source.queue] = self._find_peers(source)
        return self._cached_peers_by_queue[source.queue]

    def _find_peers(self, source: QueueSource) -> _Peers:
        service = self._cached_snapshot.services.get(self._service)
        _, major = parse_topic(source.topic)
        candidates = () if service is None else service.get_instances(major)
        instances = [instance for instance in candidates if instance.state not in TERMINATING_STATES]
        if source.subscriber:  # an instance that also serves older major versions does not consume their subscriptions
            instances = [instance for instance in instances if instance.version.major == major]
        ready = [instance for instance in instances if instance.state is InstanceState.READY]
        return _Peers(instances, Eligibility(self.split, ready))
