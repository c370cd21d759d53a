"""Applies a `split` and the messages' selectors to this instance's durable queues (docs/internals/routing.md).

A route policy's `split` divides the traffic by weight between two *subsets* of instances, such as a stable release and
a canary. Each subset is a *side*: `HEAVIER` or `LIGHTER`. A message is assigned to a side by a pseudo-random *draw*, or
by the hash of the policy's `sticky` value. A *selector* names the versions that a message needs, and overrides the
split. So does a 404 response to a job: during a rollout, only some releases may have the job's path.

Every instance consumes the main queue, and forwards the other side's share to that side's *split queue*. So neither
side depends on the other. No queue belongs to a release, so none outlives its consumers. Instances whose snapshots
differ skew the split for a moment, but cannot lose or duplicate a message.
"""

from collections.abc import Awaitable

from msgspec.structs import replace

from meshq.core.bounded_dict import BoundedDict
from meshq.core.delivery.decisions import DEFERRAL_SECONDS, Forward, RetryAfterDelay, SendToDeadLetters
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import MAX_TRIED_RELEASES, Request
from meshq.core.protocol.topology import is_broadcast_queue
from meshq.core.registry.instances import Instance, InstanceState
from meshq.core.selectors import Selector
from meshq.core.traffic.eligibility import HEAVIER, generate_draws, get_side, get_sticky_value, hash_key, pick_side
from meshq.interfaces import Clock, Metrics
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve, end_early
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.routing.other_instances import QueueSiblings, Siblings

SELECTOR_WAIT_SECONDS = 600
"""How long jobs wait for an instance that satisfies their selector, while the registry has none."""
MAX_UNMATCHED_SELECTORS = 1000
_MAIN_QUEUE = ""
"""As `Forward.queue`, the queue that is split."""


