"""storefront: lists and sells items. It calls billing and orders at two plain URLs.

GET  /             the items for sale
GET  /bestsellers  the quantity ordered of each item
POST /buy          {"customer", "item", "quantity"} -> 201 with the order and its charge
POST /on/placed    receives the event orders.placed, as configured in mesh.yaml
"""

import http.client
import json
import os
import threading
import urllib.error
import urllib.request
import uuid
from typing import Any

from serve import Problem, Reply, Request, serve, text, whole

VERSION = "1.0.0"
BILLING_URL = os.environ.get("BILLING_URL", "http://localhost:8081")
ORDERS_URL = os.environ.get("ORDERS_URL", "http://localhost:8082")
TIMEOUT_SECONDS = 25

UNIT_CENTS = {"tea": 450, "teapot": 3900, "samovar": 64000}
MAX_ENTRIES = 10_000

ordered = dict.fromkeys(UNIT_CENTS, 0)
seen_order_ids: dict[str, None] = {}  # oldest first; an event may be delivered twice
lock = threading.Lock()


def handle(request: Request) -> Reply:
    match (request.method, *request.path):
        case ("GET",):
            return Reply(200, {"items": [{"item": i, "unit_cents": c} for i, c in UNIT_CENTS.items()]})
        case ("GET", "bestsellers"):
            with lock:
                return Reply(200, {"ordered": dict(sorted(ordered.items(), key=lambda pair: -pair[1]))})
        case ("POST", "buy"):
            return buy(request)
        case ("POST", "on", "placed"):
            return count(request.json())
    raise Problem(404, "no such page")


def buy(request: Request) -> Reply:
    payload = request.json()
    customer, item, quantity = text(payload, "customer"), text(payload, "item"), whole(payload, "quantity", 1, 100)
    if item not in UNIT_CENTS:
        raise Problem(404, f"{item} is not for sale")
    # Both calls use the purchase's idempotency key, so a retry of any of them takes effect only once.
    headers = {"Idempotency-Key": request.headers.get("Idempotency-Key") or str(uuid.uuid4())}
    if "traceparent" in request.headers:
        headers["traceparent"] = request.headers["traceparent"]
    amount = UNIT_CENTS[item] * quantity
    # Charge first, so that a declined card leaves no order to cancel.
    charge = post(f"{BILLING_URL}/charges", headers, {"reference": headers["Idempotency-Key"], "amount_cents": amount})
    line = {"item": item, "quantity": quantity, "unit_cents": UNIT_CENTS[item]}
    order = post(f"{ORDERS_URL}/orders", headers, {"customer": customer, **line, "charge": charge["id"]})
    return Reply(201, {"order": order, "charge": charge})


def count(order: dict[str, Any]) -> Reply:
    order_id, item = text(order, "id"), text(order, "item")
    with lock:
        if order_id not in seen_order_ids and (item in ordered or len(ordered) < MAX_ENTRIES):
            ordered[item] = ordered.get(item, 0) + whole(order, "quantity", 1, 100)
            seen_order_ids[order_id] = None
        if len(seen_order_ids) > MAX_ENTRIES:
            del seen_order_ids[next(iter(seen_order_ids))]
    return Reply(200, {"counted": order_id})


def post(url: str, headers: dict[str, str], document: dict[str, Any]) -> dict[str, Any]:
    """POST a JSON document and return the JSON response. A 402 is passed on; any other failure becomes a 502."""
    request_headers = {"Content-Type": "application/json", **headers}
    request = urllib.request.Request(url, json.dumps(document).encode(), request_headers, method="POST")
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
            result: dict[str, Any] = json.load(response)
            return result
    except urllib.error.HTTPError as http_error:
        with http_error:
            if http_error.code == 402:
                raise Problem(402, json.load(http_error)["error"]) from None
            raise Problem(502, f"{url} returned {http_error.code}") from None
    except (OSError, http.client.HTTPException) as error:
        raise Problem(502, f"{url} did not respond: {error}") from None


if __name__ == "__main__":
    serve("storefront", VERSION, 8090, handle)
