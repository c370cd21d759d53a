"""Answers on their way back: packed by loop turn and caller, kept while the broker takes none."""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

from meshq.adapters.clock import ManualClock
from meshq.core.errors import Code, Problem
from meshq.core.message import Fault, Response, decode, encode_response
from meshq.core.sizes import PACK_ANSWERS, PACK_BYTES
from meshq.ports import BrokerState, Publication
from meshq_sidecar.inbound.answering import AGAIN_BYTES, MAX_UNSENT, Replies
from tests.support.fakes.doubles import Counted

UP, DOWN = BrokerState(True, True, ""), BrokerState(False, True, "gone")


@dataclass
class Wire:
    """A broker's sending side that can be closed."""

    open: bool = True
    sent: list[Publication] = field(default_factory=list)
    largest: int | None = None
    taken: int = 2**30
    """Bytes of a message that it takes now."""

    def send(self, publication: Publication) -> bool:
        takes = self.open and len(publication.body) <= self.taken
        if takes:
            self.sent.append(publication)
        return takes

    def answers(self) -> list[list[str]]:
        return [[message.id for message in decode(publication.body)] for publication in self.sent]


@dataclass
class Held:
    reply_to: str = "shop.a.1"
    acknowledged: int = 0

    def ack(self) -> None:
        self.acknowledged += 1


def record(ident: str, body: bytes = b"x") -> bytes:
    return encode_response(Response(ident, 200, [], body, "orders/1.0.0/i"))


def put(replies: Replies, ident: str, held: Held, body: bytes = b"x") -> None:
    replies.put(ident, record(ident, body), held.reply_to, held)  # type: ignore[arg-type]


def run(scene: Callable[[Wire, Replies, list[str], ManualClock], Any], denied: Collection[str] = ()) -> None:
    async def main() -> None:
        wire, told = Wire(), []
        clock = ManualClock()
        refusal = Problem(Code.DENIED, "the test says so")
        denial = lambda _, key: refusal if key in denied else None
        replies = Replies(wire, clock, Counted(), lambda: told.append("empty"), denial)  # type: ignore[arg-type]
        await scene(wire, replies, told, clock)

    asyncio.run(main())


async def turn() -> None:
    await asyncio.sleep(0)


def test_what_is_ready_in_one_turn_leaves_as_one_message_for_each_caller() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        held = [Held(), Held("shop.b.1"), Held()]
        for number, delivery in enumerate(held):
            put(replies, f"m{number}", delivery)
        assert not wire.sent
        assert not replies.idle
        assert [delivery.acknowledged for delivery in held] == [0, 0, 0]
        await turn()
        assert [(p.key, p.message_id, p.kind) for p in wire.sent] == [
            ("shop.a.1", "m0", "reply"),
            ("shop.b.1", "m1", "reply"),
        ]
        assert wire.answers() == [["m0", "m2"], ["m1"]]
        assert [delivery.acknowledged for delivery in held] == [1, 1, 1]
        assert told == ["empty"]

    run(scene)


def test_an_answer_of_the_next_turn_is_a_message_of_its_own() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        for number in range(2):
            put(replies, f"m{number}", Held())
            await turn()
        assert wire.answers() == [["m0"], ["m1"]]

    run(scene)


