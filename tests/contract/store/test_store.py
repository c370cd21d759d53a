"""What meshq.interfaces.Store promises, over every store there is."""

import asyncio
import random
from collections import Counter

import pytest

from meshq.core.delivery.idempotency import MAX_ANSWER, MAX_BESIDE_BODY, Keeping, Key
from meshq.interfaces import LastTry, Once, OnceState, RequestRecord, Store
from tests.contract.store.backends import LONG, SHORT, StoreBackend

NEW, RUNNING, REUSED = Once(OnceState.NEW), Once(OnceState.RUNNING), Once(OnceState.REUSED)
K = Key("orders", "k", "d")


def done(answer: bytes) -> Once:
    return Once(OnceState.DONE, answer)


def not_kept(status: int) -> Once:
    return Once(OnceState.NOT_KEPT, status=status)


async def claim(
    store: Store, owner: str, scope: str = "k", digest: str = "d", lease: float = LONG, *, each: bool = False
) -> Once:
    """Without when another's claim ends."""
    return (await store.once(Key("orders", scope, digest, each), owner, lease))._replace(until_ms=0)


async def answered(store: Store, owner: str, answer: bytes = b"yes", scope: str = "k", window: float = LONG) -> None:
    await store.done(Key("orders", scope, "d"), owner, answer, 200, window)


# --- once per key -----------------------------------------------------------------------------------------------------------


