"""Copies and deletes the stored bodies of dead letters (docs/internals/claim-check.md, "Authorisation")."""

from dataclasses import dataclass

from meshq.control.dead_letters.replay_plan import KIND_REPLAY, ReplayMessage, ReplaySkipped
from meshq.core.delivery.claim_check import BlobKey, BlobKind
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import BODY_DENIED, DeadLetterEntry
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import decode, encode
from meshq.interfaces import BlobError
from meshq.messaging.durable.claim_check import ClaimCheck
from meshq.runtime.streams import StreamAbortedError


@dataclass(frozen=True, slots=True)
class DeadLetterBodies:
    """The operator's access to stored bodies.

    Attributes:
        claim_check: Provides the object store.
        is_trusted: Whether the operator's broker user is `meshq-control`, so that receivers believe the senders that
            it records.
    """

    claim_check: ClaimCheck
    is_trusted: bool

    async def prepare_replay(
        self, dead_letter: DeadLetterEntry, replay: ReplayMessage, *, force: bool, dry_run: bool
    ) -> ReplayMessage | ReplaySkipped:
        """Give the replay a copy of the stored body, if its receiver would refuse the original."""
        if dead_letter.request is None or (ref := dead_letter.request.blob) is None or replay.kind != KIND_REPLAY:
            return replay
        (request,) = decode(replay.body)
        assert isinstance(request, Request)
        key = BlobKey.parse(ref.key)
        kind, recipient = (
            (BlobKind.EVENT, request.event) if request.event else (BlobKind.CALL, replay.queue.split(".")[1])
        )
        # An authenticated sender shows that services have broker users of their own. Otherwise a claim is enough.
        sender = request.verified_caller if self.is_trusted else "" if dead_letter.sender == key.writer else key.writer
        if dead_letter.reason != BODY_DENIED and key.belongs_to(sender, kind, recipient, request.id):
            return replay
        if not (force or self._is_genuine(dead_letter, key)):
            return ReplaySkipped(
                f"it refers to the stored body {ref.key}, which may belong to another message: "
                "use --force to replay it with your permissions"
            )
        try:
            store = self.claim_check.store
            if dry_run:
                return replay
            copy_key = self.claim_check.make_key(kind, recipient, request.id)
            copy = await store.put(str(copy_key), await store.open(ref))
        except (BlobError, StreamAbortedError, ValueError) as error:
            return ReplaySkipped(f"cannot copy its stored body for the receiver: {error}")
        return replay._replace(body=encode(request.with_delivery(blob=copy)), has_copied_body=True)

    async def delete(self, dead_letter: DeadLetterEntry) -> None:
        """Delete the stored body of a call whose dead letter was removed. Events and results may still be needed."""
        if dead_letter.request is not None and (ref := dead_letter.request.blob) is not None:
            key = BlobKey.parse(ref.key)
            if key.kind == BlobKind.CALL and self._is_genuine(dead_letter, key):
                await self.claim_check.delete(ref.key)

    def _is_genuine(self, dead_letter: DeadLetterEntry, key: BlobKey) -> bool:
        """Return whether the object belongs to the dead letter's message, and its owner may read the object."""
        request = dead_letter.request
        assert request is not None
        if dead_letter.stored_in == topology.LOST_QUEUE:  # its publisher is the sender, or a receiver that retried it
            owner = dead_letter.sender if self.is_trusted else key.recipient
            sender = request.verified_caller or dead_letter.sender
        else:
            owner = dead_letter.stored_in.split(".")[1]
            sender = dead_letter.sender
        return (
            dead_letter.reason != BODY_DENIED
            and key.writer in (sender if self.is_trusted else request.caller, OPERATOR_NAME)
            and request.id.lower().startswith(key.message_id)  # the id of a callback extends that of its call
            and (key.kind == BlobKind.EVENT or owner in (key.writer, key.recipient))
        )
