"""storefront: lists and sells items. It calls billing and orders by name."""

from collections import Counter, deque

from shop import Charge, NewOrder, Order, Purchase, Sale

from meshq import AppError, Context, Problem, Service

UNIT_CENTS = {"tea": 450, "teapot": 3900, "samovar": 64000}

storefront = Service("storefront", version="1.0.0")
ordered = Counter(dict.fromkeys(UNIT_CENTS, 0))
seen_order_ids: deque[str] = deque(maxlen=1000)  # recent ids, because an event may be delivered twice


@storefront.get("/")
async def items() -> dict[str, object]:
    return {"items": [{"item": item, "unit_cents": cents} for item, cents in UNIT_CENTS.items()]}


@storefront.get("/bestsellers")
async def bestsellers() -> dict[str, object]:
    return {"ordered": dict(ordered.most_common())}


@storefront.post("/buy", status_code=201)
async def buy(purchase: Purchase, ctx: Context) -> Sale:
    if purchase.item not in UNIT_CENTS:
        raise Problem("not-for-sale", f"{purchase.item} is not for sale", status=404)
    unit_cents = UNIT_CENTS[purchase.item]
    # If this request is retried, the SDK reuses the idempotency keys of both calls, so the card is charged once.
    payment = {"reference": ctx.idempotency_key, "amount_cents": purchase.quantity * unit_cents}
    try:
        charge = await storefront.mesh.call("billing", "POST /charges", payment, returns=Charge)
    except AppError as declined:  # if uncaught, the customer would get a generic 500
        raise Problem(declined.code, declined.detail, status=declined.status) from declined
    new = NewOrder(unit_cents=unit_cents, charge=charge.id, **purchase.model_dump())
    order = await storefront.mesh.call("orders@1", "POST /orders", new, returns=Order)
    return Sale(order=order, charge=charge)


@storefront.on("orders.placed", mode="broadcast")  # broadcast: every replica receives the event
async def count(order: Order) -> None:
    if order.id not in seen_order_ids:
        seen_order_ids.append(order.id)
        ordered[order.item] += order.quantity


if __name__ == "__main__":
    storefront.run()
