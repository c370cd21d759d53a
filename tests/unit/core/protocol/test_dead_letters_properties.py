"""Any body and headers in a dead-letter queue yield a displayable entry and a replay decision."""

import json
from datetime import UTC, datetime
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from meshq.control.dead_letters.replay_plan import ReplayMessage, ReplaySkipped, plan_replay
from meshq.control.dead_letters.views import DeadLetterFilter, detail_row, summary_row
from meshq.core.http.messages import Headers
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import UNSENDABLE, DeadLetterEntry, parse_dead_letter
from meshq.core.protocol.message import (
    DeadLetter,
    DurableOptions,
    Record,
    Request,
    RequestReplyOptions,
    is_valid_message_id,
)
from meshq.core.protocol.message_codec import CONTENT_TYPE, decode, encode

QUEUE_NAMES = st.sampled_from(
    [
        "meshq.orders.v2.work", "meshq.orders.v2.dead", "meshq.orders.on.x.0123abcd.k3", "meshq.orders.on.x.0123abcd.v2",
        "meshq.orders.v2.on.x.a-1", "meshq.orders.results", "meshq.lost", "event.a.v1.0",
        "meshq.orders.v2.key.3", "", "meshq.", "meshq..v1.work", "event.", "orders.v2.work", topology.delay_routing_key(3, "meshq.a.v1.work"),
    ]
)  # fmt: skip


def make_request(
    target: bytes,
    headers: Headers,
    body: bytes | None,
    caller: str,
    deadline_ms: int | None,
    accepted_ms: int | None,
    event: str,
    replays: int,
) -> Request:
    durable = DurableOptions(accepted_ms=accepted_ms or 0, event=event, replays=replays)
    return Request(
        id="id-1",
        method="POST",
        target=target,
        headers=headers,
        body=body,
        caller=caller,
        deadline_ms=deadline_ms,
        delivery=RequestReplyOptions() if accepted_ms is None else durable,
    )


REQUESTS = st.builds(
    make_request,
    st.sampled_from([b"/", b"/x?y=%1b", b"*", b"/\xff\x1b"]),
    st.lists(
        st.tuples(st.just(b"X-Y"), st.binary(max_size=5).filter(lambda v: not set(v) & set(b"\r\n\0"))), max_size=2
    ),
    st.none() | st.binary(max_size=20),
    st.sampled_from(["", "shop"]),
    st.none() | st.integers(0, 2**53 - 1),
    st.none() | st.integers(0, 2**53 - 1),
    st.sampled_from(["", "payments.settled.v1"]),
    st.integers(0, 20),
)
BODIES = st.binary(max_size=60) | REQUESTS.map(encode)
RECORDS = st.builds(
    DeadLetter,
    id=st.sampled_from(["id-1", "unknown"]),
    reason=st.sampled_from(["attempts", UNSENDABLE, ""]),
    detail=st.text(max_size=10),
    queue=QUEUE_NAMES,
    at_ms=st.integers(0, 2**53 - 1),
    instance=st.sampled_from(["", "a/1.0.0/b", "///"]),
    body=BODIES,
    status=st.none() | st.integers(0, 999),
    excerpt=st.binary(max_size=10),
    attempts=st.integers(0, 9),
    sender=st.sampled_from(["", "shop"]),
    original_size=st.sampled_from([0, 600_000]),
)
HEADER_VALUES: st.SearchStrategy[Any] = st.recursive(
    st.none()
    | st.integers()
    | st.text(max_size=5)
    | QUEUE_NAMES
    | st.just(datetime(2026, 1, 1, tzinfo=UTC))
    | st.datetimes(),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["queue", "reason", "time", "routing-keys", "count"]), inner, max_size=5)
    ),
    max_leaves=8,
)
DEAD_LETTERS = st.builds(
    parse_dead_letter,
    BODIES | RECORDS.map(encode),
    QUEUE_NAMES,
    st.sampled_from([CONTENT_TYPE, "text/plain", ""]),
    st.sampled_from(["", "id-1", "unknown", "no id"]),
    st.sampled_from(["", "shop"]),
    st.sampled_from(["", "shop.results"]),
    st.dictionaries(st.sampled_from(["x-death", "other"]), HEADER_VALUES, max_size=2),
)


@given(DEAD_LETTERS, st.booleans())
def test_any_dead_letter_can_be_rendered_as_json(entry: DeadLetterEntry, whole: bool) -> None:
    assert is_valid_message_id(entry.id)
    json.dumps(summary_row(entry))
    json.dumps(detail_row(entry, whole))
    assert DeadLetterFilter(frozenset([entry.id])).matches(entry)


@given(DEAD_LETTERS, st.integers(0, 2**53 - 1), st.booleans())
def test_replay_of_any_dead_letter_yields_a_valid_message_or_a_reason_to_skip_it(
    entry: DeadLetterEntry, now_ms: int, force: bool
) -> None:
    plan = plan_replay(entry, None, now_ms, force)
    if isinstance(plan, ReplaySkipped):
        assert plan.detail
        return
    assert isinstance(plan, ReplayMessage)
    assert plan.exchange in (
        topology.CALLS_EXCHANGE,
        topology.DELAY_EXCHANGE,
        topology.EVENTS_EXCHANGE,
        topology.REPLIES_EXCHANGE,
    )
    decoded: list[Record] = decode(plan.body)
    assert [message.id for message in decoded] == [message.id for message in entry.records]