class ReleaseRouter:
    """Decides which queues this instance may consume, and passes on the messages that it may not take."""

    def __init__(
        self, siblings: Siblings, instance_id: str, clock: Clock, metrics: Metrics, counters: InboundCounters
    ) -> None:
        self._siblings = siblings
        self._instance_id = instance_id
        self._draws = generate_draws(instance_id.encode())
        self._clock = clock
        self._metrics = metrics
        self._counters = counters
        self._unmatched_since: BoundedDict[tuple[QueueSource, Selector], float] = BoundedDict(MAX_UNMATCHED_SELECTORS)
        """When each selector was first found to have no instance, in monotonic seconds."""
        self.declared_split_queues: set[tuple[str, ...]] = set()
        """The values of `QueueSource.split_queues` whose queues are known to exist."""

    def has_share(self, source: QueueSource) -> bool:
        """Return whether the split gives this instance any of the queue's messages."""
        if not self._siblings.split:
            return True
        siblings = self._siblings.get(source)
        return siblings.may_take(selector=None, side=siblings.own_side)

    def may_consume(self, source: QueueSource) -> bool:
        if (
            not self._siblings.split
            or source.holds_results
            or source.holds_callbacks
            or is_broadcast_queue(source.queue)
        ):
            return True
        siblings = self._siblings.get(source)
        if source.queue in source.split_queues:
            side = source.split_queues.index(source.queue)
            # A subset with weight 0 still takes the jobs that select it.
            return side == siblings.own_side or siblings.may_take(selector=None, side=side)
        return self._can_pass_on(source) or siblings.may_take(selector=None, side=HEAVIER)

    def _can_pass_on(self, source: QueueSource) -> bool:
        return source.holds_jobs if source.ordered else source.split_queues in self.declared_split_queues

    def on_siblings_change(self) -> None:
        for source, selector in list(self._unmatched_since):
            if any(selector.matches(sibling.version) for sibling in self._siblings.get(source).instances):
                del self._unmatched_since[source, selector]

    def route(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """The layer that passes on a message for other instances. This does not count as an attempt."""
        is_split = self._siblings.split and self._can_pass_on(message.source)
        missing_in = message.handle.missing_in = message.request.durable_options.missing_in
        if message.selector is None and not is_split and not missing_in:
            return inner(message)
        siblings = self._siblings.get(message.source)
        if missing_in and (takers := siblings.list_untried(message.selector, missing_in)):
            is_taker = any(each.id == self._instance_id for each in takers)
        else:
            side = self._assign_side(message)
            is_taker = siblings.may_take(message.selector, side)
            takers = [] if is_taker else siblings.list_takers(message.selector, side)
        return inner(message) if is_taker else end_early(self._pass_on(message, siblings, takers))

    def retry_elsewhere(self, message: Message, request: Request) -> RetryAfterDelay | None:
        """Return the retry of a job that has got 404, if a ready release has yet to try it. It uses no attempt."""
        siblings = self._siblings.get(message.source)
        missing_in = (*request.durable_options.missing_in, siblings.own_release_id)
        if len(missing_in) > MAX_TRIED_RELEASES or not siblings.must_pass_on(message.selector, missing_in):
            return None
        return RetryAfterDelay(request.with_delivery(missing_in=missing_in), delay_seconds=0)

    def _assign_side(self, message: Message) -> int:
        source = message.source
        if source.ordered:
            return HEAVIER
        if sticky_value := get_sticky_value(self._siblings.sticky, message.request.headers):
            return pick_side(self._siblings.split, hash_key(sticky_value))
        if source.queue in source.split_queues:
            return source.split_queues.index(source.queue)
        # A retry draws again, so a broken canary rarely gets all attempts of a message.
        return pick_side(self._siblings.split, next(self._draws))

    def _pass_on(self, message: Message, siblings: QueueSiblings, takers: list[Instance]) -> Attempt:
        """Decide where a message goes that this instance may not take. Dead-letter it if no instance ever matches."""
        request = message.request
        source = message.source
        selector = message.selector
        if selector is not None and not takers and not siblings.is_stale and self._has_waited_enough(source, selector):
            detail = f"no instance has satisfied {selector.text!r} for {SELECTOR_WAIT_SECONDS // 60} minutes"
            decision = SendToDeadLetters(dead_letters.NO_SUCH_VERSION, detail)
            return Attempt(request, decision, started_at=self._clock.monotonic())
        self._metrics.count("message_forwarded")
        if source.ordered:  # its consumer hands the partition over once this is the oldest message
            return Attempt(request, RetryAfterDelay(request, DEFERRAL_SECONDS))
        if source.holds_jobs:  # otherwise the autoscaler would count the forwarded job as a new arrival
            self._counters.record_requeue(source.topic)
        # Each instance gets a chance before the message is slowed down, by one second per round.
        completed_rounds = request.selector_misses // max(2, len(siblings.instances))
        delay_seconds = min(completed_rounds, DEFERRAL_SECONDS)
        if delay_seconds:
            # The broker serves its consumers in turn, so messages that return in step could keep missing theirs.
            delay_seconds -= hash_key(f"{request.id} {request.selector_misses}".encode()) % 2
        return Attempt(
            replace(request, selector_misses=request.selector_misses + 1),
            Forward(self._choose_queue(message, takers), delay_seconds),
            waits_for=f"an instance that satisfies {selector.text}" if selector and delay_seconds else "",
        )

    def _has_waited_enough(self, source: QueueSource, selector: Selector) -> bool:
        now = self._clock.monotonic()
        since = self._unmatched_since.setdefault((source, selector), now)
        return now - since >= SELECTOR_WAIT_SECONDS

    def _choose_queue(self, message: Message, takers: list[Instance]) -> str:
        split = self._siblings.split
        source = message.source
        if not split or not self._can_pass_on(source):
            return _MAIN_QUEUE
        sides = {get_side(split, sibling) for sibling in takers if sibling.state is InstanceState.READY}
        if len(sides) == 1:
            return source.split_queues[sides.pop()]
        # Without a selector, no instance with a weight is ready. The first one will consume the heavier side's queue.
        return source.split_queues[HEAVIER] if message.selector is None else _MAIN_QUEUE
