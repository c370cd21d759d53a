"""orders: stores an order and the job that invoices it, in one transaction."""

import os

import psycopg
from psycopg.types.json import Jsonb

from meshq import Service

orders = Service("orders", version="1.0.0")


@orders.post("/orders", status_code=201)
def place_order(item: str) -> dict[str, int]:
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:  # commits both rows, or neither
        (order_id,) = db.execute("INSERT INTO orders (item) VALUES (%s) RETURNING id", [item]).fetchone()
        db.execute(
            "INSERT INTO outbox (service, operation, body) VALUES (%s, %s, %s)",
            ["billing", "POST /invoices", Jsonb({"order": order_id})],
        )
    return {"order": order_id}


if __name__ == "__main__":
    orders.run()
