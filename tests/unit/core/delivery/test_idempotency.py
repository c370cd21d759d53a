"""Once per key: what a key covers, what ends it, and how it goes for messages with one, over the embedded store."""

import asyncio
import json
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from meshq.adapters.clock import ManualClock
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse
from meshq.core.idempotency import (
    MAX_ANSWER,
    MAX_BESIDE_BODY,
    Key,
    counts,
    credentials,
    decode_answer,
    encode_answer,
    final,
    key_of,
    principal,
)
from meshq.core.message import DecodeError, Fault, Request, Response, encode
from meshq.ports import Once, StoreAway
from meshq_sidecar.inbound.idempotency import (
    BRIEFLY,
    LAST_PAUSE,
    MAX_DOUBTFUL,
    RENEW_EVERY,
    REUSED,
    SILENT,
    Answer,
    Handle,
    OncePerKey,
    Token,
    Verdict,
    not_kept,
    unknown,
)
from tests.contract.broker.backends import Recorder
from tests.support import virtual_time
from tests.support.fakes.doubles import Counted, settle
from tests.support.virtual_time import pass_time, until

# --- core -------------------------------------------------------------------------------------------------------------------

PAY = Request("m1", "POST", b"/pay", [(b"idempotency-key", b"k")], b"5 EUR", "shop")
EVENT = PAY._replace(target=b"/", event="payments.settled.v1")


def jwt(**claims: Any) -> bytes:
    """A token that nobody signed."""
    payload = urlsafe_b64encode(json.dumps(claims).encode()).rstrip(b"=")
    return b"Bearer e30." + payload + b"."


def basic(login: bytes) -> bytes:
    return b"Basic " + b64encode(login)


def asked_by(*fields: tuple[bytes, bytes], request: Request = PAY) -> Request:
    return request._replace(headers=[*request.headers, *fields])


def by(authorization: bytes) -> Request:
    return asked_by((b"Authorization", authorization))


def of(request: Request = PAY, caller: str = "shop", topic: str = "orders.v2", reader: str = "") -> str:
    return key_of(request, caller, topic, reader).scope


def digest(request: Request) -> str:
    return key_of(request, "shop", "orders.v2").digest


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (of(), of(caller="cart")),
        (of(), of(topic="billing.v2")),
        (of(), of(PAY._replace(method="PUT"))),
        (of(), of(PAY._replace(target=b"/pays"))),
        (of(), of(PAY._replace(headers=[(b"Idempotency-Key", b"k2")]))),
        (of(PAY._replace(target=b"/payk", headers=[(b"idempotency-key", b"")])), of()),
        (of(), of(EVENT)),
        (of(PAY._replace(mirrored=True)), of()),
        (of(PAY._replace(mirrored=True)), of(PAY._replace(mirrored=True), topic="orders.v1")),
        (of(EVENT, reader="a"), of(EVENT, reader="b")),
        (of(EVENT, reader="a"), of(EVENT, reader="a", topic="orders.v1")),
        (of(EVENT, reader="a"), of(EVENT._replace(event="payments.settled.v2"), reader="a")),
        (of(EVENT._replace(replay_ms=1)), of(EVENT._replace(replay_ms=2))),
        (of(by(basic(b"ann:1"))), of(by(basic(b"bob:1")))),
        (of(by(jwt(iss="a", sub="ann"))), of(by(jwt(iss="a", sub="bob")))),
        (of(by(jwt(iss="a", sub="ann"))), of(by(jwt(iss="b", sub="ann")))),
        (of(by(b"Bearer ann")), of(by(b"Bearer bob"))),
        (of(by(b"Bearer e30.e30.")), of(by(b"Bearer e30.W10."))),
        (of(asked_by((b"Cookie", b"a"))), of(asked_by((b"Cookie", b"b")))),
        (of(asked_by((b"Cookie", b"a"))), of(by(b"a"))),
        (of(asked_by((b"Cookie", b"a"))), of()),
        (of(asked_by((b"X-API-Key", b"a"))), of(asked_by((b"X-API-Key", b"b")))),
    ],
)
def test_what_is_not_the_same_has_records_of_its_own(one: str, other: str) -> None:
    assert one != other
    assert len(one) == len(other) == 32


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (of(), of(topic="orders.v1")),
        (of(), of(PAY._replace(id="m2", attempt=3, target=b"/pay?x=1", body=b"6 EUR"))),
        (of(by(basic(b"ann:old"))), of(by(basic(b"ann:new").replace(b"Basic", b"basic")))),
        (of(by(jwt(iss="a", sub="ann", exp=1))), of(by(jwt(sub="ann", exp=2, iss="a")))),
        (of(by(jwt(sub="ann", exp=1))), of(by(jwt(sub="ann", exp=2)))),
    ],
)
def test_the_version_the_query_and_a_refreshed_token_make_no_other_request(one: str, other: str) -> None:
    assert one == other


