"""Events in a `TestMesh`, in each mode."""

from collections import defaultdict
from typing import Any

import pytest

from meshq import Context, Problem, Service
from meshq.testing import TestMesh

SETTLED = "payments.settled"


class Subscriber:
    """One instance of a subscribing service, with the events that it received."""

    def __init__(self, mode: str, name: str = "shipping", **more: Any) -> None:
        self.received: list[Any] = []
        self.service = Service(name)

        @self.service.on(f"{SETTLED}@1", mode=mode, **more)
        async def settled(event: dict[str, Any], ctx: Context) -> None:
            if event.get("fails"):
                raise Problem("broken", status=500)
            self.received.append(event["n"])


async def publish_and_settle(mesh: TestMesh, *numbers: int, **more: Any) -> None:
    for number in numbers:
        await mesh.client("payments").publish(SETTLED, {"n": number}, **more)
    await mesh.settle()


async def test_shared_mode_delivers_event_once_per_service() -> None:
    subscriber, second_subscriber, other = Subscriber("shared"), Subscriber("shared"), Subscriber("shared", "mail")
    async with TestMesh() as mesh:
        for each in (subscriber, second_subscriber, other):
            await mesh.serve(each.service)
        await publish_and_settle(mesh, 1, 2, 3, 4)
        assert sorted(subscriber.received + second_subscriber.received) == [1, 2, 3, 4]
        assert other.received == [1, 2, 3, 4]
        assert subscriber.received
        assert second_subscriber.received
        mesh.assert_published(SETTLED, {"n": 3}, times=1)
        assert [each.body for each in mesh.published(f"{SETTLED}@1")] == [{"n": n} for n in (1, 2, 3, 4)]
        assert mesh.published(f"{SETTLED}@2") == mesh.published("payments") == []


async def test_broadcast_mode_delivers_event_to_every_instance() -> None:
    subscriber, second_subscriber = Subscriber("broadcast"), Subscriber("broadcast")
    async with TestMesh() as mesh:
        await mesh.serve(subscriber.service)
        await mesh.serve(second_subscriber.service)
        await publish_and_settle(mesh, 1, 2)
        assert subscriber.received == second_subscriber.received == [1, 2]


async def test_ordered_mode_preserves_per_key_event_order_across_retry() -> None:
    subscriber = Subscriber("ordered")
    async with TestMesh() as mesh:
        await mesh.serve(subscriber.service)
        mesh.fail("shipping", SETTLED)
        await publish_and_settle(mesh, 1, 2, 3, key="customer 7")
        assert subscriber.received == []
        await mesh.advance(1)
        assert subscriber.received == [1, 2, 3]
        assert [each.key for each in mesh.published(SETTLED)] == ["customer 7"] * 3
        assert [each.attempts for each in mesh.published(SETTLED)] == [2, 1, 1]


async def test_exclusive_mode_delivers_all_events_to_one_instance() -> None:
    subscriber, second_subscriber = Subscriber("exclusive"), Subscriber("exclusive")
    async with TestMesh() as mesh:
        await mesh.serve(subscriber.service)
        await mesh.serve(second_subscriber.service)
        await publish_and_settle(mesh, 1, 2, 3)
        assert sorted([subscriber.received, second_subscriber.received]) == [[], [1, 2, 3]]


async def test_replay_mode_starts_from_first_event() -> None:
    late = Subscriber("replay", start="first")
    async with TestMesh() as mesh:
        mesh.client("payments", settings={"MESHQ_LOG_EVENTS": f"{SETTLED}@1"})
        await publish_and_settle(mesh, 1, 2, 3)
        await mesh.serve(late.service)
        await mesh.advance(5)
        assert late.received == [1, 2, 3]


async def test_delayed_event_is_delivered_when_due() -> None:
    subscriber = Subscriber("shared")
    async with TestMesh() as mesh:
        await mesh.serve(subscriber.service)
        await publish_and_settle(mesh, 1, delay=3600)
        await publish_and_settle(mesh, 2)
        await mesh.advance(3599)
        assert subscriber.received == [2]
        await mesh.advance(1)
        assert subscriber.received == [2, 1]
        assert [each.body["n"] for each in mesh.published(SETTLED)] == [1, 2]


async def test_event_that_always_fails_is_dead_lettered_at_subscriber() -> None:
    subscriber = Subscriber("shared")
    async with TestMesh() as mesh:
        await mesh.serve(subscriber.service)
        await mesh.client("payments").publish(SETTLED, {"n": 1, "fails": True})
        await mesh.advance(3600)
        (dead_letter,) = mesh.dead_letters("shipping")
        assert (dead_letter.event, dead_letter.attempts, dead_letter.status) == (f"{SETTLED}.v1", 5, 500)
        mesh.assert_dead_lettered("shipping", SETTLED, {"n": 1, "fails": True}, times=1)


async def test_events_from_publish_many_are_recorded_even_without_subscribers() -> None:
    async with TestMesh() as mesh:
        outcomes = await mesh.client("payments").publish_many(
            SETTLED, [{"n": n} for n in range(3)], key=lambda event: str(event["n"])
        )
        by_key = defaultdict(list)
        for each in mesh.published(SETTLED):
            by_key[each.key].append(each.body)
        assert len(outcomes) == 3
        assert by_key == {str(n): [{"n": n}] for n in range(3)}
        with pytest.raises(AssertionError, match=r"0 found: payments\.settled with {'n': 9}\npublished as"):
            mesh.assert_published(SETTLED, {"n": 9})


@pytest.mark.slow
@pytest.mark.timeout(30)  # this would take two minutes if every heartbeat were run
@pytest.mark.parametrize("mode", ["shared", "broadcast", "ordered", "exclusive", "replay"])
async def test_advancing_ten_idle_days_is_fast(mode: str) -> None:
    subscriber = Subscriber(mode)
    async with TestMesh() as mesh:
        await mesh.serve(subscriber.service)
        payments = mesh.client("payments", settings={"MESHQ_LOG_EVENTS": f"{SETTLED}@1"})
        await payments.publish(SETTLED, {"n": 1})
        await mesh.settle()
        await mesh.advance(10 * 24 * 3600)
        await publish_and_settle(mesh, 2)
        await mesh.advance(5)
        assert subscriber.received[-1] == 2
