"""Forges the records that sidecars exchange about a call, so that tests need not know the protocol."""

from collections.abc import Iterable, Iterator
from itertools import product

import pytest
from msgspec.structs import replace

from meshq.core.errors import Code
from meshq.core.protocol import frames, topology
from meshq.core.protocol.frames import CallAddress, CallFrame
from meshq.core.protocol.message import ErrorReply, Record, Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.interfaces import Publication
from tests.support.frames import CALLER_FRAME_TYPES, HOLDER_FRAME_TYPES, build_frame
from tests.support.harness.pod import Pod


class Forger:
    """A broker user that knows a call's ID, its numbers, and the addresses of both ends.

    Args:
        service: The service that the records name as the instance's, if not the true one.
    """

    def __init__(self, user: str, call_id: str, caller: Pod, instance: Pod, service: str = "") -> None:
        self._user, self._id, self._caller, self._instance = user, call_id, caller, instance
        self._service, self._harness = service or instance.service, caller.harness
        self._numbers = list_numbers(caller, call_id) or [1]

    async def respond(self) -> None:
        """Send the caller a response and an error."""
        await self._send_to_caller(
            [self._build_response(), ErrorReply(id=self._id, code=Code.DENIED, detail="forged", retryable=False)]
        )

    async def stream(self) -> None:
        """Send the caller every type of stream frame."""
        await self._send_to_caller(self._build_frames(await self._get_inbox(), HOLDER_FRAME_TYPES, from_caller=False))

    async def send_head(self, response_id: str | None, *, is_upgrade: bool) -> None:
        """Open the call's stream with a response to the call `response_id`, or with an undecodable one."""
        payload = encode(replace(self._build_response(), id=response_id)) if response_id else b"garbage"
        address = CallAddress(service=self._service, inbox=await self._get_inbox(), number=self._numbers[-1])
        head = frames.Head(id=self._id, address=address, sequence=0, length=0, body=payload, is_upgrade=is_upgrade)
        await self._send_to_caller([head])

    async def claim(self) -> None:
        """Ask the caller for permission to start the call."""
        await self._send_to_caller(self._build_frames(await self._get_inbox(), [frames.Claim], from_caller=False))

    async def return_call(self) -> None:
        """Report to the caller that the instance has not started the call."""
        await self._send_to_caller(self._build_frames(await self._get_inbox(), [frames.Return], from_caller=False))

    async def redirect(self, reply_to: str) -> None:
        """Ask the instance for the response, as a caller does that has reconnected and has a new address."""
        await self._send_to_instance([frames.Grant], reply_to)

    async def control(self, reply_to: str) -> None:
        """Send the instance all that a caller can send, which includes starting and cancelling the call."""
        await self._send_to_instance(CALLER_FRAME_TYPES, reply_to)

    async def grant_late(self) -> None:
        """Revoke the instance's permission to start the call, and only then deliver it."""
        await self._send_to_instance([frames.Reset, frames.Grant], self._caller.broker.reply_to)

    async def _get_inbox(self) -> int:
        instances = (await self._harness.registry.snapshot()).services[self._instance.service].instances
        return next(instance.inbox for instance in instances if instance.id == self._instance.instance)

    def _build_response(self) -> Response:
        return Response(id=self._id, status=200, headers=[], body=b"forged")

    def _build_frames(self, inbox: int, types: Iterable[type[CallFrame]], *, from_caller: bool) -> Iterator[Record]:
        payload = encode(self._build_response())
        copies = (None, 1, 2, *self._numbers)
        for frame_type, number, (sequence, copy) in product(types, self._numbers, enumerate(copies)):
            address = CallAddress(service=self._service, inbox=inbox, number=number)
            yield build_frame(
                frame_type, self._id, address, from_caller=from_caller, number=sequence, copy=copy, body=payload
            )

    async def _send_to_caller(self, records: Iterable[Record]) -> None:
        await self._send(topology.REPLIES_EXCHANGE, self._caller.broker.reply_to, records, "")

    async def _send_to_instance(self, types: Iterable[type[CallFrame]], reply_to: str) -> None:
        inbox = await self._get_inbox()
        records = self._build_frames(inbox, types, from_caller=True)
        await self._send(topology.CALLS_EXCHANGE, topology.inbox_routing_key(self._service, inbox), records, reply_to)

    async def _send(self, exchange: str, key: str, records: Iterable[Record], reply_to: str) -> None:
        for record in records:
            await self._harness.publish_raw(
                Publication(
                    exchange=exchange,
                    routing_key=key,
                    body=encode(record),
                    message_id=self._id,
                    kind="reply",
                    reply_to=reply_to,
                ),
                self._user,
            )
        await self._harness.settle()


def limit_call_history(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Make each instance remember only its last `count` calls."""
    monkeypatch.setattr("meshq.core.delivery.appointments.MAX_REMEMBERED_APPOINTMENTS", count)
    monkeypatch.setattr("meshq.messaging.calls.holder.MAX_KEPT_REPLIES", count)


def list_numbers(caller: Pod, call_id: str) -> list[int]:
    """Return the numbers that a caller has used for a call's copies and appointments, in order."""
    records = [record for each in caller.broker.published for record in decode(each.body)]
    records = [each for each in records if isinstance(each, Request | CallFrame) and each.id == call_id]
    numbers = [each.call.number for each in records if isinstance(each, Request)]
    return sorted({*numbers, *(each.address.number for each in records if isinstance(each, CallFrame))})
