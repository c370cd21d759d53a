"""Contract tests for `interfaces.Store`, on every implementation."""

import asyncio
import random
from collections import Counter

import pytest

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.delivery.retention import MAX_OVERHEAD_BYTES, MAX_STORED_BODY_BYTES, RetentionLimits
from meshq.interfaces import KeyLookup, KeyState, Store
from tests.contract.store.backends import LONG_TTL_SECONDS, SHORT_TTL_SECONDS, StoreBackend, reserve

NEW, RUNNING, REUSED = (
    KeyLookup(KeyState.NEW),
    KeyLookup(KeyState.RUNNING),
    KeyLookup(KeyState.REUSED),
)
KEY = IdempotencyKey("orders", "k", "d")


def done_lookup(response: bytes) -> KeyLookup:
    return KeyLookup(KeyState.DONE, response)


def not_stored_lookup(status: int) -> KeyLookup:
    return KeyLookup(KeyState.NOT_STORED, status=status)


async def acquire(
    store: Store,
    owner: str,
    scope: str = "k",
    digest: str = "d",
    lease: float = LONG_TTL_SECONDS,
    *,
    each: bool = False,
) -> KeyLookup:
    """Acquire the key, and return the result without its expiry time."""
    return (await store.idempotency.acquire_key(IdempotencyKey("orders", scope, digest, each), owner, lease))._replace(
        expires_at_ms=0
    )


async def complete(
    store: Store, owner: str, response: bytes = b"yes", scope: str = "k", window: float = LONG_TTL_SECONDS
) -> None:
    await store.idempotency.complete_key(IdempotencyKey("orders", scope, "d"), owner, response, 200, window)


# --- idempotency keys -------------------------------------------------------------------------------------------------


