"""Uses the shop through the sidecar's HTTP API, with only the standard library. Run it while `meshq dev` runs."""

import json
import os
import time
import urllib.request
from http.client import HTTPResponse

MESHQ_URL = os.environ.get("MESHQ_URL", "http://127.0.0.1:3600")


def send(path: str, body: object = None, **headers: str) -> HTTPResponse:
    merged = {"Content-Type": "application/json"} | {name.replace("_", "-"): value for name, value in headers.items()}
    data = None if body is None else json.dumps(body).encode()
    return urllib.request.urlopen(urllib.request.Request(MESHQ_URL + path, data, merged), timeout=35)


# A request-reply call.
with send(
    "/v1/call/storefront/buy", {"customer": "bob", "item": "teapot", "quantity": 1}, Idempotency_Key="bob-1"
) as response:
    print("bought:", json.load(response)["order"]["id"], "from", response.headers["Meshq-Served-By"])

# A job: it is accepted with 202, and its result is available later.
line = {"customer": "bob", "item": "tea", "quantity": 3, "unit_cents": 450, "charge": "cash"}
with send("/v1/call/orders@1/orders", line, Prefer="respond-async") as accepted:
    status_url = accepted.headers["Location"]
while True:
    with send(status_url) as result:
        if result.status != 202:
            print("ordered:", json.load(result)["id"], "which is", result.headers["Meshq-Request-Status"])
            break
    time.sleep(float(result.headers["Retry-After"]))

# An event.
order = {**line, "id": "bob-2", "total_cents": 1350, "item": "scone"}
with send("/v1/publish/orders.placed", order, Ce_Id="bob-2") as published:
    print("published:", published.headers["Meshq-Message-Id"])
