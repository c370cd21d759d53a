"""billing: creates one invoice for each order."""

import os

import psycopg

from meshq import Service

billing = Service("billing", version="1.0.0")


@billing.post("/invoices", status_code=204)
def create_invoice(job: dict[str, int]) -> None:
    print(f"invoicing order {job['order']}", flush=True)
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        # The job runs again if this process crashes after the commit, so the insert must be idempotent.
        db.execute("INSERT INTO invoices (order_id) VALUES (%s) ON CONFLICT DO NOTHING", [job["order"]])


if __name__ == "__main__":
    billing.run()
