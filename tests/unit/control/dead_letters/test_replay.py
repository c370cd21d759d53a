"""Planning a replay: its destination, the changes to the message, and the reasons for skipping it."""

import pytest
from msgspec.structs import replace

from meshq.control.dead_letters.replay_plan import ReplayMessage, ReplaySkipped, plan_replay
from meshq.control.dead_letters.views import detail_row
from meshq.core.errors import Code
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import MAX_REPLAYS, REPLAY_LOOP, UNDECODABLE, DeadLetterEntry
from meshq.core.protocol.message import ErrorReply, Request, RequestReplyOptions, Response, StreamedBody
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.traffic.message_size import shrink_to_fit
from meshq.core.traffic.routing import Route
from tests.support.dead_letters import DEAD_LETTERED_AT_MS, REQUEST, WORK_QUEUE, make_dead_letter, make_entry

NOW = DEAD_LETTERED_AT_MS + 60_000
SETTLED = topology.subscription_queue("orders", "settled", "payments.settled.v1")
DEAD_LETTER = make_entry(encode(make_dead_letter()))


def dead_letter_with(request: Request, queue: str = WORK_QUEUE) -> DeadLetterEntry:
    return DEAD_LETTER._replace(records=(request,), queue=queue)


def expect_replay(dead_letter: DeadLetterEntry, to: Route | None = None, *, force: bool = False) -> ReplayMessage:
    plan = plan_replay(dead_letter, to, NOW, force)
    assert isinstance(plan, ReplayMessage), plan
    return plan


def expect_skip(dead_letter: DeadLetterEntry, to: Route | None = None, *, force: bool = False) -> ReplaySkipped:
    plan = plan_replay(dead_letter, to, NOW, force)
    assert isinstance(plan, ReplaySkipped), plan
    return plan


def decode_request(plan: ReplayMessage) -> Request:
    (request,) = decode(plan.body)
    assert isinstance(request, Request)
    return request


def test_replay_resets_attempts_and_increments_the_replay_count() -> None:
    request = replace(REQUEST, selector_misses=2, verified_caller="shop", selector="^2.1").with_delivery(
        reply_copy_to="shop.a.1", key="k", callback=b"/told", replays=1
    )
    again = decode_request(expect_replay(dead_letter_with(request)))
    assert again == replace(request, attempt=1, selector_misses=0, verified_caller="shop").with_delivery(
        reply_copy_to="", replays=2
    )


@pytest.mark.parametrize(
    ("queue", "exchange", "key"),
    [
        (WORK_QUEUE, topology.CALLS_EXCHANGE, "orders.v2.work"),
        ("meshq.orders.v2.key.0", topology.CALLS_EXCHANGE, "orders.v2.key.0"),
        ("meshq.orders.v2.key.5", topology.CALLS_EXCHANGE, "orders.v2.key.5"),
        ("meshq.orders.v2.call", topology.CALLS_EXCHANGE, "orders.v2.work"),
        (SETTLED, topology.DELAY_EXCHANGE, topology.delay_routing_key(1, SETTLED)),
        (f"{SETTLED}.k3", topology.DELAY_EXCHANGE, topology.delay_routing_key(1, f"{SETTLED}.k3")),
    ],
)
def test_replay_goes_to_the_original_queue(queue: str, exchange: str, key: str) -> None:
    plan = expect_replay(dead_letter_with(REQUEST, queue))
    assert (plan.exchange, plan.routing_key, plan.reply_to, plan.note) == (exchange, key, "shop.results", "")
    assert plan.queue == (WORK_QUEUE if queue.endswith(".call") else queue)


def test_replayed_event_keeps_its_topic_and_has_no_reply_to() -> None:
    event = replace(REQUEST, target=b"/").with_delivery(event="payments.settled.v1")
    plan = expect_replay(dead_letter_with(event, SETTLED))
    assert (decode_request(plan).event, plan.reply_to) == ("payments.settled.v1", "")


@pytest.mark.parametrize("major", [1, 2])
@pytest.mark.parametrize("queue", [SETTLED, topology.version_queue(SETTLED, 1)])
def test_event_dead_lettered_by_any_major_version_is_replayed_to_its_subscription_queue(queue: str, major: int) -> None:
    topic = f"orders.v{major}"
    dead_letter = dead_letter_with(REQUEST.with_delivery(event="payments.settled.v1"), queue)

    plan = expect_replay(
        dead_letter._replace(topic=topic, stored_in=topology.dead_letter_queue(topic), sender="payments")
    )

    assert (plan.exchange, plan.routing_key, plan.queue) == (
        topology.DELAY_EXCHANGE,
        topology.delay_routing_key(1, SETTLED),
        SETTLED,
    )
    assert decode_request(plan).verified_caller == "payments"


