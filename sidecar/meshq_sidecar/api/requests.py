"""`/v1/requests/<id>`: the outcome of a durable call, and its cancellation.

The store is shared by all instances of the service. This sidecar tells it of accepted calls in groups, a moment later,
so that no call waits for the store. While the store is away, the sidecar still knows its own calls."""

import asyncio
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable
from itertools import islice
from typing import Any

from meshq.core.delivery.results import CANCELLED, as_result
from meshq.core.errors import Code, Problem
from meshq.core.http import Carried, HttpResponse, as_json, conflict, method_not_allowed, problem
from meshq.core.protocol.message import DecodeError, Fault, Response, decode, encode_fault, is_id
from meshq.core.registry.views import timestamp
from meshq.interfaces import Exchange, LastTry, RequestRecord, Store, StoreAway
from meshq.tasks import Tasks

logger = logging.getLogger(__name__)

PATH = b"/v1/requests/"
MAX_UNTOLD = 100_000
"""The most calls that wait to be recorded in the store. Beyond this number the oldest are forgotten."""
MAX_TOLD = 10_000
"""How many recorded calls the sidecar still remembers, because a store can lose data."""
KEPT = 14 * 24 * 3600.0
"""Seconds for which the store remembers a call without a result: longer than the longest delay and all retries."""
MARK_EVERY = 0.05
MARK_AGAIN = 1.0
"""Seconds between two groups: normally, and after the store was away."""
LOOK_AGAIN = 0.1
"""Seconds after which the sidecar asks the store again for an unknown call, which another instance may just have
accepted."""
MARKED_AT_ONCE = 1000
READ_AT_ONCE = 16
"""The most concurrent reads of outcomes. Each may be megabytes large, and at a gateway outside clients ask for them."""


