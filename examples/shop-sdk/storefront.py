"""storefront: shows what there is and sells it, with the help of billing and orders. It calls them by name."""

from collections import Counter, deque

from shop import Charge, NewOrder, Order, Purchase, Sale

from meshq import AppError, Context, Problem, Service

UNIT_CENTS = {"tea": 450, "teapot": 3900, "samovar": 64000}

storefront = Service("storefront", version="1.0.0")
ordered = Counter(dict.fromkeys(UNIT_CENTS, 0))
seen_order_ids: deque[str] = deque(maxlen=1000)  # the latest orders, by their ids: an event may come twice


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
    # If the mesh repeats this request, the SDK repeats the idempotency keys of both calls: nobody pays twice.
    payment = {"reference": ctx.idempotency_key, "amount_cents": purchase.quantity * unit_cents}
    try:
        charge = await storefront.mesh.call("billing", "POST /charges", payment, returns=Charge)
    except AppError as declined:  # uncaught, it is a failure of ours: the customer gets a bare 500
        raise Problem(declined.code, declined.detail, status=declined.status) from declined
    new = NewOrder(unit_cents=unit_cents, charge=charge.id, **purchase.model_dump())
    order = await storefront.mesh.call("orders@1", "POST /orders", new, returns=Order)
    return Sale(order=order, charge=charge)


@storefront.on("orders.placed", mode="broadcast")  # an event of orders, for every replica and not for one of them
async def count(order: Order) -> None:
    if order.id not in seen_order_ids:
        seen_order_ids.append(order.id)
        ordered[order.item] += order.quantity


if __name__ == "__main__":
    storefront.run()
