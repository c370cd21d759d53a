"""`TestMesh` from a user's point of view: calls, retries, fault injection, dead letters and keys."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

import pytest

from meshq import CallError, Context, Mesh, Problem, Service
from meshq.settings import InvalidSettingsError
from meshq.testing import TestMesh


@dataclass
class Order:
    item: str


@dataclass
class Receipt:
    item: str
    price: int


class Shop:
    """An orders service that calls billing for the price, with a record of what each service did."""

    def __init__(self) -> None:
        self.handled: list[tuple[str, int]] = []
        self.charged: Counter[str] = Counter()
        self.time_left: list[float | None] = []
        self.orders = Service("orders", version="2.3.0")
        self.billing = Service("billing")
        self.orders.post("/create")(self.create)
        self.orders.post("/fast")(self.fast)
        self.orders.get("/orders/{id}")(self.find)
        self.orders.post("/slow")(self.slow)
        self.orders.post("/in-a-thread")(self.in_a_thread)
        self.billing.post("/charge")(self.charge)

    async def create(self, order: Order, ctx: Context) -> Receipt:
        self.handled.append((order.item, ctx.attempt))
        if order.item == "poison":
            ctx.reject("we sell no poison")
        assert ctx.mesh is not None
        return await ctx.mesh.call("billing", "POST /charge", order, returns=Receipt)

    async def fast(self, order: Order, ctx: Context) -> Receipt:
        self.handled.append((order.item, ctx.attempt))
        return Receipt(order.item, 1)

    async def find(self, id: int) -> dict[str, int]:
        return {"id": id}

    async def slow(self, order: Order, ctx: Context) -> None:
        self.time_left.append(ctx.time_left)
        await asyncio.sleep(20)
        self.time_left.append(ctx.time_left)

    def in_a_thread(self, order: Order) -> str:
        return f"{order.item} from a thread"

    async def charge(self, order: Order, ctx: Context) -> Receipt:
        self.charged[order.item] += 1
        return Receipt(order.item, 3)


async def test_call_and_its_nested_call_are_delivered_and_recorded() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        await mesh.serve(shop.billing)
        receipt = await mesh.client("web").call("orders", "POST /create", Order("tea"), returns=Receipt)
        assert receipt == Receipt("tea", 3)
        (to_orders,), (to_billing,) = mesh.sent("orders"), mesh.sent("billing", "POST /charge")
        assert (to_orders.caller, to_orders.to, to_orders.major) == ("web", "orders", 2)
        assert (to_billing.caller, to_billing.body, to_billing.as_(Order)) == ("orders", {"item": "tea"}, Order("tea"))
        assert (to_billing.attempts, to_billing.durable) == (1, False)


async def test_assert_sent_matches_any_value_for_a_path_placeholder() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        web = mesh.client("web")
        assert [await web.call("orders", f"/orders/{n}?x=1") for n in (7, 8)] == [{"id": 7}, {"id": 8}]
        mesh.assert_sent("orders", "GET /orders/{id}", times=2)
        mesh.assert_sent("orders", "GET /orders/7", times=1)
        mesh.assert_sent("orders", "GET /orders/7?x=1", times=1)
        assert mesh.sent("orders", "POST /orders/7") == []


async def test_job_is_retried_exactly_after_each_delay() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        mesh.fail("orders", "POST /fast", times=4)
        job = await mesh.client("web").send("orders", "POST /fast", Order("tea"), returns=Receipt)
        await mesh.settle()
        for attempts, delay in enumerate((1, 5, 30, 120), start=1):
            await mesh.advance(delay - 0.05)
            assert mesh.sent("orders")[0].attempts == attempts
            await mesh.advance(0.05)
            assert mesh.sent("orders")[0].attempts == attempts + 1
        assert shop.handled == [("tea", 5)]
        assert await job.result() == Receipt("tea", 1)


async def test_job_is_dead_lettered_after_last_attempt() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders, settings={"MESHQ_RETRY": "3:2s,10s"})
        mesh.fail("orders", times=None, status=500)
        job = await mesh.client("web").send("orders", "POST /fast", Order("tea"))
        await mesh.advance(11.9)
        assert mesh.dead_letters("orders") == []
        await mesh.advance(0.1)
        (dead_letter,) = mesh.dead_letters("orders")
        assert (dead_letter.operation, dead_letter.body, dead_letter.attempts, dead_letter.status) == (
            "POST /fast",
            {"item": "tea"},
            3,
            500,
        )
        mesh.assert_dead_lettered("orders", "POST /fast", Order("tea"), reason=dead_letter.reason, times=1)
        with pytest.raises(Problem) as caught:
            await job.result()
        assert caught.value.status == 500
        mesh.heal("orders")
        assert await mesh.client("web").call("orders", "POST /fast", Order("milk"), returns=Receipt) == Receipt(
            "milk", 1
        )


async def test_rejected_call_is_dead_lettered_immediately() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        await mesh.client("web").send("orders", "POST /create", Order("poison"))
        await mesh.settle()
        (dead_letter,) = mesh.dead_letters("orders")
        assert (dead_letter.status, dead_letter.attempts) == (422, 1)
        assert [each.id for each in mesh.dead_letters("orders")] == [dead_letter.id], (
            "looking at them takes nothing away"
        )


async def test_delayed_calls_are_delivered_in_order_over_ten_virtual_days() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        await mesh.serve(shop.billing)
        web = mesh.client("web")
        day = 24 * 3600
        for days in (10, 3, 7, 1):
            await web.send("orders", "POST /fast", Order(f"day {days}"), delay=days * day)
        await mesh.settle()
        assert shop.handled == []
        began = mesh.now
        await mesh.advance(timedelta(days=2))
        assert shop.handled == [("day 1", 1)]
        await mesh.advance(8 * day - 1)
        assert shop.handled == [("day 1", 1), ("day 3", 1), ("day 7", 1)]
        await mesh.advance(1)
        assert [item for item, _ in shop.handled] == ["day 1", "day 3", "day 7", "day 10"]
        assert mesh.now - began == pytest.approx(10 * day, abs=0.1)
        assert await web.call("orders", "POST /fast", Order("after all"), returns=Receipt) == Receipt("after all", 1)


async def test_request_reply_call_times_out_on_virtual_clock() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        call = asyncio.create_task(mesh.client("web").call("orders", "POST /slow", Order("tea"), timeout=5))
        await mesh.advance(4.99)
        assert not call.done()
        await mesh.advance(0.02)
        with pytest.raises(Problem) as caught:
            await call
        assert (caught.value.code, caught.value.by_mesh) == ("deadline", True)
        await mesh.advance(20)
        assert shop.time_left == [pytest.approx(5, abs=0.01)], "the handler was cancelled before its second reading"


async def test_job_is_dead_lettered_when_deadline_passes() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        await mesh.client("web").send("orders", "POST /fast", Order("tea"), delay=60, deadline=mesh.now + 30)
        await mesh.advance(61)
        mesh.assert_dead_lettered("orders", "POST /fast", reason="deadline", times=1)
        assert shop.handled == []


async def test_calls_with_same_idempotency_key_are_handled_once_within_deduplication_window() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        web = mesh.client("web")
        responses = [
            await web.call("orders", "POST /fast", Order("tea"), idempotency_key="k1", returns=Receipt)
            for _ in range(3)
        ]
        assert responses == [Receipt("tea", 1)] * 3
        assert shop.handled == [("tea", 1)]
        assert [each.idempotency_key for each in mesh.sent("orders")] == ["k1"] * 3
        with pytest.raises(Problem) as caught:
            await web.call("orders", "POST /fast", Order("milk"), idempotency_key="k1")
        assert caught.value.code == "key-reused"
        await mesh.advance(24 * 3600 + 1)
        await web.call("orders", "POST /fast", Order("milk"), idempotency_key="k1")
        assert shop.handled == [("tea", 1), ("milk", 1)]


async def test_nested_call_of_retried_message_is_handled_once() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        await mesh.serve(shop.billing)
        mesh.slow("billing", seconds=10)
        await mesh.client("web").send("orders", "POST /create", Order("tea"))
        await mesh.advance(1)
        mesh.crash("orders")
        await mesh.stop_service("orders")
        await mesh.start_service("orders")
        await mesh.advance(60)
        assert [attempt for _, attempt in shop.handled] == [1, 3], "the second broke off before the handler"
        assert shop.charged == {"tea": 1}


async def test_injected_crash_fails_call_and_injected_delay_slows_call() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        web = mesh.client("web")
        mesh.crash("orders")
        with pytest.raises(Problem) as caught:
            await web.call("orders", "POST /fast", Order("tea"))
        assert caught.value.code == "bad-gateway"
        await mesh.advance(1)  # the app reconnects
        mesh.slow("orders", "POST /fast", seconds=3)
        call = asyncio.create_task(web.call("orders", "POST /fast", Order("tea"), returns=Receipt))
        await mesh.advance(2.9)
        assert (call.done(), shop.handled) == (False, [])
        await mesh.advance(0.1)
        assert await call == Receipt("tea", 1)


async def test_messages_for_stopped_service_wait_until_it_starts() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        web = mesh.client("web")
        await mesh.stop_service("orders")
        await web.send("orders", "POST /fast", Order("tea"))
        await mesh.advance(3 * 24 * 3600)
        assert (shop.handled, mesh.dead_letters("orders")) == ([], [])
        await mesh.start_service("orders")
        await mesh.settle()
        assert shop.handled == [("tea", 1)], "waiting burns no attempt"


async def test_send_fails_with_unavailable_while_broker_is_disconnected() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        web = mesh.client("web")
        await web.call("orders", "POST /fast", Order("tea"))
        await mesh.disconnect_broker()
        rejected = asyncio.create_task(web.send("orders", "POST /fast", Order("tea")))
        await mesh.advance(30)
        with pytest.raises(Problem) as caught:
            await rejected
        assert caught.value.code == "unavailable"
        assert len(mesh.sent("orders")) == 1, "a rejected call is not recorded"
        await mesh.stop_service("orders")
        await mesh.start_service("orders")
        await mesh.reconnect_broker()
        await web.send("orders", "POST /fast", Order("milk"))
        await mesh.settle()
        assert shop.handled == [("tea", 1), ("milk", 1)]


async def test_mesh_lets_a_running_handler_finish_on_close_even_if_the_broker_is_disconnected() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        await mesh.serve(shop.billing)
        web = mesh.client("web")
        await web.send("orders", "POST /slow", Order("tea"))
        await mesh.advance(1)
        await mesh.stop_service("billing")
        await mesh.disconnect_broker()
    assert len(shop.time_left) == 2, "the handler that ran has finished"


async def test_serve_raises_startup_error_of_service() -> None:
    @asynccontextmanager
    async def lifespan(app: Service) -> AsyncIterator[None]:
        raise ConnectionError("no database")
        yield

    shop = Shop()
    async with TestMesh() as mesh:
        with pytest.raises(ConnectionError, match="no database"):
            await mesh.serve(Service("stock", lifespan=lifespan))
        await mesh.serve(shop.orders)
        assert await mesh.client("web").call("orders", "POST /fast", Order("tea"), returns=Receipt) == Receipt("tea", 1)


async def test_messages_are_distributed_across_two_instances() -> None:
    one, two = Shop(), Shop()
    async with TestMesh() as mesh:
        await mesh.serve(one.orders)
        await mesh.serve(two.orders)
        web = mesh.client("web")
        for number in range(40):
            await web.call("orders", "POST /fast", Order(str(number)))
        assert min(len(one.handled), len(two.handled)) >= 5, "the choice between idle instances is random"
        assert (await web.service("orders")).ready == 2


async def test_clock_waits_for_handler_threads() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        call = asyncio.create_task(mesh.client("web").call("orders", "POST /in-a-thread", Order("tea"), timeout=1))
        await mesh.advance(60)
        assert await call == "tea from a thread"


async def test_existing_client_uses_the_test_mesh_and_gets_its_own_url_back_on_close() -> None:
    shop, own = Shop(), Mesh("http://127.0.0.1:9")
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        assert mesh.client("web", mesh=own) is own
        assert await own.call("orders", "POST /fast", Order("tea"), returns=Receipt) == Receipt("tea", 1)
        assert mesh.sent("orders")[0].caller == "web"
    assert own.url == "http://127.0.0.1:9"


async def test_service_can_be_served_by_consecutive_meshes() -> None:
    shop = Shop()
    for _ in range(2):
        async with TestMesh() as mesh:
            await mesh.serve(shop.orders)
            await mesh.client("web").call("orders", "POST /fast", Order("tea"))
            assert len(mesh.sent("orders")) == 1
    assert shop.handled == [("tea", 1)] * 2


async def test_ordering_key_is_recorded_and_checked_by_assert_sent() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders, settings={"MESHQ_ORDERED": "1"})
        await mesh.client("web").send("orders", "POST /fast", Order("tea"), key="customer 7")
        await mesh.settle()
        mesh.assert_sent("orders", key="customer 7", times=1)
        with pytest.raises(AssertionError, match="and key 'customer 8'"):
            mesh.assert_sent("orders", key="customer 8")


async def test_failed_assertion_lists_recorded_messages() -> None:
    shop = Shop()
    async with TestMesh() as mesh:
        await mesh.serve(shop.orders)
        await mesh.client("web").call("orders", "POST /fast", Order("tea"))
        with pytest.raises(AssertionError) as caught:
            mesh.assert_sent("orders", "POST /fast", Order("coffee"))
        first, heading, *listed = str(caught.value).splitlines()
        assert first == "at least one expected, 0 found: POST /fast to orders with {'item': 'coffee'}"
        assert heading == "sent to orders:"
        assert len(listed) == 1
        assert listed[0].endswith("web -> orders@2 POST /fast  {'item': 'tea'}, attempts: 1")
        with pytest.raises(AssertionError, match=r"2 expected, 1 found: POST /fast to orders\n"):
            mesh.assert_sent("orders", "POST /fast", times=2)
        with pytest.raises(
            AssertionError,
            match=r"found: dead letter of orders with reason deadline\ndead letters of orders:\n  nothing",
        ):
            mesh.assert_dead_lettered("orders", reason="deadline")
        mesh.assert_sent("orders", "POST /create", times=0)


async def test_misusing_test_mesh_raises_descriptive_errors() -> None:
    async with TestMesh() as mesh:
        with pytest.raises(ValueError, match="there is no service 'orders' in this mesh; known services: none"):
            mesh.fail("orders")
        mesh.client("web")
        with pytest.raises(ValueError, match="200 is not an error status"):
            mesh.fail("web", status=200)
        with pytest.raises(ValueError, match="Not_A_Name"):
            mesh.client("Not_A_Name")
        with pytest.raises(InvalidSettingsError, match="MESHQ_RETRY"):
            mesh.client("till", settings={"MESHQ_RETRY": "often"})
        with pytest.raises(ValueError, match="-1 is not a valid duration"):
            await mesh.advance(-1)
        shop = Shop()
        await mesh.serve(shop.orders)
        with pytest.raises(ValueError, match="is already served: to add an instance, create another Service"):
            await mesh.serve(shop.orders)
        with pytest.raises(RuntimeError, match="this event loop already has a TestMesh"):
            await TestMesh().__aenter__()
    with pytest.raises(RuntimeError, match="this TestMesh is not open"):
        mesh.sent("orders")
    with pytest.raises(RuntimeError, match="a TestMesh can be opened only once"):
        await mesh.__aenter__()


async def test_set_route_keeps_the_start_of_a_repeated_deprecation() -> None:
    async with TestMesh() as mesh:
        await mesh.serve(Shop().orders)
        starts = []
        for _ in range(2):
            await mesh.set_route("orders", deprecated={2: {}})
            async with mesh.client("web").stream("orders", "POST /fast", Order("tea")) as response:
                starts.append(response.headers["Deprecation"])
            await mesh.advance(5)

    assert starts[0] == starts[1]


async def test_set_route_keeps_other_keys_and_removes_those_set_to_none() -> None:
    async with TestMesh() as mesh:
        await mesh.serve(Shop().orders)
        await mesh.set_route("orders", allow=["admin"])
        await mesh.set_route("orders", timeout="5s")
        with pytest.raises(CallError, match="web"):
            await mesh.client("web").call("orders", "POST /fast", Order("tea"))

        await mesh.set_route("orders", allow=None)
        await mesh.client("web").call("orders", "POST /fast", Order("tea"))