class Requests:
    """Before a DELETE reaches this class, its sender's right to change the sidecar has been checked."""

    def __init__(self, store: Store, service: str) -> None:
        self._store = store
        self._service = service
        self._untold: OrderedDict[str, str] = OrderedDict()
        """Id of the call -> the called service."""
        self._told: OrderedDict[str, str] = OrderedDict()
        self._reading = asyncio.Semaphore(READ_AT_ONCE)
        self._marking = False
        self._tasks = Tasks()

    async def close(self) -> None:
        """Tell the store of the calls that it does not know yet."""
        self._marking = True  # so that no new task begins
        await self._tasks.close()
        while self._untold and await self._mark_some():
            pass

    def accepted(self, ident: str, called: str) -> None:
        self._untold[ident] = called
        if len(self._untold) > MAX_UNTOLD:
            self._untold.popitem(last=False)
        if not self._marking:
            self._marking = True
            self._tasks.start(self._mark(), "mark accepted requests")

    def called(self, ident: str) -> str:
        """The service that a call went to; "" if this sidecar did not accept the call."""
        return self._untold.get(ident) or self._told.get(ident, "")

    def handle(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        method = exchange.request.method
        ident = target.partition(b"?")[0][len(PATH) :].decode("latin-1")
        if method not in (b"GET", b"HEAD", b"DELETE"):
            exchange.respond(method_not_allowed(b"GET, HEAD, DELETE", "send GET for a request, or DELETE to cancel it"))
        elif not is_id(ident):
            exchange.respond(_unknown(ident))
        else:
            answer = self._cancel(ident) if method == b"DELETE" else self.outcome(ident)
            self._tasks.start(self._respond(exchange, ident, answer), "answer about a request")

    async def _respond(self, exchange: Exchange, ident: str, answer: Awaitable[HttpResponse]) -> None:
        try:
            response = await answer
        except StoreAway as away:
            detail = f"the outcomes of requests are stored in the registry's server, which does not answer: {away}"
            response = Problem(Code.UNAVAILABLE, detail).as_response()
        except DecodeError as error:
            response = Problem(Code.BAD_GATEWAY, f"the stored result cannot be decoded: {error}").as_response()
        response.headers.append((b"Meshq-Message-Id", ident.encode()))
        exchange.respond(response)

    async def _look(self, ident: str) -> RequestRecord | None:
        record = await self._read(ident)
        if record is None and not self.called(ident):
            await asyncio.sleep(LOOK_AGAIN)
            record = await self._read(ident)
        return record

    async def _read(self, ident: str) -> RequestRecord | None:
        async with self._reading:
            return await self._store.request(self._service, ident)

    async def outcome(self, ident: str) -> HttpResponse:
        """The answer to a GET. Raises StoreAway."""
        try:
            record = await self._look(ident)
            # An operator may have replayed a failed call.
            goes_on = record is not None and (not _over(record) or _failed(record))
            tried = await self._store.last_try(record.called, ident) if record is not None and goes_on else None
        except StoreAway:
            if self.called(ident):
                return _pending(ident)
            raise
        if record is None:
            return _pending(ident) if self.called(ident) else _unknown(ident)
        if tried is not None or not _over(record):
            return _pending(ident, tried)
        self._told.pop(ident, None)
        if record.expired:
            return problem(410, "Gone", "its result was kept for an hour and is deleted", Code.ANSWER_NOT_KEPT)
        if record.status is not None:
            return _not_kept(record.status)
        assert record.result is not None
        return _answer(record.result)

    async def _cancel(self, ident: str) -> HttpResponse:
        record = await self._look(ident)
        called = self.called(ident) if record is None else record.called
        if not called:
            return _unknown(ident)
        if record is not None and _over(record):
            if record.result is not None and _stored(record.result).failed == CANCELLED:
                return HttpResponse(204, [])
            return conflict("the request is finished and cannot be cancelled")
        if not await self._store.cancel(called, ident):
            return conflict(f"{called} has started the request, which can no longer be cancelled")
        # A cancellation is stored as a result, so that later requests see it.
        fault = Fault(ident, Code.UNAVAILABLE, "it was cancelled before it started", False, failed=CANCELLED)
        await self._store.completed(self._service, ident, called, encode_fault(fault), 410)
        return HttpResponse(204, [])

    async def _mark(self) -> None:
        try:
            while self._untold:
                told = await self._mark_some()
                await asyncio.sleep(MARK_EVERY if told else MARK_AGAIN)
        finally:
            self._marking = False

    async def _mark_some(self) -> bool:
        """Returns False if the store is away."""
        some = dict(islice(self._untold.items(), MARKED_AT_ONCE))
        by_service: defaultdict[str, list[str]] = defaultdict(list)
        for ident, called in some.items():
            by_service[called].append(ident)
        try:
            for called, idents in by_service.items():
                await self._store.accepted(self._service, called, idents, KEPT)
        except StoreAway as away:
            logger.debug("the store was not told of accepted requests: %s", away)
            return False
        for ident, called in some.items():
            self._untold.pop(ident, None)
            self._told[ident] = called
        while len(self._told) > MAX_TOLD:
            self._told.popitem(last=False)
        return True


def _over(record: RequestRecord) -> bool:
    return record.expired or record.result is not None or record.status is not None


def _failed(record: RequestRecord) -> bool:
    """Whether its message became a dead letter."""
    if record.result is not None:
        return _stored(record.result).failed not in ("", CANCELLED)
    return record.status is not None and record.status >= 400


def _stored(result: bytes) -> Response | Fault:
    (message,) = decode(result)
    assert isinstance(message, Response | Fault)
    return message


def _answer(result: bytes) -> HttpResponse:
    message = _stored(result)
    if message.failed == CANCELLED:
        response = problem(410, "Gone", "it was cancelled before it started")
        response.headers.append((b"Meshq-Request-Status", b"failed"))
        response.headers.append((b"Meshq-Request-Reason", CANCELLED.encode()))
        return response
    return as_result(message, "GET")


def _not_kept(status: int) -> HttpResponse:
    detail = f"the app answered {status}, but the answer was too large to store, or there was no room for it"
    response = Problem(Code.ANSWER_NOT_KEPT, detail).as_response()
    # A message that the app answered with 400 or above is dead.
    response.headers.append((b"Meshq-Request-Status", b"failed" if status >= 400 else b"done"))
    response.headers.append((b"Meshq-Request-Code", b"%d" % status))
    return response


def _pending(ident: str, tried: LastTry | None = None) -> HttpResponse:
    """`tried` is the last attempt, if another one follows."""
    body: dict[str, Any] = {"id": ident, "status": "pending"}
    if tried is not None:
        body |= {"attempt": tried.attempt, "lastStatus": tried.status, "nextAt": timestamp(tried.next_ms)}
    response = as_json(body, 202)
    response.headers.extend([(b"Retry-After", b"1"), (b"Meshq-Request-Status", b"pending")])
    return response


def _unknown(ident: str) -> HttpResponse:
    return problem(
        404, "No such request", f"there is no durable request {ident[:64]!r} of this service, or it is forgotten"
    )
