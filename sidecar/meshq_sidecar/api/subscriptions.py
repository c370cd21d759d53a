"""`/v1/subscriptions` on port 3600. GET lists all; PUT, GET and DELETE concern one."""

import asyncio
import json
import math
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

from meshq.core.errors import Code, Refused, refuse, refusing
from meshq.core.http import READS, Carried, HttpResponse, as_json, conflict, method_not_allowed, no_such_path
from meshq.core.subscriptions.model import Subscription
from meshq.core.subscriptions.parser import check_name, parse
from meshq.interfaces import Exchange, RegistryAway
from meshq.tasks import Tasks
from meshq_sidecar.subscriptions.manager import Conflict, Subscriptions
from meshq_sidecar.subscriptions.orphans import Leftovers

PATH = b"/v1/subscriptions"


@dataclass(eq=False)
class SubscriptionsApi:
    """OwnApi has checked the right to change the sidecar. `listens`: the app takes events; `durable`: the service takes
    durable messages (MESHQ_DURABLE)."""

    subscriptions: Subscriptions
    leftovers: Leftovers
    tasks: Tasks
    listens: bool
    durable: bool = True

    def __post_init__(self) -> None:
        self._pending = 0
        self._changed_at = -math.inf

    @property
    def unchanged_for(self) -> float:
        """Seconds since the app's last PUT or DELETE completed; 0 while one is in progress."""
        return 0.0 if self._pending else asyncio.get_running_loop().time() - self._changed_at

    def handle(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        method = exchange.request.method
        name = unquote(target.partition(b"?")[0][len(PATH) + 1 :].decode("latin-1"))
        if method in READS:
            exchange.respond(self._get(name))
        elif not name:
            exchange.respond(method_not_allowed(b"GET, HEAD", "send PUT and DELETE to one subscription, by its name"))
        elif method == b"PUT":
            self._answer(exchange, self._put(name, exchange.request.body), f"subscribe as {name[:63]}")
        elif method == b"DELETE":
            self._answer(exchange, self._delete(name), f"unsubscribe {name[:63]}")
        else:
            advice = "send PUT to make or change the subscription, DELETE to remove it"
            exchange.respond(method_not_allowed(b"GET, HEAD, PUT, DELETE", advice))

    def _answer(self, exchange: Exchange, work: Coroutine[Any, Any, HttpResponse], what: str) -> None:
        async def answer() -> None:
            try:
                exchange.respond(await work)
            except Refused as refused:
                exchange.respond(refused.problem.as_response())
            finally:
                self._pending -= 1
                self._changed_at = asyncio.get_running_loop().time()

        self._pending += 1
        self.tasks.start(answer(), what)

    def _get(self, name: str) -> HttpResponse:
        if not name:
            return as_json(self.subscriptions.all())
        shown = self.subscriptions.get(name)
        return _none(name) if shown is None else as_json(shown)

    async def _put(self, name: str, body: bytes | None) -> HttpResponse:
        if not self.listens:
            raise refuse(
                Code.BAD_REQUEST,
                "this sidecar has no app that takes events: set MESHQ_APP_PORT, or open a link that serves",
            )
        if not self.durable:
            raise refuse(Code.BAD_REQUEST, "this service takes no events: set MESHQ_DURABLE=1")
        subscription = _read(name, body)
        try:
            previous, shown = await self.subscriptions.put(subscription)
        except Conflict as why:
            return conflict(str(why))
        self.leftovers.changed()
        if previous is not None and previous.subscription.source != subscription.source:
            await self.leftovers.ended(previous, replaced=True)
        status = 202 if shown["state"] == "pending" else 201 if previous is None else 200
        answer = as_json(shown, status)
        answer.headers.append((b"Location", PATH + b"/" + name.encode()))
        return answer

    async def _delete(self, name: str) -> HttpResponse:
        try:
            if (deleted := await self.subscriptions.delete(name)) is not None:
                await self.leftovers.ended(deleted)
                return HttpResponse(204, [])
            left = await self.leftovers.remove(name)
        except RegistryAway:
            left = None
        if left:
            return conflict(
                f"no instance has {name} any more, but its queue keeps events ({left} so far): `meshq subscriptions remove` drops them"
            )
        return _none(name) if left is None else HttpResponse(204, [])


def _read(name: str, body: bytes | None) -> Subscription:
    with refusing(Code.BAD_REQUEST):
        check_name(name)
    try:
        given = json.loads((body or b"").decode())
    except (ValueError, RecursionError) as error:
        raise refuse(Code.BAD_REQUEST, f"the body is not JSON: {error}") from error
    with refusing(Code.BAD_REQUEST, "the subscription is malformed"):
        return parse(given, name)


def _none(name: str) -> HttpResponse:
    return no_such_path(f"there is no subscription called {name[:80]!r}")