async def test_first_owner_of_idempotency_key_wins_and_duplicates_get_stored_response(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await acquire(a, "a") == NEW
    assert await acquire(b, "b") == RUNNING
    await complete(a, "a", b"\x00\xff the answer")
    assert [await acquire(store, owner) for store, owner in ((a, "a"), (b, "b"))] == [
        done_lookup(b"\x00\xff the answer")
    ] * 2


async def test_idempotency_leases_are_scoped_by_service_and_key(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await acquire(store, "a", "k1") == NEW
    assert await acquire(store, "b", "k2") == NEW
    assert await store.idempotency.acquire_key(IdempotencyKey("billing", "k1", "d"), "b", LONG_TTL_SECONDS) == NEW


async def test_owner_can_renew_its_lease_on_idempotency_key(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await acquire(store, "a", lease=SHORT_TTL_SECONDS) == NEW
    assert await acquire(store, "a", lease=LONG_TTL_SECONDS) == NEW
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await acquire(store, "b") == RUNNING


async def test_expired_idempotency_lease_can_be_taken_by_next_owner(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await acquire(store, "a", lease=SHORT_TTL_SECONDS) == NEW
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await acquire(store, "b") == NEW
    # Late writes from the previous owner have no effect.
    await complete(store, "a", b"late")
    await store.idempotency.release_key(KEY, "a")
    assert await acquire(store, "c") == RUNNING
    await complete(store, "b", b"in time")
    assert await acquire(store, "c") == done_lookup(b"in time")


async def test_lease_is_taken_over_once_its_waiters_together_have_seen_no_renewal(stores: StoreBackend) -> None:
    store = await stores.connect()

    async def poll(waiter: str) -> KeyLookup:
        return await store.idempotency.acquire_key(KEY, waiter, LONG_TTL_SECONDS, stale_seconds=SHORT_TTL_SECONDS / 2)

    assert await acquire(store, "a") == NEW
    await stores.advance(SHORT_TTL_SECONDS)
    first = await poll("b")
    assert first.state is KeyState.RUNNING, "time without a waiter does not count"
    await stores.advance(SHORT_TTL_SECONDS)
    assert await acquire(store, "a") == NEW, "renewed"
    assert (await poll("b")).expires_at_ms > first.expires_at_ms > 0
    await stores.advance(SHORT_TTL_SECONDS)
    assert await poll("c") == NEW
    await complete(store, "a", b"not lost, but late")
    assert await acquire(store, "a") == RUNNING


async def test_lease_is_not_taken_over_after_a_gap_in_polling_such_as_a_redis_outage(stores: StoreBackend) -> None:
    store, stale_seconds = await stores.connect(), 2.0
    assert await acquire(store, "a") == NEW
    await store.idempotency.acquire_key(KEY, "b", LONG_TTL_SECONDS, stale_seconds)

    await stores.advance(stale_seconds + 0.1)

    assert (await store.idempotency.acquire_key(KEY, "b", LONG_TTL_SECONDS, stale_seconds)).state is KeyState.RUNNING


async def test_response_is_stored_even_if_the_idempotency_key_is_not_acquired(stores: StoreBackend) -> None:
    store = await stores.connect()
    await complete(store, "a")
    assert await acquire(store, "b") == done_lookup(b"yes")


async def test_propagated_idempotency_key_is_tracked_separately_for_each_request_body(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert await acquire(store, "a") == NEW
    assert await acquire(store, "b", digest="e", each=True) == NEW
    assert await acquire(store, "c", digest="f", each=True) == NEW
    await store.idempotency.complete_key(
        IdempotencyKey("orders", "k", "e", is_scoped_by_digest=True), "b", b"e", 200, LONG_TTL_SECONDS
    )
    await complete(store, "a", b"d")
    await store.idempotency.release_key(IdempotencyKey("orders", "k", "f", is_scoped_by_digest=True), "c")
    # The result is the same whether or not the lookup is per-digest.
    for each in (False, True):
        assert await acquire(store, "c", each=each) == done_lookup(b"d")
        assert await acquire(store, "c", digest="e", each=each) == done_lookup(b"e")
    assert await acquire(store, "c", digest="f") == REUSED


async def test_first_stored_response_is_not_overwritten(stores: StoreBackend) -> None:
    store = await stores.connect()
    await acquire(store, "a")
    await complete(store, "a", b"first")
    await complete(store, "a", b"second")
    await store.idempotency.release_key(KEY, "a")
    assert await acquire(store, "a") == done_lookup(b"first")


async def test_released_idempotency_key_can_be_acquired_by_next_owner(stores: StoreBackend) -> None:
    store = await stores.connect()
    await acquire(store, "a")
    await store.idempotency.release_key(KEY, "b")
    assert await acquire(store, "b") == RUNNING
    await store.idempotency.release_key(KEY, "a")
    assert await acquire(store, "b", digest="another") == NEW


async def test_retry_state_is_passed_to_next_attempt_of_same_request(stores: StoreBackend) -> None:
    store = await stores.connect()
    await acquire(store, "a")
    await store.idempotency.release_key(KEY, "b", "nothing: the key is another's")
    await store.idempotency.release_key(KEY, "a", "why")
    assert await acquire(store, "b", digest="another") == NEW
    await store.idempotency.release_key(IdempotencyKey("orders", "k", "another"), "b")
    for owner in ("b", "c"):  # b's attempt is lost without storing a retry state
        assert await acquire(store, owner) == NEW._replace(retry_state="why")
        await store.idempotency.release_key(KEY, owner)


async def test_running_or_completed_idempotency_key_cannot_be_reused_with_different_body(stores: StoreBackend) -> None:
    store = await stores.connect()
    await acquire(store, "a")
    assert await acquire(store, "b", digest="e") == REUSED
    assert await acquire(store, "a", digest="e") == REUSED
    await complete(store, "a")
    assert await acquire(store, "b", digest="e") == REUSED
    assert await acquire(store, "b") == done_lookup(b"yes")


async def test_idempotency_key_can_be_reused_after_its_ttl(stores: StoreBackend) -> None:
    store = await stores.connect()
    await acquire(store, "a", lease=SHORT_TTL_SECONDS)
    await complete(store, "a", window=2 * SHORT_TTL_SECONDS)
    await stores.advance(3 * SHORT_TTL_SECONDS)
    assert await acquire(store, "b", digest="another") == NEW


@pytest.mark.parametrize("size", [0, MAX_STORED_BODY_BYTES + MAX_OVERHEAD_BYTES + 1])
async def test_only_status_is_stored_for_empty_or_oversized_response(stores: StoreBackend, size: int) -> None:
    store = await stores.connect()
    await acquire(store, "a")
    await store.idempotency.complete_key(KEY, "a", bytes(size), 201, LONG_TTL_SECONDS)
    assert await acquire(store, "b") == not_stored_lookup(201)
    assert await acquire(store, "b", digest="e") == REUSED


@pytest.mark.long
@pytest.mark.on_disk
async def test_response_of_maximum_size_is_stored(stores: StoreBackend) -> None:
    store = await stores.connect()
    largest = random.Random(1).randbytes(MAX_STORED_BODY_BYTES + MAX_OVERHEAD_BYTES)
    await acquire(store, "a")
    await complete(store, "a", largest)
    assert await acquire(store, "b") == done_lookup(largest)


@pytest.mark.on_disk
async def test_one_service_cannot_exhaust_shared_quota(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(max_bytes=10_000)
    store = await stores.connect()
    for service in ("loose", "looser"):
        grants = [await reserve(store, "orders", service, 400) for _ in range(40)]
        assert (grants[0], grants[-1]) == (True, False)
    await acquire(store, "a")
    await complete(store, "a", bytes(400))
    assert await acquire(store, "b") == done_lookup(bytes(400))


async def store_responses(store: Store, service: str, count: int, size: int, origin: str = "") -> list[IdempotencyKey]:
    keys = [IdempotencyKey(service, f"{origin}{number}", "d", origin=origin) for number in range(count)]
    for number, key in enumerate(keys):  # responses of the same millisecond need different TTLs to have an order
        await store.idempotency.complete_key(key, "a", bytes(size), 200, LONG_TTL_SECONDS + number)
    return keys


async def have_responses(store: Store, keys: list[IdempotencyKey]) -> list[bool]:
    lookups = [await store.idempotency.acquire_key(key, "b", LONG_TTL_SECONDS) for key in keys]
    assert all(each.response or each == not_stored_lookup(200) for each in lookups), "every key stays handled"
    return [bool(each.response) for each in lookups]


@pytest.mark.parametrize("size", [10_000, 100_000])
async def test_oldest_responses_of_the_largest_cache_make_room(stores: StoreBackend, size: int) -> None:
    stores.retention = RetentionLimits(max_bytes=int(5.5 * size))
    store = await stores.connect()
    quiet = await store_responses(store, "quiet", count=1, size=size)
    busy = await store_responses(store, "busy", count=5, size=size)
    assert await have_responses(store, busy) == [False, True, True, True, True]

    assert await reserve(store, "orders", "shop", 2 * size)

    assert await have_responses(store, busy) == [False, False, False, True, True]
    assert await have_responses(store, quiet) == [True]


@pytest.mark.parametrize(("succeeds", "is_kept"), [("never", True), ("before", False), ("after", False)])
async def test_response_is_evicted_only_once_its_origin_has_succeeded(
    stores: StoreBackend, succeeds: str, is_kept: bool
) -> None:
    stores.retention = RetentionLimits(max_bytes=10_000)
    store = await stores.connect()
    if succeeds == "before":
        await store.idempotency.unpin_responses("origin")
    keys = await store_responses(store, "orders", count=1, size=6000, origin="origin")
    if succeeds == "after":
        await store.idempotency.unpin_responses("origin")
    assert await have_responses(store, keys) == [True]

    assert await reserve(store, "orders", "shop", 6000) is not is_kept

    assert await have_responses(store, keys) == [is_kept]


async def test_large_pinned_responses_leave_room_for_results(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(max_bytes=410_000)  # one service alone may use about 300,000 bytes
    store = await stores.connect()
    await store_responses(store, "orders", count=3, size=100_000, origin="origin")
    assert await reserve(store, "orders", "shop", 50_000)


async def test_concurrent_duplicates_all_get_the_first_large_response(stores: StoreBackend) -> None:
    store, response = await stores.connect(), bytes(2**20)
    await complete(store, "a", response)
    await complete(store, "b", b"late" * 2**16)
    assert await asyncio.gather(*(acquire(store, f"c{n}") for n in range(20))) == [done_lookup(response)] * 20


async def test_data_that_cannot_fit_keeps_only_its_status_and_evicts_nothing(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(max_bytes=1100)
    store = await stores.connect()
    small = await store_responses(store, "shop", count=1, size=400)
    large = await store_responses(store, "orders", count=1, size=1200)
    assert not await reserve(store, "orders", "shop", 1200)
    assert await have_responses(store, small + large) == [True, False]


async def test_ignored_duplicate_writes_do_not_use_storage_quota(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(max_bytes=1500)
    store = await stores.connect()
    await acquire(store, "somebody", "taken")
    for _ in range(5):
        await complete(store, "nobody", bytes(900), "taken")
    await acquire(store, "a")
    await complete(store, "a", bytes(500))
    assert await acquire(store, "b") == done_lookup(bytes(500))


async def test_exactly_one_of_many_concurrent_owners_acquires_the_key(stores: StoreBackend) -> None:
    clients = [await stores.connect() for _ in range(4)]
    observed = await asyncio.gather(*(acquire(clients[n % 4], f"owner-{n}") for n in range(200)))
    assert Counter(observed) == {NEW: 1, RUNNING: 199}


async def test_concurrent_operations_on_one_key_run_in_order(stores: StoreBackend) -> None:
    store = await stores.connect()
    await acquire(store, "a", "first")
    await store.idempotency.release_key(
        IdempotencyKey("orders", "first", "d"), "a"
    )  # ensures that the functions are loaded
    observed = await asyncio.gather(
        store.idempotency.release_key(IdempotencyKey("orders", "another", "d"), "a"),
        acquire(store, "a"),
        store.idempotency.release_key(KEY, "a"),
        acquire(store, "b"),
    )
    assert observed == [None, NEW, None, NEW]


# --- event streams ----------------------------------------------------------------------------------------------------


async def test_lease_passes_to_another_owner_only_after_expiry(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.leases.acquire_lease("copy", "a", SHORT_TTL_SECONDS) is True
    assert await a.leases.acquire_lease("copy", "a", LONG_TTL_SECONDS) is True
    assert await b.leases.acquire_lease("other", "b", LONG_TTL_SECONDS) is True
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await b.leases.acquire_lease("copy", "b", LONG_TTL_SECONDS) is False
    assert await a.leases.acquire_lease("copy", "a", SHORT_TTL_SECONDS) is True
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await b.leases.acquire_lease("copy", "b", LONG_TTL_SECONDS) is True
    assert await a.leases.acquire_lease("copy", "a", LONG_TTL_SECONDS) is False


async def test_exactly_one_of_many_owners_acquires_lease(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert (
        sum(await asyncio.gather(*(store.leases.acquire_lease("copy", f"o{n}", LONG_TTL_SECONDS) for n in range(50))))
        == 1
    )


async def test_value_is_replaced_or_deleted_only_if_it_has_the_expected_content(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.named_values.put_value("attempts", b"a", ttl_seconds=60)
    steps = [(b"x", b"", b"a"), (b"", b"b", b"a"), (b"a", b"b", b"b"), (b"b", b"", None), (b"b", b"c", None)]
    for expected, content, result in (*steps, (b"", b"d", b"d")):
        await store.named_values.replace_value("attempts", expected, content, ttl_seconds=60)
        assert await store.named_values.get_value("attempts") == result


@pytest.mark.on_disk
async def test_value_is_shared_until_it_is_emptied(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    await a.named_values.put_value("attempts", b"\x00\xff", ttl_seconds=60)
    assert await b.named_values.get_value("attempts") == b"\x00\xff"
    await a.named_values.put_value("attempts", b"", ttl_seconds=60)
    assert await b.named_values.get_value("attempts") is None


@pytest.mark.on_disk
async def test_get_offset_returns_latest_value_until_it_expires(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.named_values.get_offset("copy") is None
    for offset in (0, 2**62, -5, 7):
        await a.named_values.put_offset("copy", offset)
        assert await b.named_values.get_offset("copy") == offset
    assert await b.named_values.get_offset("other") is None
    await a.named_values.put_offset("copy", 8, SHORT_TTL_SECONDS)
    assert await b.named_values.get_offset("copy") == 8
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await b.named_values.get_offset("copy") is None


# --- against a model ----------------------------------------------------------------------------------------------------------


# --- usage buckets ----------------------------------------------------------------------------------------------------


async def test_rate_limit_usage_is_shared_between_clients_and_decays_over_time(stores: StoreBackend) -> None:
    a, b = await stores.connect(), await stores.connect()
    assert await a.limits.add_usage("gateway", {}) == {}
    assert await a.limits.add_usage("gateway", {"ann": LONG_TTL_SECONDS, "bob": 0.0004}) == {
        "ann": LONG_TTL_SECONDS,
        "bob": pytest.approx(0.0004, abs=0.002),
    }
    both = (await b.limits.add_usage("gateway", {"ann": LONG_TTL_SECONDS}))["ann"]
    assert LONG_TTL_SECONDS < both <= 2 * LONG_TTL_SECONDS
    assert await b.limits.add_usage("shop", {"ann": SHORT_TTL_SECONDS}) == {
        "ann": pytest.approx(SHORT_TTL_SECONDS, abs=0.002)
    }
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await a.limits.add_usage("shop", {"ann": SHORT_TTL_SECONDS}) == {
        "ann": pytest.approx(SHORT_TTL_SECONDS, abs=0.002)
    }
    assert (await a.limits.add_usage("gateway", {"ann": SHORT_TTL_SECONDS}))["ann"] < both
