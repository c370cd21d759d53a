"""`SyncTestMesh` in tests that are not async."""

import threading
from typing import Any

import pytest

from meshq import Problem, Service, SyncMesh
from meshq.testing import MeshStalledError, SyncTestMesh
from tests.support.threads import list_leaked_threads

pytestmark = pytest.mark.slow


def build_orders_service(billing: list[SyncMesh]) -> Service:
    orders = Service("orders")

    @orders.post("/create")
    def create(body: dict[str, Any]) -> Any:
        return [body, *(mesh.call("billing", "POST /charge", body) for mesh in billing)]

    return orders


def billing() -> Service:
    found = Service("billing")

    @found.post("/charge")
    async def charge(body: dict[str, Any]) -> dict[str, Any]:
        return {**body, "price": 3}

    return found


def test_sync_test_mesh_supports_same_operations_as_async() -> None:
    threads = set(threading.enumerate())
    with SyncTestMesh() as mesh:
        mesh.serve(build_orders_service([]))
        web = mesh.client("web")
        assert isinstance(web, SyncMesh)
        assert web.call("orders", "POST /create", {"item": "tea"}) == [{"item": "tea"}]
        mesh.fail("orders", status=500)
        job = web.send("orders", "POST /create", {"item": "milk"}, delay=60)
        started_at = mesh.now
        mesh.advance(60)
        mesh.assert_sent("orders", "POST /create", {"item": "milk"}, times=1)
        assert mesh.sent("orders")[1].attempts == 1
        assert job.done() is False
        mesh.advance(1)
        assert job.result() == [{"item": "milk"}]
        assert mesh.now - started_at == pytest.approx(61, abs=0.1)
        mesh.stop_service("orders")
        web.send("orders", "POST /create", {"item": "bread"})
        mesh.settle()
        assert mesh.sent("orders")[2].attempts == 0
        mesh.start_service("orders")
        mesh.settle()
        assert mesh.sent("orders")[2].attempts == 1
        assert (mesh.dead_letters("orders"), mesh.published("x")) == ([], [])
        mesh.disconnect_broker()
        mesh.reconnect_broker()
        assert len(web.services()) == 2
        web.close()
        assert web.call("orders", "POST /create", {"item": "tea"}) == [{"item": "tea"}]
    assert list_leaked_threads(threads) == []


def test_sync_handler_can_call_other_services() -> None:
    clients: list[SyncMesh] = []
    with SyncTestMesh() as mesh:
        mesh.serve(build_orders_service(clients))
        mesh.serve(billing())
        clients.append(mesh.client("orders"))
        found = mesh.client("web").call("orders", "POST /create", {"item": "tea"})
        assert found == [{"item": "tea"}, {"item": "tea", "price": 3}]
        assert mesh.sent("billing")[0].caller == "orders"


def test_clock_advances_while_a_sync_handler_waits_for_a_nested_call() -> None:
    shop = Service("shop")

    @shop.post("/buy")
    def buy() -> str:
        with pytest.raises(TimeoutError):
            client.call("billing", "POST /charge", {}, timeout=2)
        return "too late"

    with SyncTestMesh() as mesh:
        mesh.serve(billing())
        mesh.serve(shop)
        client = mesh.client("shop")
        mesh.slow("billing", seconds=9)
        job = mesh.client("web").send("shop", "POST /buy")
        assert job.result() == "too late"


def test_call_errors_propagate_to_test() -> None:
    with SyncTestMesh() as mesh:
        mesh.serve(billing())
        with pytest.raises(Problem, match="unknown-service"):
            mesh.client("web").call("nobody", "/")


def test_waiting_for_a_timer_without_advancing_the_clock_raises_a_stall_error() -> None:
    with SyncTestMesh(stall_timeout=0.05) as mesh:
        mesh.serve(billing())
        for _ in range(2):
            mesh.slow("billing", seconds=9)
            with pytest.raises(MeshStalledError):
                mesh.client("web").call("billing", "POST /charge", {})