async def test_the_first_handles_it_and_the_others_get_its_answer(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await claim(a, "a") == NEW
    assert await claim(b, "b") == RUNNING
    await answered(a, "a", b"\x00\xff the answer")
    assert [await claim(store, owner) for store, owner in ((a, "a"), (b, "b"))] == [done(b"\x00\xff the answer")] * 2


async def test_services_and_keys_are_apart(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await claim(store, "a", "k1") == NEW
    assert await claim(store, "b", "k2") == NEW
    assert await store.once(Key("billing", "k1", "d"), "b", LONG) == NEW


async def test_a_claim_is_its_owners_to_renew(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await claim(store, "a", lease=SHORT) == NEW
    assert await claim(store, "a", lease=LONG) == NEW
    await stores.advance(2 * SHORT)
    assert await claim(store, "b") == RUNNING


async def test_a_claim_whose_lease_ran_out_is_the_next_ones(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await claim(store, "a", lease=SHORT) == NEW
    await stores.advance(2 * SHORT)
    assert await claim(store, "b") == NEW
    # Who had it before is late: it changes nothing.
    await answered(store, "a", b"late")
    await store.free(K, "a")
    assert await claim(store, "c") == RUNNING
    await answered(store, "b", b"in time")
    assert await claim(store, "c") == done(b"in time")


async def test_who_waits_may_take_the_claim_that_it_saw_and_no_later_one(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await claim(store, "a") == NEW
    seen = (await store.once(K, "b", LONG)).until_ms
    assert seen == (await store.once(K, "b", LONG)).until_ms > 0
    await stores.advance(0.01)
    assert await claim(store, "a") == NEW, "renewed"
    later = await store.once(K, "b", LONG, seen)
    assert later == RUNNING._replace(until_ms=later.until_ms)
    assert later.until_ms > seen
    assert await store.once(K, "b", LONG, later.until_ms) == NEW
    await answered(store, "a", b"not lost, but late")
    assert await claim(store, "a") == RUNNING


async def test_an_answer_is_kept_also_where_its_claim_was_lost(stores: StoreBackend) -> None:
    store = await stores.connect()
    await answered(store, "a")
    assert await claim(store, "b") == done(b"yes")


async def test_a_key_that_was_passed_on_covers_each_body_by_itself(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await claim(store, "a") == NEW
    assert await claim(store, "b", digest="e", each=True) == NEW
    assert await claim(store, "c", digest="f", each=True) == NEW
    await store.done(Key("orders", "k", "e", each=True), "b", b"e", 200, LONG)
    await answered(store, "a", b"d")
    await store.free(Key("orders", "k", "f", each=True), "c")
    # Whoever asks, and whether it knows that the key was passed on.
    for each in (False, True):
        assert await claim(store, "c", each=each) == done(b"d")
        assert await claim(store, "c", digest="e", each=each) == done(b"e")
    assert await claim(store, "c", digest="f") == REUSED


async def test_the_first_answer_stays(stores: StoreBackend) -> None:
    store = await stores.connect()
    await claim(store, "a")
    await answered(store, "a", b"first")
    await answered(store, "a", b"second")
    await store.free(K, "a")
    assert await claim(store, "a") == done(b"first")


async def test_what_was_freed_is_the_next_ones(stores: StoreBackend) -> None:
    store = await stores.connect()
    await claim(store, "a")
    await store.free(K, "b")
    assert await claim(store, "b") == RUNNING
    await store.free(K, "a")
    assert await claim(store, "b", digest="another") == NEW


async def test_what_an_attempt_left_is_for_the_next_of_the_same_request(stores: StoreBackend) -> None:
    store = await stores.connect()
    await claim(store, "a")
    await store.free(K, "b", "nothing: the key is another's")
    await store.free(K, "a", "why")
    assert await claim(store, "b", digest="another") == NEW
    await store.free(Key("orders", "k", "another"), "b")
    for owner in ("b", "c"):  # the attempt of b says nothing, and is lost
        assert await claim(store, owner) == NEW._replace(left="why")
        await store.free(K, owner)


async def test_another_body_is_refused_while_it_runs_and_after(stores: StoreBackend) -> None:
    store = await stores.connect()
    await claim(store, "a")
    assert await claim(store, "b", digest="e") == REUSED
    assert await claim(store, "a", digest="e") == REUSED
    await answered(store, "a")
    assert await claim(store, "b", digest="e") == REUSED
    assert await claim(store, "b") == done(b"yes")


async def test_after_its_window_a_key_is_new(stores: StoreBackend) -> None:
    store = await stores.connect()
    await claim(store, "a", lease=SHORT)
    await answered(store, "a", window=2 * SHORT)
    await stores.advance(3 * SHORT)
    assert await claim(store, "b", digest="another") == NEW


@pytest.mark.parametrize("size", [0, MAX_ANSWER + MAX_BESIDE_BODY + 1])
async def test_of_an_answer_that_cannot_be_kept_the_status_is(stores: StoreBackend, size: int) -> None:
    store = await stores.connect()
    await claim(store, "a")
    await store.done(K, "a", bytes(size), 201, LONG)
    assert await claim(store, "b") == not_kept(201)
    assert await claim(store, "b", digest="e") == REUSED


@pytest.mark.long
@pytest.mark.on_disk
async def test_the_largest_answer_is_kept(stores: StoreBackend) -> None:
    store = await stores.connect()
    largest = random.Random(1).randbytes(MAX_ANSWER + MAX_BESIDE_BODY)
    await claim(store, "a")
    await answered(store, "a", largest)
    assert await claim(store, "b") == done(largest)


@pytest.mark.on_disk
async def test_one_service_leaves_room_for_the_answers_of_others(stores: StoreBackend) -> None:
    stores.keeping = Keeping(room=10_000)
    store = await stores.connect()
    for service in ("loose", "looser"):
        for number in range(40):
            await store.completed(service, f"r{number}", "orders", bytes(400), 200)
        assert await store.request(service, "r0") == RequestRecord(bytes(400), "orders")
        assert await store.request(service, "r39") == RequestRecord(None, "orders", status=200)
    await claim(store, "a")
    await answered(store, "a", bytes(400))
    assert await claim(store, "b") == done(bytes(400))


async def test_large_responses_leave_quota_for_small_ones(stores: StoreBackend) -> None:
    stores.keeping = Keeping(room=400_000)  # one service alone may use 300,000 bytes
    store = await stores.connect()
    for scope in ("k1", "k2", "k3"):
        await answered(store, "a", bytes(100_000), scope)
    await answered(store, "a", b"small", "k4")
    seen = [await claim(store, "b", scope) for scope in ("k2", "k3", "k4")]
    assert seen == [done(bytes(100_000)), not_kept(200), done(b"small")]


async def test_concurrent_duplicates_all_get_the_first_large_response(stores: StoreBackend) -> None:
    store, response = await stores.connect(), bytes(2**20)
    await answered(store, "a", response)
    await answered(store, "b", b"late" * 2**16)
    assert await asyncio.gather(*(claim(store, f"c{n}") for n in range(20))) == [done(response)] * 20


async def test_without_room_only_the_status_is_kept(stores: StoreBackend) -> None:
    stores.keeping = Keeping(room=1100)
    a, b = await stores.connect(), await stores.connect()
    for scope in ("k1", "k2", "k3"):
        await claim(a, "a", scope)
        await answered(a, "a", bytes(400), scope)
    seen = [await claim(b, "b", scope) for scope in ("k1", "k2", "k3")]
    assert seen == [done(bytes(400)), done(bytes(400)), not_kept(200)]
    await b.completed("shop", "r1", "orders", bytes(400), 200)
    assert await b.request("shop", "r1") == RequestRecord(None, "orders", status=200)
    await b.completed("shop", "r2", "orders", bytes(150), 200)
    assert await b.request("shop", "r2") == RequestRecord(bytes(150), "orders")


async def test_what_was_not_stored_takes_no_room(stores: StoreBackend) -> None:
    stores.keeping = Keeping(room=1200)
    store = await stores.connect()
    await claim(store, "somebody", "taken")
    for _ in range(5):
        await answered(store, "nobody", bytes(900), "taken")
        await store.completed("shop", "r", "orders", bytes(500), 200)
    await claim(store, "a")
    await answered(store, "a", bytes(500))
    assert await claim(store, "b") == done(bytes(500))


async def test_of_two_hundred_at_once_one_handles_it(stores: StoreBackend) -> None:
    clients = [await stores.connect() for _ in range(4)]
    seen = await asyncio.gather(*(claim(clients[n % 4], f"owner-{n}") for n in range(200)))
    assert Counter(seen) == {NEW: 1, RUNNING: 199}


async def test_on_one_key_what_is_asked_at_once_happens_in_order(stores: StoreBackend) -> None:
    store = await stores.connect()
    await claim(store, "a", "first")
    await store.free(Key("orders", "first", "d"), "a")  # now Redis knows these scripts
    seen = await asyncio.gather(
        store.free(Key("orders", "another", "d"), "a"),
        claim(store, "a"),
        store.free(K, "a"),
        claim(store, "b"),
    )
    assert seen == [None, NEW, None, NEW]


# --- durable calls ------------------------------------------------------------------------------------------------------------


async def test_a_call_is_known_from_when_it_is_accepted(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    await a.accepted("shop", "orders", ["r1", "r2"], LONG)
    await a.accepted("shop", "orders", [], LONG)
    assert await b.request("shop", "r1") == await b.request("shop", "r2") == RequestRecord(None, "orders")
    assert await b.request("shop", "r3") is None
    assert await b.request("other", "r1") is None, "only the caller's own service may see it"


async def test_a_call_without_a_result_is_forgotten_in_the_end(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.accepted("shop", "orders", ["r1"], SHORT)
    await stores.advance(2 * SHORT)
    assert await store.request("shop", "r1") is None


async def test_a_result_is_there_for_every_instance_of_the_caller(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    await a.accepted("shop", "orders", ["r1"], SHORT)
    await a.completed("shop", "r1", "orders", b"\x00result", 200)
    await stores.advance(2 * SHORT)
    assert await b.request("shop", "r1") == RequestRecord(b"\x00result", "orders")
    assert await b.request("other", "r1") is None


async def test_a_result_may_be_quicker_than_the_mark_that_it_was_accepted(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.completed("shop", "r1", "orders", b"result", 200)
    await store.accepted("shop", "orders", ["r1"], SHORT)
    await stores.advance(2 * SHORT)
    assert await store.request("shop", "r1") == RequestRecord(b"result", "orders")


async def test_the_first_result_stays(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.completed("shop", "r1", "orders", b"first", 200)
    await store.completed("shop", "r1", "orders", b"second", 500)
    assert await store.request("shop", "r1") == RequestRecord(b"first", "orders")
    await store.completed("shop", "r2", "orders", b"", 204)
    await store.completed("shop", "r2", "orders", b"second", 500)
    assert await store.request("shop", "r2") == RequestRecord(None, "orders", status=204)


async def test_what_failed_may_be_replayed_and_a_later_result_takes_its_place(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.completed("shop", "r1", "orders", b"refused", 422)
    await store.completed("shop", "r1", "orders", b"", 503)
    assert await store.request("shop", "r1") == RequestRecord(None, "orders", status=503)
    await store.completed("shop", "r1", "orders", b"done", 200)
    await store.completed("shop", "r1", "orders", b"refused", 422)
    assert await store.request("shop", "r1") == RequestRecord(b"done", "orders")


async def test_a_try_is_known_until_another_a_result_or_its_time(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.last_try("orders", "r1") is None
    await a.tried("orders", "r1", LastTry(1, 503, 7), LONG)
    await a.tried("orders", "r1", LastTry(2, None, 8), LONG)
    assert await b.last_try("orders", "r1") == LastTry(2, None, 8)
    await b.completed("shop", "r1", "orders", b"done", 200)
    await a.tried("orders", "r2", LastTry(1, 503, 7), SHORT)
    await stores.advance(2 * SHORT)
    assert [await a.last_try("orders", ident) for ident in ("r1", "r2")] == [None, None]


async def test_a_result_expires_and_that_there_was_one_later(stores: StoreBackend) -> None:
    stores.keeping = Keeping(result=SHORT, tombstone=LONG)
    store = await stores.connect()
    await store.completed("shop", "r1", "orders", b"result", 200)
    await store.completed("shop", "r2", "orders", b"", 200)
    await stores.advance(2 * SHORT)
    gone = RequestRecord(None, "orders", expired=True)
    assert await store.request("shop", "r1") == await store.request("shop", "r2") == gone
    await store.completed("shop", "r1", "orders", b"again", 200)
    assert await store.request("shop", "r1") == gone


async def test_in_the_end_nothing_is_known_of_a_call(stores: StoreBackend) -> None:
    stores.keeping = Keeping(result=SHORT, tombstone=SHORT)
    store = await stores.connect()
    await store.completed("shop", "r1", "orders", b"result", 200)
    await stores.advance(3 * SHORT)
    assert await store.request("shop", "r1") is None


async def test_beyond_the_bound_nothing_is_known_after_the_result(stores: StoreBackend) -> None:
    stores.keeping = Keeping(result=SHORT, tombstone=LONG, tombstones=2)
    store = await stores.connect()
    for n in range(3):
        await store.completed("shop", f"r{n}", "orders", b"result", 200)
    await stores.advance(2 * SHORT)
    seen = [await store.request("shop", f"r{n}") for n in range(3)]
    assert seen == [RequestRecord(None, "orders", expired=True)] * 2 + [None]


@pytest.mark.long
async def test_the_largest_result_is_kept_and_of_a_larger_one_the_status(stores: StoreBackend) -> None:
    store = await stores.connect()
    largest = random.Random(1).randbytes(MAX_ANSWER + MAX_BESIDE_BODY)
    await store.completed("shop", "r1", "orders", largest, 200)
    await store.completed("shop", "r2", "orders", largest + b"x", 201)
    assert await store.request("shop", "r1") == RequestRecord(largest, "orders")
    assert await store.request("shop", "r2") == RequestRecord(None, "orders", status=201)


async def test_concurrent_polls_all_get_a_result_above_the_default_body_limit(stores: StoreBackend) -> None:
    store, result = await stores.connect(), bytes(5 * 2**20)
    await store.completed("shop", "r1", "orders", result, 200)
    records = await asyncio.gather(*(store.request("shop", "r1") for _ in range(4)))
    assert all(record == RequestRecord(result, "orders") for record in records)


# --- started or cancelled -------------------------------------------------------------------------------------------------------


async def test_what_has_started_cannot_be_cancelled(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.start("orders", ["r1", "r2"]) == [True, True]
    assert await b.cancel("orders", "r1") is False
    assert await b.start("orders", ["r1"]) == [True], "another attempt"


async def test_what_was_cancelled_does_not_start(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.cancel("orders", "r2") is True
    assert await a.cancel("orders", "r2") is True
    assert await b.start("orders", ["r1", "r2", "r3"]) == [True, False, True]
    assert await b.start("orders", ["r2"]) == [False]
    assert await b.start("billing", ["r2"]) == [True]
    assert await b.start("orders", []) == []


async def test_either_it_starts_or_it_is_cancelled(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    ids = [f"r{n}" for n in range(200)]
    cancels = asyncio.gather(*(b.cancel("orders", ident) for ident in ids))
    starts = [started for at in range(0, 200, 20) for started in await a.start("orders", ids[at : at + 20])]
    assert starts == [not cancelled for cancelled in await cancels]


async def test_a_mark_of_a_start_ends_soon_after_the_result(stores: StoreBackend) -> None:
    stores.keeping = Keeping(settled=SHORT)
    store = await stores.connect()
    await store.start("orders", ["r1", "r2"])
    await store.cancel("orders", "r3")
    for ident in ("r1", "r3"):
        await store.completed("shop", ident, "orders", b"result", 200)
    await stores.advance(2 * SHORT)
    assert await store.cancel("orders", "r1") is True, "whoever cancels looks for a result first"
    assert await store.cancel("orders", "r2") is False
    assert await store.start("orders", ["r3"]) == [False]


async def test_marks_end(stores: StoreBackend) -> None:
    stores.keeping = Keeping(started=SHORT, cancelled=SHORT)
    store = await stores.connect()
    await store.start("orders", ["r1"])
    await store.cancel("orders", "r2")
    await stores.advance(2 * SHORT)
    assert await store.cancel("orders", "r1") is True
    assert await store.start("orders", ["r2"]) == [True]


# --- logs -------------------------------------------------------------------------------------------------------------------


async def test_one_leads_and_another_when_its_time_is_over(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.lead("copy", "a", SHORT) is True
    assert await a.lead("copy", "a", LONG) is True
    assert await b.lead("other", "b", LONG) is True
    await stores.advance(2 * SHORT)
    assert await b.lead("copy", "b", LONG) is False
    assert await a.lead("copy", "a", SHORT) is True
    await stores.advance(2 * SHORT)
    assert await b.lead("copy", "b", LONG) is True
    assert await a.lead("copy", "a", LONG) is False


async def test_of_many_one_leads(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert sum(await asyncio.gather(*(store.lead("copy", f"o{n}", LONG) for n in range(50)))) == 1


@pytest.mark.on_disk
async def test_an_offset_is_the_last_that_was_put(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.offset("copy") is None
    for offset in (0, 2**62, -5, 7):
        await a.put_offset("copy", offset)
        assert await b.offset("copy") == offset
    assert await b.offset("other") is None
    await a.put_offset("copy", 8, SHORT)
    assert await b.offset("copy") == 8
    await stores.advance(2 * SHORT)
    assert await b.offset("copy") is None


# --- against a model ----------------------------------------------------------------------------------------------------------


# --- accounts ----------------------------------------------------------------------------------------------------------------


async def test_accounts_are_kept_together_and_go_down_by_themselves(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.spend("gateway", {}) == {}
    assert await a.spend("gateway", {"ann": LONG, "bob": 0.0004}) == {
        "ann": LONG,
        "bob": pytest.approx(0.0004, abs=0.002),
    }
    both = (await b.spend("gateway", {"ann": LONG}))["ann"]
    assert LONG < both <= 2 * LONG
    assert await b.spend("shop", {"ann": SHORT}) == {"ann": pytest.approx(SHORT, abs=0.002)}
    await stores.advance(2 * SHORT)
    assert await a.spend("shop", {"ann": SHORT}) == {"ann": pytest.approx(SHORT, abs=0.002)}
    assert (await a.spend("gateway", {"ann": SHORT}))["ann"] < both


class Model:
    """What a store says while no time passes, in as few words as possible."""

    def __init__(self) -> None:
        self.keys: dict[tuple[str, str], tuple[str, Once]] = {}  # scope and digest -> owner, what is known
        self.own: dict[str, str] = {}  # scope -> the digest for which a caller chose the key itself
        self.calls: dict[str, RequestRecord] = {}
        self.marks: dict[str, bool] = {}

    def once(self, key: Key, owner: str) -> Once:
        if self.refuses(key):
            return REUSED
        holder, known = self.keys.setdefault((key.scope, key.digest), (owner, NEW))
        return RUNNING if known == NEW and holder != owner else known

    def refuses(self, key: Key) -> bool:
        if (key.scope, key.digest) in self.keys or key.each:
            return False
        return self.own.setdefault(key.scope, key.digest) != key.digest

    def done(self, key: Key, owner: str, answer: bytes) -> None:
        if not self.refuses(key) and self.keys.get((key.scope, key.digest), (owner, NEW)) == (owner, NEW):
            self.keys[key.scope, key.digest] = owner, done(answer) if answer else not_kept(200)

    def free(self, key: Key, owner: str) -> None:
        if self.keys.get((key.scope, key.digest)) == (owner, NEW):
            del self.keys[key.scope, key.digest]
            if self.own.get(key.scope) == key.digest:
                del self.own[key.scope]

    def accepted(self, ident: str) -> None:
        self.calls.setdefault(ident, RequestRecord(None, "orders"))

    def completed(self, ident: str, result: bytes) -> None:
        known = self.calls.get(ident)
        if known is None or known == RequestRecord(None, "orders"):
            kept = RequestRecord(result, "orders") if result else RequestRecord(None, "orders", status=200)
            self.calls[ident] = kept

    def start(self, ident: str) -> bool:
        return self.marks.setdefault(ident, True)

    def cancel(self, ident: str) -> bool:
        return not self.marks.setdefault(ident, False)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.on_disk
async def test_it_does_what_the_model_does(stores: StoreBackend, seed: int) -> None:
    chance = random.Random(seed)
    clients = [await stores.connect() for _ in range(3)]
    model = Model()
    for step in range(400):
        store, owner = chance.choice(clients), chance.choice("ab")
        key = Key("orders", chance.choice("pqr"), chance.choice("ddde"), chance.random() < 0.2)
        ident, content = f"r{chance.randrange(8)}", chance.choice([b"", b"%d" % step])
        action = chance.choice(["once"] * 3 + ["done", "free", "accepted", "completed", "request", "start", "cancel"])
        match action:
            case "once":
                said: object = (await store.once(key, owner, LONG))._replace(until_ms=0)
                expected: object = model.once(key, owner)
            case "done":
                said = await store.done(key, owner, content, 200, LONG)
                expected = model.done(key, owner, content)
            case "free":
                said, expected = await store.free(key, owner), model.free(key, owner)
            case "accepted":
                said, expected = await store.accepted("shop", "orders", [ident], LONG), model.accepted(ident)
            case "completed":
                said = await store.completed("shop", ident, "orders", content, 200)
                expected = model.completed(ident, content)
            case "request":
                said, expected = await store.request("shop", ident), model.calls.get(ident)
            case "start":
                said, expected = await store.start("orders", [ident]), [model.start(ident)]
            case _:
                said, expected = await store.cancel("orders", ident), model.cancel(ident)
        assert said == expected, f"step {step}: {action} {key} {owner} {ident}"
