"""orders, version 1: takes orders and keeps the newest ones in memory, as ../shop/orders.py does without the SDK."""

import secrets
from typing import Annotated

from fastapi import Query, Response
from shop import NewOrder, Order

from meshq import Problem, Service

orders = Service("orders", version="1.4.2")
placed: dict[str, Order] = {}


@orders.post("/orders", status_code=201)
async def place(new: NewOrder, response: Response) -> Order:
    order_id = f"1-{secrets.token_hex(8)}"  # the ids of version 2 begin with 2-
    order = Order(id=order_id, total_cents=new.quantity * new.unit_cents, **new.model_dump())
    placed[order_id] = order
    if len(placed) > 10_000:
        del placed[next(iter(placed))]  # the oldest
    await orders.mesh.publish("orders.placed", order)
    response.headers["Location"] = f"/orders/{order_id}"
    return order


@orders.get("/orders")
async def newest(limit: Annotated[int, Query(ge=1, le=100)] = 20) -> dict[str, object]:
    return {"orders": list(reversed(placed.values()))[:limit], "count": len(placed)}


@orders.get("/orders/{order_id}")
async def find(order_id: str) -> Order:
    if order_id not in placed:
        raise Problem("no-such-order", f"there is no order {order_id}", status=404)
    return placed[order_id]


@orders.post("/orders/{order_id}/cancel")
async def cancel(order_id: str) -> Order:
    order = await find(order_id)
    if order.state == "cancelled":
        raise Problem("cancelled-before", f"order {order_id} was cancelled before", status=409)
    order.state = "cancelled"
    return order


if __name__ == "__main__":
    orders.run()