def test_unrouted_delayed_event_is_republished_to_the_events_exchange() -> None:
    lost = DEAD_LETTER._replace(
        queue="event.payments.settled.v1.3", stored_in=topology.LOST_QUEUE, topic="payments.settled.v1"
    )
    plan = expect_replay(lost)
    assert (plan.exchange, plan.routing_key) == (topology.EVENTS_EXCHANGE, "payments.settled.v1.3")


def test_replay_to_another_address_goes_to_its_work_queue() -> None:
    plan = expect_replay(dead_letter_with(replace(REQUEST, selector="^2.1")), Route("billing.v3", "^3.2"))
    assert (plan.exchange, plan.routing_key, plan.queue) == (
        topology.CALLS_EXCHANGE,
        "billing.v3.work",
        "meshq.billing.v3.work",
    )
    assert decode_request(plan).selector == "^3.2"


def test_event_is_not_replayed_to_another_address() -> None:
    event = replace(REQUEST, target=b"/").with_delivery(event="payments.settled.v1")
    assert "omit --to" in expect_skip(dead_letter_with(event, SETTLED), Route("orders.v3", ""), force=True).detail


def test_replay_removes_an_expired_deadline_and_keeps_a_future_one() -> None:
    over = expect_replay(dead_letter_with(replace(REQUEST, deadline_ms=NOW, remaining_ms=10)))
    assert (decode_request(over).deadline_ms, decode_request(over).remaining_ms) == (None, None)
    assert over.note == "its deadline, 2026-11-22T10:01:00.000Z, had passed and was removed"
    open_ = expect_replay(dead_letter_with(replace(REQUEST, deadline_ms=NOW + 500, remaining_ms=10)))
    assert (decode_request(open_).deadline_ms, decode_request(open_).remaining_ms, open_.note) == (NOW + 500, 500, "")


def test_request_reply_call_is_replayed_as_a_job() -> None:
    assert (
        decode_request(
            expect_replay(dead_letter_with(replace(REQUEST, delivery=RequestReplyOptions()), "meshq.orders.v2.call"))
        ).durable_options.accepted_ms
        == NOW
    )


def test_call_with_a_streamed_body_is_not_replayed() -> None:
    options = RequestReplyOptions(accepts_stream=True, streamed_body=StreamedBody(length=5))
    dead_letter = dead_letter_with(replace(REQUEST, body=None, delivery=options), "meshq.orders.v2.call")
    assert "the body was streamed" in expect_skip(dead_letter, force=True).detail


def test_reply_to_of_a_replay_is_the_original_sender() -> None:
    assert expect_replay(DEAD_LETTER._replace(reply_to="", sender="proved")).reply_to == "proved.results"
    assert expect_replay(DEAD_LETTER._replace(reply_to="", sender="")).reply_to == "shop.results"
    nameless = replace(REQUEST, caller="")
    assert expect_replay(dead_letter_with(nameless)._replace(reply_to="", sender="")).reply_to == ""


def test_dead_letter_at_the_replay_limit_is_skipped_unless_forced() -> None:
    at_limit = dead_letter_with(REQUEST.with_delivery(replays=MAX_REPLAYS))
    assert expect_skip(at_limit).reason == REPLAY_LOOP
    assert decode_request(expect_replay(at_limit, force=True)).replays == MAX_REPLAYS + 1
    assert (
        decode_request(expect_replay(dead_letter_with(REQUEST.with_delivery(replays=MAX_REPLAYS - 1)))).replays
        == MAX_REPLAYS
    )


@pytest.mark.parametrize(
    "queue",
    [
        "meshq.billing.v1.work",
        "meshq.orders.v1.work",
        topology.subscription_queue("billing", "x", "payments.settled.v1"),
        "meshq.billing.v1.on.x.billing-1",
        "event.payments.settled.v1.0",
    ],
)
def test_replay_to_a_queue_of_another_topic_requires_force(queue: str) -> None:
    """Otherwise a service that may publish only to its own dead-letter queue could reach any queue via the operator."""
    foreign = dead_letter_with(REQUEST, queue)
    assert queue in expect_skip(foreign).detail
    assert expect_replay(foreign, force=True).queue == queue
    assert expect_replay(foreign, Route("orders.v2", "")).queue == WORK_QUEUE
    lost = foreign._replace(stored_in=topology.LOST_QUEUE, topic=None)
    assert expect_replay(lost).queue == queue, "the broker recorded the destination"


