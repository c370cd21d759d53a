"""What the broker refuses us is not tried again for a while: each time costs the channel that all others are on."""

from meshq.adapters.clock import ManualClock
from meshq.core.protocol.topology import CALLS, REPLIES, delay_key
from meshq.messaging.sender import ANSWERS_DENIED_FOR, DENIED_FOR, MOST_UNANSWERED, UNPROVED, Denials


def test_a_caller_that_may_not_be_answered_is_so_under_every_name_that_it_gives() -> None:
    clock = ManualClock()
    denials = Denials(clock)
    denials.add(REPLIES, "evil.i-1.0a", "no right")
    for key in ("evil.i-2.0b", "evil.results"):
        assert denials.find(REPLIES, key) is not None
    assert denials.find(REPLIES, "shop.results") is None
    clock.advance(ANSWERS_DENIED_FOR)
    assert denials.find(REPLIES, "evil.results") is None


def test_one_that_gives_another_name_each_time_is_answered_no_more() -> None:
    clock = ManualClock()
    denials = Denials(clock)
    for number in range(MOST_UNANSWERED):
        assert denials.find(REPLIES, UNPROVED) is None
        denials.add(REPLIES, f"evil-{number}.results", "no right")
    assert denials.find(REPLIES, UNPROVED) is not None
    assert denials.find(REPLIES, "shop.results") is None
    clock.advance(ANSWERS_DENIED_FOR)
    assert denials.find(REPLIES, UNPROVED) is None


def test_a_topic_is_denied_by_itself_and_with_every_delay() -> None:
    clock = ManualClock()
    denials = Denials(clock)
    denials.add(CALLS, "orders.v1.call", "no right")
    assert denials.find(CALLS, "orders.v1.call") is not None
    assert denials.find(CALLS, "orders.v1.work") is None
    denials.add("meshq.delay", delay_key(5, "meshq.orders.v1.work"), "no right")
    assert denials.find("meshq.delay", delay_key(60, "meshq.orders.v1.work")) is not None
    clock.advance(DENIED_FOR)
    assert denials.find(CALLS, "orders.v1.call") is None
