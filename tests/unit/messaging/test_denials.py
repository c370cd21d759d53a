"""The denial cache. A denied destination is not retried for a while, because each denial closes a shared channel."""

from meshq.core.protocol.topology import CALLS_EXCHANGE, REPLIES_EXCHANGE, delay_routing_key
from meshq.messaging.denial_cache import (
    DENIAL_TTL_SECONDS,
    MAX_REPLY_DENIALS,
    REPLY_DENIAL_TTL_SECONDS,
    UNVERIFIED_CALLER_KEY,
    DenialCache,
)
from meshq.runtime.clock import ManualClock


def test_broker_denial_of_one_reply_applies_to_all_reply_addresses_of_that_service() -> None:
    clock = ManualClock()
    denials = DenialCache(clock)
    denials.add(REPLIES_EXCHANGE, "evil.i-1.0a", "no right")
    for key in ("evil.i-2.0b", "evil.results"):
        assert denials.find(REPLIES_EXCHANGE, key) is not None
    assert denials.find(REPLIES_EXCHANGE, "shop.results") is None
    clock.advance(REPLY_DENIAL_TTL_SECONDS)
    assert denials.find(REPLIES_EXCHANGE, "evil.results") is None


def test_repeated_broker_denials_temporarily_block_replies_to_all_unauthenticated_callers() -> None:
    clock = ManualClock()
    denials = DenialCache(clock)
    for number in range(MAX_REPLY_DENIALS):
        assert denials.find(REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY) is None
        denials.add(REPLIES_EXCHANGE, f"evil-{number}.results", "no right")
    assert denials.find(REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY) is not None
    assert denials.find(REPLIES_EXCHANGE, "shop.results") is None
    clock.advance(REPLY_DENIAL_TTL_SECONDS)
    assert denials.find(REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY) is None


def test_cached_broker_denial_blocks_only_the_denied_destination_until_it_expires() -> None:
    clock = ManualClock()
    denials = DenialCache(clock)
    denials.add(CALLS_EXCHANGE, "orders.v1.call", "no right")
    assert denials.find(CALLS_EXCHANGE, "orders.v1.call") is not None
    assert denials.find(CALLS_EXCHANGE, "orders.v1.work") is None
    denials.add("meshq.delay", delay_routing_key(5, "meshq.orders.v1.work"), "no right")
    assert denials.find("meshq.delay", delay_routing_key(60, "meshq.orders.v1.work")) is not None
    clock.advance(DENIAL_TTL_SECONDS)
    assert denials.find(CALLS_EXCHANGE, "orders.v1.call") is None