@pytest.mark.parametrize(
    "token", [b"", b"Bearer", b"Basic", b"Basic bm8=", b"Bearer a.b.c", b"Bearer a.MQ.c", b"Bearer a.\xff"]
)
def test_what_is_no_token_of_a_known_kind_counts_as_it_is(token: bytes) -> None:
    assert principal(by(token).headers) == credentials(by(token).headers).encode()


def test_what_must_be_the_same_when_a_key_is_used_again() -> None:
    others = [PAY._replace(body=b"6 EUR"), PAY._replace(target=b"/pay?x=1"), PAY._replace(body=None)]
    assert len({digest(each) for each in (PAY, *others)}) == 4
    assert digest(PAY._replace(body=None)) == digest(PAY._replace(body=b""))
    assert digest(PAY._replace(body=b"bx", target=b"/?a")) != digest(PAY._replace(body=b"x", target=b"/?ab"))


def test_questions_are_always_handled() -> None:
    methods = ("GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE")
    assert [counts(PAY._replace(method=method)) for method in methods] == [False] * 3 + [True] * 4
    assert not counts(PAY._replace(headers=[]))


@pytest.mark.parametrize(
    ("ends", "statuses"),
    [(True, (200, 204, 302, 399)), (False, (400, 401, 404, 408, 409, 422, 425, 429, 500, 503, 599))],
)
def test_what_ends_a_key(ends: bool, statuses: tuple[int, ...]) -> None:
    assert {final(status) for status in statuses} == {ends}


ANN, BOB = credentials(by(b"ann").headers), credentials(by(b"bob").headers)


def test_an_answer_is_kept_with_who_gave_it_for_who_got_it() -> None:
    answer = HttpResponse(201, [(b"Content-Type", b"text/plain"), (b"X", b"\xff")], b"\x00yes")
    stored = encode_answer(ANN, "m1", answer, "orders/2.1.0/i-1", 3)
    assert decode_answer(stored, ANN) == Response("m1", 201, answer.headers, answer.body, "orders/2.1.0/i-1", 3)
    assert decode_answer(stored, BOB) is None


def test_a_body_of_64_kib_is_kept_and_a_larger_one_is_not() -> None:
    fields = [(b"X-%d" % n, bytes(1000)) for n in range(64)]
    largest = encode_answer(ANN, "m1", HttpResponse(200, fields, bytes(MAX_ANSWER)), "o/1.0.0/i", 1)
    assert MAX_ANSWER < len(largest) <= MAX_ANSWER + MAX_BESIDE_BODY
    assert encode_answer(ANN, "m1", HttpResponse(200, [], bytes(MAX_ANSWER + 1)), "o/1.0.0/i", 1) == b""


@pytest.mark.parametrize("kept", [b"", b"x", ANN.encode() + encode(Fault("m1", Code.DEADLINE, "late", True))])
def test_what_is_no_answer_is_not_read_as_one(kept: bytes) -> None:
    with pytest.raises(DecodeError):
        decode_answer(kept, ANN)


def test_two_answers_are_not_one() -> None:
    one = encode_answer(ANN, "m1", HttpResponse(200, [], b""), "o/1.0.0/i", 1)
    with pytest.raises(DecodeError):
        decode_answer(one + one[len(ANN) :], ANN)


# --- with a store -----------------------------------------------------------------------------------------------------------

ACCEPTED = PAY._replace(id="m2", accepted_ms=1)
OK = HttpResponse(200, [(b"X", b"1")], b"paid")
LEASE = 60.0


