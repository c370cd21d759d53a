"""Makes the harness's broker delay, reorder, drop, repeat and forge the records of request-reply calls."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Collection

import pytest
from msgspec.structs import replace

from meshq.core.errors import Code
from meshq.core.protocol import frames
from meshq.core.protocol.frames import CallAddress, CallFrame
from meshq.core.protocol.message import ErrorReply, Record, Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.topology import CALLS_EXCHANGE, FAST_PATH_KIND, REPLIES_EXCHANGE, inbox_routing_key
from meshq.interfaces import Publication, PublishOutcome
from tests.support.frames import CALLER_FRAME_TYPES, HOLDER_FRAME_TYPES, build_frame
from tests.support.harness import Harness

DELAYS_SECONDS = (0.001, 0.05, 0.3, 0.6, 1.5, 3.5)
"""They lie on both sides of the probe interval, the claim timeout, and the time after which a holder is replaced."""
INTRUDER_ADDRESS = "mallory.a.b"
_RECORDS_WITH_DATA = (Response, ErrorReply, frames.Head, frames.Data)


class Adversary:
    """Interferes with every message that a sidecar sends without waiting for a confirm.

    It keeps the broker's promises on which the protocol depends: user IDs are true, a returned message was not
    delivered, and the loss of a queued call is reported.

    Args:
        faults: Any of `delay`, `drop`, `repeat` and `forge`. Other names are ignored.
    """

    def __init__(
        self, harness: Harness, monkeypatch: pytest.MonkeyPatch, rng: random.Random, faults: Collection[str]
    ) -> None:
        self.faults = faults
        self.stolen: list[Record] = []
        """The responses and stream data that were sent to the intruder."""
        self.timelines = defaultdict[str, list[str]](list)
        """What happened to each call's records, by call ID."""
        self._harness = harness
        self._rng = rng
        self._route = harness.hub.messages.send
        monkeypatch.setattr(harness.hub.messages, "send", self._send)

    def _send(self, publication: Publication, user: str) -> PublishOutcome:
        records = decode(publication.body)
        if publication.routing_key == INTRUDER_ADDRESS:
            self.stolen += [record for record in records if isinstance(record, _RECORDS_WITH_DATA)]
            return PublishOutcome.CONFIRMED
        if self._strikes("forge"):
            self._forge(publication, self._rng.choice(records))
        if self._strikes("drop"):
            self._drop(publication, user)
            return PublishOutcome.CONFIRMED
        if self._strikes("delay"):
            self._log("delayed", publication, user)
            self._deliver_later(publication, user)
            outcome = PublishOutcome.CONFIRMED
        else:
            outcome = self._deliver(publication, user)
        if outcome is PublishOutcome.CONFIRMED and self._strikes("repeat"):
            self._deliver_later(publication, user)
        return outcome

    def _strikes(self, fault: str) -> bool:
        return fault in self.faults and self._rng.random() < 0.3

    def _deliver(self, publication: Publication, user: str) -> PublishOutcome:
        outcome = self._route(publication, user)
        self._log(outcome.name.lower(), publication, user)
        return outcome

    def _deliver_later(self, publication: Publication, user: str) -> None:
        asyncio.get_running_loop().call_later(self._rng.choice(DELAYS_SECONDS), self._deliver, publication, user)

    def _drop(self, publication: Publication, user: str) -> None:
        self._log("dropped", publication, user)
        if publication.kind == "call":
            caller = next(pod for pod in self._harness.pods if pod.service == user)
            asyncio.get_running_loop().call_soon(self._harness.faults.report_lost_sends, caller, publication.message_id)

    def _forge(self, seen: Publication, record: Record) -> None:
        """Send each end of the call a record with the right ID and numbers, just before the true one."""
        if isinstance(record, CallFrame):
            address = record.address
        elif isinstance(record, Request) and seen.kind == FAST_PATH_KIND:
            service, *_, inbox = seen.routing_key.split(".")
            address = CallAddress(service=service, inbox=int(inbox), number=record.call.number)
        else:
            return
        choose = self._rng.choice
        user = choose(["mallory", ""])  # a publisher may omit its user ID
        caller_address = seen.reply_to or seen.routing_key
        response = Response(id=record.id, status=200, headers=[], body=b"forged")
        frame = build_frame(choose(HOLDER_FRAME_TYPES), record.id, address, from_caller=False, body=encode(response))

        error = ErrorReply(id=record.id, code=Code.DENIED, detail="forged", retryable=True)
        own_claim = frames.Claim(id=record.id, address=replace(address, service="mallory", inbox=1))
        returned = build_frame(frames.Return, record.id, address, from_caller=False)
        room = frames.Room(service=address.service, inbox=address.inbox, count=100)
        to_caller = choose([response, error, frame, returned, own_claim, room])
        self._deliver(
            Publication(
                exchange=REPLIES_EXCHANGE,
                routing_key=caller_address,
                body=encode(to_caller),
                message_id=record.id,
                kind="reply",
            ),
            user,
        )

        frame_type = choose([frames.Grant, frames.Reset, choose(CALLER_FRAME_TYPES)])
        to_holder = build_frame(frame_type, record.id, address, from_caller=True, copy=address.number, body=b"forged")
        key = inbox_routing_key(address.service, address.inbox)
        reply_to = choose([caller_address, INTRUDER_ADDRESS])
        self._deliver(
            Publication(
                exchange=CALLS_EXCHANGE,
                routing_key=key,
                body=encode(to_holder),
                message_id=record.id,
                kind=FAST_PATH_KIND,
                reply_to=reply_to,
            ),
            user,
        )

    def _log(self, outcome: str, publication: Publication, user: str) -> None:
        for record in decode(publication.body):
            line = f"{self._harness.now:.3f} {user!r} to {publication.routing_key}: {_describe(record)}, {outcome}"
            self.timelines[getattr(record, "id", "")].append(line)


def _describe(record: Record) -> str:
    if isinstance(record, CallFrame):
        reason = record.reason.value if isinstance(record, frames.Return) else getattr(record, "error", "")
        return f"{type(record).__name__} {record.address.number % 1000} {reason}".strip()
    if isinstance(record, Request):
        return f"request {record.call.number % 1000} for {record.target.decode()}"
    return type(record).__name__
