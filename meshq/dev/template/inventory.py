"""The inventory service: reports the stock, and reduces it when an order is placed."""

from pydantic import BaseModel

from meshq import Service

app = Service("inventory")
stock = {"tea": 10, "teapot": 2}  # in memory, so a restart resets it


class OrderPlaced(BaseModel):
    """The data of the orders.placed event."""

    item: str
    quantity: int


@app.get("/stock/{item}")
async def get_stock(item: str) -> int:
    """Return the number of units in stock."""
    return stock.get(item, 0)


@app.on("orders.placed")
async def reduce_stock(event: OrderPlaced) -> None:
    """Remove the ordered units from the stock."""
    stock[event.item] -= event.quantity
    print(f"{event.item}: {event.quantity} sold, {stock[event.item]} left")


if __name__ == "__main__":
    app.run()
