"""The orders service: checks the stock with a call to inventory, and publishes an event for each order."""

from pydantic import BaseModel, Field

from meshq import Context, Problem, Service

app = Service("orders")


class Order(BaseModel):
    """An order for one item."""

    item: str = Field(min_length=1)
    quantity: int = Field(default=1, ge=1)


@app.post("/orders", status_code=201)
async def place_order(order: Order, ctx: Context) -> Order:
    """Accept an order if enough units are in stock."""
    # A request-reply call. If inventory is not running, the request waits in its queue.
    in_stock = await ctx.mesh.call("inventory", "GET /stock/{item}", params={"item": order.item}, returns=int)
    if order.quantity > in_stock:
        raise Problem("out-of-stock", f"{order.item}: {order.quantity} ordered, {in_stock} in stock", status=409)
    # An event. Every service that subscribes to it receives a copy.
    await ctx.mesh.publish("orders.placed", order)
    return order


if __name__ == "__main__":
    app.run()
