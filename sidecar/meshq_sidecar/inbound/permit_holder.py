"""The receiver's side of start permits (see `meshq.core.delivery.permits`).

It decides whether a call may start, claims a permit if the call has none, and responds to the caller's inquiries.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

from meshq.core.delivery.permits import MAX_PERMIT_SECONDS, build_initial_permit
from meshq.core.protocol.message import PermitAction, PermitRecord
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import REPLIES_EXCHANGE
from meshq.core.traffic.limits import MAX_BATCH_REPLIES
from meshq.interfaces import Publication, PublishOutcome
from meshq.messaging.batcher import Batcher
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.identity import SenderIdentity
from meshq_sidecar.inbound.job import Job
from meshq_sidecar.inbound.recent_messages import RecentMessages
from meshq_sidecar.inbound.reply_batcher import ReplyBatcher

CLAIM_INTERVAL_SECONDS = 0.5
MAX_DELIVERED_CLAIMS = 40
"""The number of claims that may reach the caller's queue without a response, before the call is dropped.

They take twice as long as the caller's `RECOVERY_TIMEOUT_SECONDS`.
"""
BINDING_DELAY_MS = 1000
"""How long a reply address must be unroutable to count as deleted. A new binding takes time to reach all nodes."""
MAX_FENCES = 20_000
"""Maximum number of remembered releases. At this limit, no further permit is released."""
MAX_KNOWN_DIGESTS = 16

CallKey = tuple[str, str]
"""The name of the calling service, authenticated or not, and the call ID."""


@dataclass(slots=True, eq=False)
class _Claim:
    job: Job
    action: PermitAction
    sent_at: float
    delivered_count: int = 0


class PermitHolder:
    """Holds the start permits of one instance.

    Args:
        context: The dependencies of the inbound pipelines.
        running_jobs: A live view of the calls that are in flight.
        waiting_jobs: A live view of the calls that wait for capacity.
        fast_path_jobs: A live view of the unfinished calls that arrived on the fast path.
        completed_calls: The calls that have left `running_jobs` or were rejected, by attempt key.
        replies: Resends recent replies.
        on_granted: Called with a job whose claim was granted.
        on_dropped: Called with a job whose claim has ended without a permit.
    """

    def __init__(
        self,
        context: InboundContext,
        running_jobs: Collection[Job],
        waiting_jobs: Collection[Job],
        fast_path_jobs: Collection[Job],
        completed_calls: RecentMessages,
        replies: ReplyBatcher,
        on_granted: Callable[[Job], None],
        on_dropped: Callable[[Job], None],
    ) -> None:
        self._context = context
        self._clock = context.clock
        self._running_jobs = running_jobs
        self._waiting_jobs = waiting_jobs
        self._fast_path_jobs = fast_path_jobs
        self._completed_calls = completed_calls
        self._replies = replies
        self._on_granted = on_granted
        self._on_dropped = on_dropped
        self._known_digests: deque[bytes] = deque(maxlen=MAX_KNOWN_DIGESTS)
        """The digests of recent sets of holders that include this instance, newest first."""
        self._checked_snapshots: dict[str, object] = {}
        """Maps each topic to the latest snapshot from which its digest was computed."""
        self._fences: OrderedDict[CallKey, tuple[int, float]] = OrderedDict()
        """Maps each call to its highest released permit and the monotonic time of that release, oldest first."""
        self._returned_calls = RecentMessages(self._clock)
        """Maps each fast-path call that was handed back to the crash count in its `RETURN` record."""
        self._accepted_grants = RecentMessages(self._clock)
        """Maps each call to the number of its latest grant, so that a duplicate cannot start another copy."""
        self._claims: dict[CallKey, _Claim] = {}
        self._claim_timer: asyncio.TimerHandle | None = None
        self._unroutable_since_ms = RecentMessages(self._clock)
        self._batcher: Batcher[str, tuple[PermitRecord, _Claim | None]] = Batcher(self._send_batch, MAX_BATCH_REPLIES)

    @property
    def claiming_jobs(self) -> Iterable[Job]:
        return (claim.job for claim in self._claims.values())

    @property
    def is_idle(self) -> bool:
        return not self._claims

    def may_start(self, job: Job) -> bool:
        """Return whether this instance has a valid permit for a call that needs one."""
        if self._fences and job.permit_number <= self._fences.get(_get_key(job), (-1, 0.0))[0]:
            return False
        if job.permit_number or job.source.is_fast_path or job.request.permit in self._known_digests:
            return True
        topic, snapshot = job.source.topic, self._context.snapshots.snapshot
        if self._checked_snapshots.get(topic) is not snapshot:
            self._checked_snapshots[topic] = snapshot
            permit = build_initial_permit(topic, snapshot)
            if permit and self._context.inbox in permit.holders and permit.digest not in self._known_digests:
                self._known_digests.appendleft(permit.digest)
        return job.request.permit in self._known_digests

    def claim(self, job: Job) -> None:
        """Ask the caller for a permit. The call's delivery stays unacknowledged in the meantime."""
        action = PermitAction.CLAIM_FIRST if job.request.permit else PermitAction.CLAIM
        job.request, job.permit_number = job.request._replace(permit=b""), 0
        duplicate = self._claims.get(_get_key(job))
        claim = self._claims[_get_key(job)] = _Claim(job, action, self._clock.monotonic())
        if duplicate is not None:
            self._on_dropped(duplicate.job)
        self._context.metrics.count("permit_claimed")
        self._send_claim(claim)
        self._schedule_claims()

    def release(self, job: Job) -> None:
        """Release the granted permit of a call that leaves this instance without having started."""
        number, job.permit_number = job.permit_number, 0
        if number:
            self._release(job.request.id, number, job.sender, job.reply_to)

    def hand_back(self, job: Job, crash_count: int) -> None:
        """Return a fast-path call to its caller. `crash_count` is 0 unless the app has failed on it."""
        if job.reply_to:
            self._returned_calls.put(_get_key(job), crash_count)
            service, inbox = self._context.identity.service, self._context.inbox
            self._send(PermitRecord(job.request.id, PermitAction.RETURN, service, inbox, crash_count), job.reply_to)

    def on_records(
        self, records: Sequence[PermitRecord], sender: SenderIdentity, reply_to: str, is_fast_path: bool
    ) -> None:
        """Handle the records of a caller whose current reply address is `reply_to`."""
        inquiries = []
        for record in records:
            if is_fast_path and (crash_count := self._returned_calls.get((sender.name, record.id))) is not None:
                # Not a release: under overload, many inquiries cross a return, and would use up the fences.
                self._send(record._replace(action=PermitAction.RETURN, number=crash_count), reply_to)
                continue
            claim = self._claims.get((sender.name, record.id))
            if claim is not None and not _may_control(sender, claim.job):
                continue
            is_new = record.number > (self._accepted_grants.get((sender.name, record.id)) or 0)
            if record.action is PermitAction.GRANT and claim is not None and is_new:
                self._accepted_grants.put(_get_key(claim.job), record.number)
                del self._claims[_get_key(claim.job)]
                claim.job.permit_number, claim.job.reply_to = record.number, reply_to
                self._on_granted(claim.job)
            elif record.action is PermitAction.DENY and claim is not None:
                self._drop(claim)
            elif record.action in (PermitAction.GRANT, PermitAction.INQUIRE):
                inquiries.append(record)
        if inquiries:
            self._respond_to_inquiries(inquiries, sender, reply_to)

    def _respond_to_inquiries(self, inquiries: list[PermitRecord], sender: SenderIdentity, reply_to: str) -> None:
        """Send responses that are true and binding whoever asked, because the real caller may receive them."""
        # A granted call keeps its permit while it waits. At a busy service, its copies would otherwise take the permit
        # from each other until the call expires.
        granted_jobs = [
            job for job in self._waiting_jobs if job.permit_number and job.delivery.can_settle and self.may_start(job)
        ]
        running_jobs = {_get_key(job): job for job in (*granted_jobs, *self._fast_path_jobs, *self._running_jobs)}
        completed_ids = set()
        for inquiry in inquiries:
            if (job := running_jobs.get((sender.name, inquiry.id))) is not None:
                if _may_control(sender, job):
                    job.reply_to = reply_to
                self._send(inquiry._replace(action=PermitAction.STARTED), reply_to)
            elif self._completed_calls.get((inquiry.id, 1, 0, 0)) is not None:  # such a call has only one attempt
                completed_ids.add(inquiry.id)
            else:
                self._release(inquiry.id, inquiry.number, sender, reply_to)
        if completed_ids:
            self._replies.resend(completed_ids, reply_to)

    def _release(self, call_id: str, number: int, sender: SenderIdentity, reply_to: str) -> None:
        now = self._clock.monotonic()
        while self._fences and next(iter(self._fences.values()))[1] < now - MAX_PERMIT_SECONDS:
            self._fences.popitem(last=False)
        if len(self._fences) >= MAX_FENCES:
            return
        previous_number, _ = self._fences.pop((sender.name, call_id), (number, now))
        self._fences[sender.name, call_id] = max(number, previous_number), now
        history_ms = int(self._completed_calls.history_seconds * 1000)
        service, inbox = self._context.identity.service, self._context.inbox
        self._send(PermitRecord(call_id, PermitAction.RELEASE, service, inbox, number, history_ms), reply_to)

    def _schedule_claims(self) -> None:
        if self._claim_timer is None and self._claims:
            self._claim_timer = asyncio.get_running_loop().call_later(CLAIM_INTERVAL_SECONDS, self._repeat_claims)

    def _repeat_claims(self) -> None:
        self._claim_timer, now = None, self._clock.monotonic()
        for claim in list(self._claims.values()):
            job = claim.job
            is_expired = (now - job.received_at) * 1000 >= (job.request.remaining_ms or 0)
            if is_expired or not job.delivery.can_settle or claim.delivered_count >= MAX_DELIVERED_CLAIMS:
                self._drop(claim)
            elif now - claim.sent_at >= CLAIM_INTERVAL_SECONDS:
                self._send_claim(claim)
        self._schedule_claims()

    def _send_claim(self, claim: _Claim) -> None:
        record = PermitRecord(claim.job.request.id, claim.action, self._context.identity.service, self._context.inbox)
        self._send(record, claim.job.reply_to, claim)

    def _drop(self, claim: _Claim) -> None:
        if self._claims.get(_get_key(claim.job)) is claim:
            del self._claims[_get_key(claim.job)]
            self._on_dropped(claim.job)

    def _send(self, record: PermitRecord, reply_to: str, claim: _Claim | None = None) -> None:
        self._batcher.add(reply_to, (record, claim))

    def _send_batch(self, reply_to: str, batch: list[tuple[PermitRecord, _Claim | None]]) -> None:
        """Publish the records. They may be lost, because inquiries and claims are repeated."""
        records, claims = [record for record, _ in batch], [claim for _, claim in batch if claim]
        publication = Publication(REPLIES_EXCHANGE, reply_to, b"".join(map(encode, records)), records[0].id, "reply")
        outcome = self._context.publisher.publish_once(publication)
        outcome.add_done_callback(lambda done: self._on_published(reply_to, claims, done.result()))

    def _on_published(self, reply_to: str, claims: list[_Claim], outcome: PublishOutcome) -> None:
        if outcome is PublishOutcome.CONFIRMED:
            for claim in claims:
                claim.delivered_count += 1
        elif outcome is PublishOutcome.DENIED:
            for claim in claims:
                self._drop(claim)
        elif outcome is PublishOutcome.UNROUTABLE:
            now_ms = int(self._clock.monotonic() * 1000)
            since_ms = self._unroutable_since_ms.get(reply_to)
            if since_ms is None:
                self._unroutable_since_ms.put(reply_to, now_ms)
            elif now_ms - since_ms >= BINDING_DELAY_MS:  # a caller that reconnects sends its calls again
                for claim in claims:
                    self._drop(claim)


def _get_key(job: Job) -> CallKey:
    return job.sender.name, job.request.id


def _may_control(sender: SenderIdentity, job: Job) -> bool:
    """Return whether a sender with the name of the job's caller may grant, deny or redirect the call."""
    return sender.verified or not job.sender.verified