class Store(EmbeddedStore):
    """One that can be away: it then does what it is told and says that it did not, or does not do it."""

    def __init__(self, clock: ManualClock) -> None:
        super().__init__(clock)
        self.away = False
        self.lost_answers = False
        """It is away only after it did what it was told."""
        self.fault: Exception | None = None

    async def once(self, key: Key, owner: str, lease: float, lost_ms: int = 0) -> Once:
        self._check()
        known = await super().once(key, owner, lease, lost_ms)
        self._check(done=True)
        return known

    async def done(self, key: Key, owner: str, answer: bytes, status: int, window: float) -> None:
        self._check()
        await super().done(key, owner, answer, status, window)
        self._check(done=True)

    async def free(self, key: Key, owner: str, left: str = "") -> None:
        self._check()
        await super().free(key, owner, left)

    def _check(self, done: bool = False) -> None:
        if self.fault is not None:
            raise self.fault
        if self.away and self.lost_answers is done:
            raise StoreAway("the test says so")


class World:
    """Two instances of `orders`."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.store = Store(self.clock)
        self.metrics = Counted()
        self.first, self.second = (self.instance(name) for name in ("i-1", "i-2"))

    def instance(self, name: str) -> OncePerKey:
        return OncePerKey(self.store, self.clock, self.metrics, f"orders/2.1.0/{name}", LEASE)

    async def ask(self, who: OncePerKey, request: Request = PAY, **more: Any) -> Verdict:
        verdicts = Recorder[Verdict]()
        who.begin(request, "orders.v2", "shop", verdicts, **more)
        assert not verdicts.seen, "not before it returned"
        (verdict,) = await verdicts.count(1)
        return verdict

    async def claim(self, who: OncePerKey, request: Request = PAY) -> Token:
        verdict = await self.ask(who, request)
        assert isinstance(verdict, Handle)
        return verdict.token

    async def finish(self, who: OncePerKey, token: Token, response: HttpResponse = OK) -> None:
        told = Recorder[None]()
        who.finish(token, response, lambda: told(None))
        assert not told.seen, "not before it returned"
        await told.count(1)


def run(story: Callable[[World], Awaitable[None]]) -> None:
    world = World()

    async def life() -> None:
        try:
            await story(world)
        finally:
            await world.first.close()
            await world.second.close()

    virtual_time.run(world.clock, life())


def test_the_first_handles_it_and_a_repeat_gets_its_answer() -> None:
    async def story(world: World) -> None:
        await world.finish(world.first, await world.claim(world.first))
        repeat = await world.ask(world.second, PAY._replace(id="m2"))
        assert repeat == Answer(OK, "orders/2.1.0/i-1")
        assert world.metrics.events == {"key_repeated": 1}

    run(story)


def test_five_at_once_are_handled_once_and_get_the_same_answer() -> None:
    async def story(world: World) -> None:
        verdicts = Recorder[Verdict]()
        for n in range(5):
            who = (world.first, world.second)[n % 2]
            who.begin(PAY._replace(id=f"m{n}"), "orders.v2", "shop", verdicts)
        (handle,) = await verdicts.count(1)
        assert isinstance(handle, Handle)
        await settle()
        assert verdicts.seen == [handle], "the others wait"
        await world.finish(world.first, handle.token)
        answers = [verdict for verdict in await verdicts.count(5) if isinstance(verdict, Answer)]
        assert [answer.response for answer in answers] == [OK] * 4

    run(story)


def test_one_message_that_comes_twice_waits_for_itself() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        verdicts = Recorder[Verdict]()
        world.first.begin(PAY, "orders.v2", "shop", verdicts)
        await settle()
        assert not verdicts.seen
        await world.finish(world.first, token)
        assert await verdicts.count(1) == [Answer(OK, "orders/2.1.0/i-1")]

    run(story)


@pytest.mark.parametrize("status", [401, 429, 500])
def test_an_answer_that_is_not_final_frees_the_key(status: int) -> None:
    async def story(world: World) -> None:
        await world.finish(world.first, await world.claim(world.first), HttpResponse(status, []))
        await world.claim(world.second)

    run(story)


def test_what_is_released_is_the_next_ones_that_waits() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        waiting = Recorder[Verdict]()
        world.second.begin(PAY, "orders.v2", "shop", waiting)
        await settle()
        world.first.release(token)
        (verdict,) = await waiting.count(1)
        assert isinstance(verdict, Handle)

    run(story)


def test_another_body_or_query_is_refused() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        others = [PAY._replace(body=b"6 EUR"), PAY._replace(body=None), PAY._replace(target=b"/pay?twice")]
        assert [await world.ask(world.second, other) for other in others] == [REUSED] * 3
        await world.finish(world.first, token)
        assert await world.ask(world.second, others[0]) == REUSED

    run(story)


def test_other_keys_methods_paths_and_events_are_apart() -> None:
    async def story(world: World) -> None:
        await world.claim(world.first)
        for other in (
            PAY._replace(headers=[(b"Idempotency-Key", b"k2")]),
            PAY._replace(method="PUT"),
            PAY._replace(target=b"/pays"),
            PAY._replace(event="payments.settled.v1"),
        ):
            await world.claim(world.first, other)

    run(story)


def test_an_event_is_handled_once_by_each_subscription() -> None:
    async def story(world: World) -> None:
        for reader in ("settled", "audit"):
            verdict = await world.ask(world.first, EVENT, reader=reader)
            assert isinstance(verdict, Handle)
            await world.finish(world.first, verdict.token)
            assert isinstance(await world.ask(world.second, EVENT, reader=reader), Answer)

    run(story)


def test_of_an_answer_that_is_too_large_the_status_is_known() -> None:
    async def story(world: World) -> None:
        await world.finish(world.first, await world.claim(world.first), HttpResponse(201, [], bytes(MAX_ANSWER + 1)))
        assert await world.ask(world.second) == not_kept(
            "this key was handled and answered 201; the answer was too large to store"
        )

    run(story)


def test_what_was_kept_and_cannot_be_read_is_not_handled_again() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        await world.store.done(token.key, token.owner, b"of a later version", 200, LEASE)
        assert await world.ask(world.second) == not_kept("this key was handled; the stored answer cannot be read")

    run(story)


def test_with_a_refreshed_token_it_is_not_handled_again_and_not_answered_either() -> None:
    async def story(world: World) -> None:
        old, new = by(jwt(iss="a", sub="ann", exp=1)), by(jwt(iss="a", sub="ann", exp=2))
        await world.finish(world.first, await world.claim(world.first, old))
        assert await world.ask(world.second, new) == not_kept(
            "this key was handled; the stored answer belongs to other credentials (Authorization, Cookie)"
        )
        assert isinstance(await world.ask(world.second, old), Answer)

    run(story)


# --- waiting and giving up ----------------------------------------------------------------------------------------------------


def waiting(world: World, request: Request = PAY, **more: Any) -> list[Verdict]:
    """What the second instance is told."""
    said: list[Verdict] = []
    world.second.begin(request, "orders.v2", "shop", said.append, **more)
    return said


def test_the_claim_of_who_was_lost_is_the_next_ones_before_its_caller_gives_up() -> None:
    async def story(world: World) -> None:
        lost = await world.claim(world.first)
        await world.first.close()
        said = waiting(world)
        await pass_time(SILENT - 1)
        assert said == []
        await pass_time(1 + 2 * LAST_PAUSE)
        (handle,) = said
        assert isinstance(handle, Handle)
        await world.store.done(lost.key, lost.owner, b"it lived", 200, LEASE)
        await world.finish(world.second, handle.token)
        assert isinstance(await world.ask(world.second), Answer)

    run(story)


def test_a_claim_is_renewed_for_as_long_as_it_is_held() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        said = waiting(world, ACCEPTED)
        await pass_time(3 * LEASE)
        assert said == []
        await world.finish(world.first, token)
        await until(lambda: said)
        assert isinstance(said[0], Answer)

    run(story)


def test_after_a_store_was_away_the_claims_of_those_that_live_stand() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        said = waiting(world, ACCEPTED)
        await pass_time(1)
        world.store.away = True
        await pass_time(LEASE - 2 * RENEW_EVERY)
        world.store.away = False
        await pass_time(LEASE)
        assert said == []
        await world.finish(world.first, token)
        await until(lambda: said)
        assert isinstance(said[0], Answer)

    run(story)


def test_who_waits_for_an_answer_for_longer_than_a_lease_is_told_so() -> None:
    async def story(world: World) -> None:
        await world.claim(world.first)
        said = waiting(world)
        await pass_time(LEASE + 2 * LAST_PAUSE)
        assert said == [unknown("another message with this key has been handled for more than 60 s")]

    run(story)


def test_who_is_not_there_any_more_hears_nothing_and_claims_nothing() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        other = PAY._replace(target=b"/other")
        said = [waiting(world, request, wanted=lambda: False) for request in (PAY, other)]
        await settle()
        await world.finish(world.first, token, HttpResponse(500, []))
        await world.claim(world.first)
        await world.claim(world.first, other)
        assert said == [[], []]

    run(story)


def test_a_callback_that_fails_stops_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World) -> None:
        def fail(*_: object) -> None:
            raise RuntimeError("a mistake")

        world.first.begin(PAY, "orders.v2", "shop", fail)
        token = await world.claim(world.first, PAY._replace(target=b"/other"))
        world.first.finish(token, OK, fail)
        assert isinstance(await world.ask(world.first, PAY._replace(target=b"/other")), Answer)

    run(story)
    assert [record.exc_info is not None for record in caplog.records] == [True, True]


def test_a_mistake_in_a_store_leaves_no_message_waiting(caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        world.store.fault = RuntimeError("a mistake")
        assert isinstance(await world.ask(world.second), Problem)
        await world.finish(world.first, token)

    run(story)
    assert [record.exc_info is not None for record in caplog.records] == [True, True]


# --- the store away -------------------------------------------------------------------------------------------------------------


def test_with_the_store_away_a_durable_message_waits_until_it_is_back() -> None:
    async def story(world: World) -> None:
        world.store.away = True
        said = waiting(world, ACCEPTED)
        await pass_time(10 * LEASE)
        assert said == []
        world.store.away = False
        await pass_time(LAST_PAUSE)
        assert [type(each) for each in said] == [Handle]

    run(story)


def test_with_the_store_away_no_call_begins() -> None:
    async def story(world: World) -> None:
        world.store.away = True
        assert await world.ask(world.first) == unknown("the test says so")
        assert set(world.metrics.events) == {"store_away"}
        world.store.away = False
        await world.claim(world.second)

    run(story)


def test_a_call_does_not_notice_a_store_that_is_away_for_a_moment() -> None:
    async def story(world: World) -> None:
        world.store.away = True
        said = waiting(world, PAY)
        await pass_time(BRIEFLY / 2)
        assert said == []
        world.store.away = False
        await pass_time(LAST_PAUSE)
        assert [type(each) for each in said] == [Handle]

    run(story)


def test_a_claim_whose_answer_was_lost_is_given_up() -> None:
    async def story(world: World) -> None:
        world.store.away = world.store.lost_answers = True
        assert await world.ask(world.first) == unknown("the test says so")
        world.store.away = False
        await world.claim(world.second)

    run(story)


def test_a_store_that_stays_away_makes_nothing_pile_up() -> None:
    async def story(world: World) -> None:
        world.store.away = True
        before = len(asyncio.all_tasks())
        for n in range(MAX_DOUBTFUL + 100):
            assert isinstance(await world.ask(world.first, PAY._replace(id=f"m{n}")), Problem)
        await settle()
        assert len(asyncio.all_tasks()) <= before + 1
        world.store.away = False
        await world.claim(world.second)

    run(story)


@pytest.mark.parametrize("lost_answers", [False, True])
def test_what_was_handled_meanwhile_is_stored_when_the_store_is_back(lost_answers: bool) -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        world.store.away, world.store.lost_answers = True, lost_answers
        await world.finish(world.first, token)  # whoever waits for the answer does not wait for the store
        world.store.away = False
        await world.first.close()
        assert isinstance(await world.ask(world.second), Answer)

    run(story)


def test_what_cannot_be_stored_within_the_lease_is_given_up_and_said(caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        world.store.away = True
        await world.finish(world.first, token)
        world.clock.advance(LEASE)
        await world.first.close()
        world.store.away = False
        await world.claim(world.second)

    run(story)
    assert "a repeat of it will be handled again" in caplog.text


def test_closing_does_not_wait_for_a_store_that_stays_away() -> None:
    async def story(world: World) -> None:
        token = await world.claim(world.first)
        world.store.away = True
        await world.finish(world.first, token)
        async with asyncio.timeout(10 * LAST_PAUSE):
            await world.first.close()

    run(story)
