"""shopper: calls the shop in a loop and prints each response, then a summary when it is stopped."""

import itertools
import signal
import sys
import time

from meshq import CallError, Reply, SyncMesh

TEA = {"customer": "ada", "item": "tea", "quantity": 2}
CALLS = [  # service, request, body, and the status that is expected
    ("storefront", "GET /", None, 200),
    ("storefront", "POST /buy", TEA, 201),
    ("orders@1", "GET /orders?limit=3", None, 200),
    ("orders@2", "POST /orders", {**TEA, "unit_cents": 450, "charge": "cash"}, 201),
    ("orders@1", "GET /orders/1-none", None, 404),
    ("storefront", "POST /buy", {**TEA, "item": "samovar"}, 402),  # exceeds the card limit
    ("storefront", "POST /buy", {**TEA, "quantity": 0}, 422),
]

signal.signal(signal.SIGTERM, signal.default_int_handler)  # the same as Ctrl-C
as_expected: list[bool] = []
try:
    with SyncMesh() as mesh:
        for service, request, body, expected in itertools.cycle(CALLS):
            try:
                reply = mesh.call(service, request, body, returns=Reply, timeout=30)
                status, detail = reply.status, reply.body
            except CallError as error:
                status, detail = error.status, error.detail
            mismatch = "" if status == expected else f"   EXPECTED {expected}"
            print(f"{service:10}  {request:20}  {status}  {detail!s:.70}{mismatch}", flush=True)
            as_expected.append(status == expected)
            time.sleep(0.25)
except KeyboardInterrupt:
    print(f"{len(as_expected)} calls, {sum(as_expected)} as expected", flush=True)
    sys.exit(not all(as_expected))
