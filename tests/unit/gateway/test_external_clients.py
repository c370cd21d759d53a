"""A client of the gateway can pose neither as the mesh nor as another client."""

import json
from itertools import count
from pathlib import Path

from meshq.core.http.messages import HttpResponse
from meshq.interfaces import HttpExchange
from tests.support.gateway import RunningGateway
from tests.support.gateway_cluster import RecordingApp

ROUTES = """
listeners: [{port: PORT}]
routes:
  - rules:
      - {backendRefs: [shop]}
      - {backendRefs: [shop], matches: [{path: /on/named}, {path: /named-tasks}]}
      - {backendRefs: [shop], matches: [{path: /hook}], filters: [urlRewrite: {path: {replaceFullPath: /on/settled}}]}
      - {backendRefs: [shop], matches: [{path: /api}], filters: [urlRewrite: {path: {replacePrefixMatch: /}}]}
      - {backendRefs: [shop], matches: [{path: /jobs}], mode: async}
      - backendRefs: [shop]
        matches: [{path: /static}]
        filters: [requestHeaderModifier: {set: [{name: Authorization, value: shared}]}]
"""
SUBSCRIPTIONS = [
    {"event": "payments.settled", "path": "/on/settled"},
    {"event": "payments.failed", "path": "/on/named"},
    {"event": "payments.refunded", "path": "/"},
    {"event": "payments.disputed", "path": "/jobs/on?source=mesh"},
    {"from": {"queue": "tasks"}, "path": "/tasks/{header:task}"},
    {"from": {"queue": "named"}, "path": "/named-tasks/{key}"},
]
UUID = "0b0c6f0e-5d2a-4b53-9a57-3d1f0c2e7a11"


async def test_subscription_path_is_reached_only_through_a_rule_that_names_it(tmp_path: Path) -> None:
    closed = ["/on/settled", "/ON//settled/", "/on/%73ettled;a?b", "/on/settled.json", "/api/on/settled", "/", "/api"]
    closed.append("/tasks/resize")
    opened = ["/on", "/on/settled/7", "/on/named", "/hook", "/named-tasks/resize", "/api/cart"]

    async with RunningGateway(tmp_path, ROUTES) as gateway:
        for queue in ("tasks", "named"):
            await gateway.declare_queue(queue)
        await gateway.start_service("shop", app := RecordingApp(), subscribe=json.dumps(SUBSCRIPTIONS))

        forged = "Ce-Type: payments.settled\nAmqp-User-Id: billing"
        statuses = {path: (await gateway.request(f"POST {path}\n{forged}")).status for path in closed + opened}
        url = json.loads((await gateway.request("POST /jobs/on")).body)["url"]
        await gateway.wait_for_status(403, f"GET {url}")

    assert statuses == dict.fromkeys(closed, 403) | dict.fromkeys(opened, 200)
    assert len(app.requests) == len(opened)
    assert not app.headers.keys() & {"ce-type", "amqp-user-id"}


async def test_key_is_shared_only_if_it_cannot_be_guessed_or_the_client_has_a_credential(tmp_path: Path) -> None:
    numbers = count()
    guessable = ["1", "order-2027-01-09-000001", "a" * 40, "1234567890" * 4, "00000000-0000-4000-8000-000000000001"]
    guessable += ["createNewsletterSubscription", "Order-Checkout-2027-01-09", "order_20270109T150000Z_1001"]
    guessable.append("checkout1799507215098")
    random = [
        UUID,
        f'"order-{UUID.upper()}"',
        UUID.replace("-", ""),
        "01ARZ3NDEKTSV4RRFFQ69G5FAV",
        "V1StGXR8_Z5jdHi6B-myT",
    ]
    separate = [f"POST /\nIdempotency-Key: {key}" for key in guessable]
    separate += ["POST /\nIdempotency-Key: 1\nCookie: theme=dark", "POST /static\nIdempotency-Key: 1"]
    separate.append("POST /jobs\nIdempotency-Key: 1")
    separate.append("POST /\nIdempotency-Key: 1\nCookie: tz=America/Argentina/Buenos_Aires")
    separate.append(f"POST /\nIdempotency-Key: 1\nCookie: consent_{UUID}=yes")  # the site's ID, not the client's
    separate += [f"POST /\nIdempotency-Key: 1\nAuthorization: Bearer {token}" for token in ("", "null", "undefined")]
    anonymous = [f"POST /\nIdempotency-Key: {key}" for key in random]
    identified = [
        "POST /\nIdempotency-Key: 1\nAuthorization: a",
        f"POST /\nIdempotency-Key: 1\nCookie: a=b; sid={UUID}",
    ]
    identified += [f"POST /static\nIdempotency-Key: 1\nAuthorization: {user}" for user in ("ann", "bob")]

    def respond(exchange: HttpExchange) -> None:
        exchange.respond(HttpResponse(200, [(b"Set-Cookie", b"cart=1")], b"%d" % next(numbers)))

    async with RunningGateway(tmp_path, ROUTES) as gateway:
        await gateway.start_service("shop", respond)
        for head in separate + anonymous + identified:
            first, second = await gateway.request(head), await gateway.request(head)
            assert (first.body == second.body) is (head not in separate), head
            if first.status != 202:
                assert first.get(b"set-cookie"), head
                assert bool(second.get(b"set-cookie")) is (head not in anonymous), head
