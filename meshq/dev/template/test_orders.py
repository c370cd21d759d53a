"""Tests both services on an in-memory mesh. meshq provides the `mesh` fixture, a `meshq.testing.TestMesh`."""

import inventory
import orders


async def test_order_reduces_the_stock(mesh):
    await mesh.serve(inventory.app)
    await mesh.serve(orders.app)
    client = mesh.client("shop")
    in_stock = await client.call("inventory", "GET /stock/tea", returns=int)

    await client.call("orders", "POST /orders", {"item": "tea", "quantity": 2})
    await mesh.settle()  # wait until the event has been handled

    mesh.assert_published("orders.placed", {"item": "tea", "quantity": 2}, times=1)
    assert await client.call("inventory", "GET /stock/tea", returns=int) == in_stock - 2