@pytest.mark.parametrize("queue", ["", "celery", "meshq.orders.v2.dead", "meshq.orders.reply.a.b", "meshq.lost"])
def test_replay_is_skipped_if_the_original_queue_does_not_accept_calls(queue: str) -> None:
    assert "specify an address with --to" in expect_skip(dead_letter_with(REQUEST, queue), force=True).detail


@pytest.mark.parametrize(
    "records",
    [
        (),
        (REQUEST, REQUEST),
        (REQUEST, Response(id="r", status=200, headers=[], body=b"", served_by="x")),
        (make_dead_letter(),),
    ],
)
def test_undecodable_dead_letter_is_not_replayed(records: tuple[Request, ...]) -> None:
    assert expect_skip(DEAD_LETTER._replace(records=records)).reason == UNDECODABLE


def test_dead_lettered_reply_is_replayed_to_the_callers_results_queue() -> None:
    replies = (
        Response(id="r1", status=200, headers=[], body=b"done", served_by="orders/1.0.0/b"),
        ErrorReply(id="r2", code=Code.DEADLINE, detail="late", retryable=False, served_by="orders/1.0.0/b"),
    )
    dead_letter = DEAD_LETTER._replace(records=replies, queue="meshq.orders.results", sender="orders")
    plan = expect_replay(dead_letter)
    assert (plan.exchange, plan.routing_key, plan.kind) == (topology.REPLIES_EXCHANGE, "orders.results", "result")
    assert decode(plan.body) == list(replies)
    assert "omit --to" in expect_skip(dead_letter, Route("orders.v2", "")).detail
    assert "is not a results queue" in expect_skip(dead_letter._replace(queue=WORK_QUEUE)).detail
    foreign = dead_letter._replace(queue="meshq.billing.results")
    assert "--force" in expect_skip(foreign).detail
    assert expect_replay(foreign, force=True).routing_key == "billing.results"
    assert decode(expect_replay(dead_letter._replace(records=replies[:1])).body)[0] == decode(encode(replies[0]))[0]


def test_result_in_the_name_of_another_service_is_not_replayed() -> None:
    forged = DEAD_LETTER._replace(
        records=(Response(id="r1", status=200, headers=[], body=b"", served_by="bank/1.0.0/b"),),
        queue="meshq.orders.results",
    )
    assert "may not be from the service" in expect_skip(forged).detail
    foreign = forged._replace(queue="meshq.billing.results", sender="bank")
    assert "in the name of another service" in expect_skip(foreign, force=True).detail
    assert "may not be a callback" in expect_skip(foreign._replace(records=(REQUEST,)), force=True).detail


@pytest.mark.parametrize(
    ("lies_in", "queue", "to", "sender"),
    [
        ("meshq.orders.v2.dead", WORK_QUEUE, None, "shop"),
        ("meshq.orders.v2.dead", WORK_QUEUE, Route("orders.v3", ""), "shop"),
        ("meshq.orders.v2.dead", WORK_QUEUE, Route("billing.v1", ""), ""),
        ("meshq.mallory.v1.dead", WORK_QUEUE, None, ""),
        (topology.LOST_QUEUE, WORK_QUEUE, None, ""),
    ],
)
def test_replay_keeps_authenticated_caller_only_if_target_service_owns_the_dead_letter(
    lies_in: str, queue: str, to: Route | None, sender: str
) -> None:
    """Another service could have published the dead letter to the queue that holds it."""
    dead_letter = dead_letter_with(replace(REQUEST, verified_caller="forged"), queue)._replace(
        stored_in=lies_in, sender="shop"
    )
    assert decode_request(expect_replay(dead_letter, to, force=True)).verified_caller == sender


def test_truncated_dead_letter_can_be_shown_but_not_replayed() -> None:
    body = encode(replace(REQUEST, body=b"x" * 600_000))
    truncated = shrink_to_fit(encode(replace(make_dead_letter(), body=body)), 524_288)
    assert len(truncated) <= 524_288
    dead_letter = make_entry(truncated)
    assert dead_letter.request is not None
    assert dead_letter.request.target == REQUEST.target
    assert detail_row(dead_letter, full_body=True)["bodyTruncated"]
    assert "was truncated" in expect_skip(dead_letter, force=True).detail