def test_a_pack_is_bounded_in_number_and_bytes() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        for number in range(PACK_ANSWERS + 1):
            put(replies, f"m{number}", Held())
        await turn()
        assert [len(group) for group in wire.answers()] == [PACK_ANSWERS, 1]
        wire.sent.clear()
        for number in range(3):
            put(replies, f"m{number}", Held(), b"x" * (PACK_BYTES // 2))
        await turn()
        assert wire.answers() == [["m0"], ["m1"], ["m2"]]

    run(scene)


def test_what_cannot_leave_is_kept_in_order_and_not_acknowledged() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        wire.open = False
        held = [Held() for _ in range(3)]
        for number, delivery in enumerate(held):
            put(replies, f"m{number}", delivery)
            await turn()
        assert [delivery.acknowledged for delivery in held] == [0, 0, 0]
        assert not replies.idle
        wire.open = True
        replies.on_state(UP)
        assert wire.answers() == [["m0"], ["m1"], ["m2"]]
        assert [delivery.acknowledged for delivery in held] == [1, 1, 1]
        assert told == ["empty"]

    run(scene)


def test_beyond_the_bound_answers_are_dropped_and_their_deliveries_settled() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        wire.open = False
        for number in range(MAX_UNSENT):
            put(replies, f"m{number}", Held(f"shop.{number}.1"))
        await turn()
        last = Held("shop.last.1")
        put(replies, "last", last)
        await turn()
        assert last.acknowledged == 1
        wire.open = True
        replies.on_state(UP)
        assert len(wire.sent) == MAX_UNSENT

    run(scene)


def test_the_answers_of_the_last_moment_before_a_loss_are_sent_again() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        held = [Held() for _ in range(3)]
        for number, delivery in enumerate(held):
            put(replies, f"m{number}", delivery)
            await turn()
            clock.advance(0.7)
        replies.on_state(DOWN)
        clock.advance(5)
        replies.on_state(DOWN)
        wire.sent.clear()
        replies.on_state(UP)
        assert wire.answers() == [["m2"]]
        replies.on_state(UP)
        assert wire.answers() == [["m2"]]
        assert [delivery.acknowledged for delivery in held] == [1, 1, 1]

    run(scene)


def test_what_is_sent_again_waits_for_room_too() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        put(replies, "m0", Held())
        await turn()
        replies.on_state(DOWN)
        wire.sent.clear()
        wire.open = False
        replies.on_state(UP)
        put(replies, "m1", Held())
        await turn()
        wire.open = True
        replies.on_state(UP)
        assert wire.answers() == [["m0"], ["m1"]]

    run(scene)


def test_an_answer_that_is_too_large_for_the_broker_is_a_fault() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        wire.open = False
        held = Held()
        put(replies, "m0", held, bytes(600_000))
        await turn()
        wire.open, wire.largest = True, 524_288
        replies.on_state(UP)
        (fault,) = decode(wire.sent[0].body)
        assert isinstance(fault, Fault)
        assert (fault.id, fault.code, fault.retryable) == ("m0", Code.BAD_GATEWAY, False)
        assert (held.acknowledged, told) == (1, ["empty"])

    run(scene)


def test_an_answer_that_has_to_wait_holds_up_no_other() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        wire.taken = 1_000
        put(replies, "m0", Held(), bytes(2_000))
        await turn()
        put(replies, "m1", Held())
        await turn()
        assert wire.answers() == [["m1"]]
        wire.taken = 10_000
        replies.on_state(UP)
        assert wire.answers() == [["m1"], ["m0"]]

    run(scene)


def test_what_is_kept_to_be_sent_again_is_bounded_in_bytes() -> None:
    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        for number in range(5):
            put(replies, f"m{number}", Held(), bytes(AGAIN_BYTES // 3))
            await turn()
        replies.on_state(DOWN)
        wire.sent.clear()
        replies.on_state(UP)
        assert wire.answers() == [["m3"], ["m4"]]

    run(scene)


def test_an_answer_that_may_not_be_sent_costs_nobody_the_channel() -> None:
    """Also where that was found out by sending it: it is not among those that are sent again then."""
    denied: list[str] = []

    async def scene(wire: Wire, replies: Replies, told: list[str], clock: ManualClock) -> None:
        put(replies, "m0", Held("evil.a.1"))
        put(replies, "m1", Held())
        await turn()
        assert wire.answers() == [["m0"], ["m1"]]
        wire.sent.clear()
        replies.on_state(DOWN)
        denied.append("evil.a.1")
        last = Held("evil.a.1")
        put(replies, "m2", last)
        await turn()
        replies.on_state(UP)
        assert wire.answers() == [["m1"]]
        assert last.acknowledged == 1
        assert replies.idle

    run(scene, denied)
