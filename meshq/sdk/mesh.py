"""The mesh from an app's side, on asyncio: call, send, publish, watch."""

import asyncio
import math
import os
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Self, TypeVar, Unpack, overload
from weakref import WeakSet

from meshq.core.errors import Code
from meshq.core.http import Headers, HttpRequest, HttpResponse, header
from meshq.core.names import check_service
from meshq.core.protocol.cloudevents import percent_encoded
from meshq.sdk.bodies import decode
from meshq.sdk.errors import CallError, MeshError, error_of, mesh_error
from meshq.sdk.events import Published, batches, fates
from meshq.sdk.propagation import current, owed
from meshq.sdk.reply import as_answer
from meshq.sdk.requests import (
    CallOptions,
    Options,
    SendOptions,
    SidecarRequests,
    compose,
    duration,
    field,
    merge_headers,
    segment,
)
from meshq.sdk.retry import Retry, retrying
from meshq.sdk.ticket import Ticket
from meshq.sdk.times import Seconds, seconds
from meshq.sdk.transport import manager as reaching
from meshq.sdk.transport.loop_thread import keep_inherited
from meshq.sdk.transport.manager import SidecarConnection, Transport
from meshq.sdk.views import ServiceView, view_of

T = TypeVar("T")

GRACE = 5.0
"""Seconds that the sidecar has to report a call's timeout."""
FINAL_GRACE = 0.25
"""Seconds by which that report may exceed `Retry.within`."""
LONGEST = 900.0
"""Seconds after which even a call without a timeout of its own is given up: a route policy's timeout may be long."""
OWN = 15.0
"""Seconds for a request to the sidecar's own API."""
WATCH = 30.0
"""Seconds that one long poll of `watch` waits for a change."""
AGAIN = 0.5
"""Seconds before `watch` repeats a failed poll."""


class Mesh:
    """The mesh, through the sidecar beside this app.

    A Mesh connects on first use, over the link, and waits for a sidecar that has not started yet. Safe to share between
    tasks; each event loop and each forked process gets its own connection. It is closed by `close`, at the end of the
    last `async with`, or with the event loop.

    Args:
        url: where the sidecar is; default: MESHQ_URL, else http://127.0.0.1:3600.
        token: the sidecar's MESHQ_API_TOKEN; default: MESHQ_TOKEN.
        health_timeout: how long to wait for a sidecar; default: MESHQ_HEALTH_TIMEOUT, else 60 s.

    Raises:
        ValueError: a setting is malformed.

    Example:
        >>> mesh = Mesh("http://127.0.0.1:3600")
        >>> mesh.url
        'http://127.0.0.1:3600'
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        token: str | None = None,
        health_timeout: Seconds | None = None,
    ) -> None:
        self.reach = reaching.read_reach(os.environ, url, token, health_timeout)
        self._transports: dict[asyncio.AbstractEventLoop, Transport] = {}
        self._requests = SidecarRequests(self.reach.token)
        _all.add(self)

    @property
    def url(self) -> str:
        """The sidecar's URL."""
        return self.reach.url

    # --- life -----------------------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        self.transport.users += 1
        return self

    async def __aexit__(self, *_: object) -> None:
        self.transport.users -= 1
        if self.transport.users <= 0:
            await self.close()

    async def ready(self) -> None:
        """Wait until the sidecar answers, at most MESHQ_HEALTH_TIMEOUT. Optional; it finds a wrong URL early.

        Raises:
            MeshError: `unavailable`.
        """
        await self.transport.open()

    async def close(self) -> None:
        """Close the connections of this event loop; open calls get one more second for their answers. A later call
        opens new connections."""
        transport = self._transports.pop(asyncio.get_running_loop(), None)
        if transport is not None:
            await transport.close()

    @property
    def transport(self) -> Transport:
        """The transport of the running event loop."""
        loop = asyncio.get_running_loop()
        found = self._transports.get(loop)
        if found is None:
            for ended in [each for each in self._transports if each.is_closed()]:
                del self._transports[ended]
            found = self._transports[loop] = Transport(self.reach, self._new_way)
        return found

    def _new_way(self) -> SidecarConnection:
        from meshq.sdk.transport.link import LinkWay  # a slow import, which an unused Mesh does not need

        return LinkWay(self.reach)

    def let_go(self) -> None:
        """In a forked process: abandon the parent's connections without writing to them."""
        for loop, transport in self._transports.items():
            keep_inherited(loop, transport)
            transport.let_go()
        self._transports = {}

    # --- calls ----------------------------------------------------------------------------------------------------------------

    @overload
    async def call(
        self, address: str, operation: str, body: Any = None, *, returns: type[T], **options: Unpack[CallOptions]
    ) -> T: ...
    @overload
    async def call(
        self, address: str, operation: str, body: Any = None, *, returns: Any = Any, **options: Unpack[CallOptions]
    ) -> Any: ...

    @owed
    async def call(
        self,
        address: str,
        operation: str,
        body: Any = None,
        *,
        returns: Any = Any,
        params: Mapping[str, object] | None = None,
        timeout: Seconds | None = None,
        idempotency_key: str | None = None,
        retry: Retry | None = None,
        **options: Unpack[Options],
    ) -> Any:
        """Call a service, wait for its answer, and return the answer's body as `returns`.

        Args:
            address: `orders`, `orders@2`, `orders@^2.1`.
            operation: `POST /create`, `GET /orders/{id}`; without a method GET.
            body: a pydantic model, a dataclass, a JSON value, bytes or str.
            returns: the type of the answer: a model, a dataclass, `list[Order]`, bytes, str, None, or `Reply` for its
                status and fields as well; default: by content type (JSON and msgpack as values, text as str, else bytes).
            params: values for the path's parameters, by name; the others go into the query.
            timeout: how long to wait for each attempt, including for the sidecar to start; default: the route policy's,
                else 30 s. The running handler's deadline bounds it.
            idempotency_key: calls with the same key and operation are handled once, and all get the first answer. In
                the handler of a repeatable message, calls that change something get a key automatically; "" sends no
                key. A call with an automatic key is processed again if its stored response is not available.
            retry: try again, as `retryable` and `Retry-After` allow. `Retry.within` limits all attempts together. A call
                that changes something then gets an idempotency key.
            key, deadline, priority, headers, content_type: see `Options`.

        Raises:
            AppError: the app answered 400 or more, or its answer does not match `returns` (`invalid`).
            MeshError: the mesh refused or could not deliver the call; with `bad-gateway` the outcome is unknown.
            TimeoutError: there is no answer in time.
            TypeError, ValueError: an argument is malformed, or the body cannot be encoded in its content type.

        Example::

            receipt = await mesh.call("orders@^2", "POST /create", order, returns=Receipt, timeout=2)
            order = await mesh.call("orders", "GET /orders/{id}", params={"id": 7}, returns=Order)
        """
        given, sent = compose(body, **options)
        request, nested = self._requests.to_service(
            address, operation, params, given, sent, idempotency_key, retry, waited=True
        )
        ask = partial(self._ask, request, None if timeout is None else _positive(timeout))
        handled = current()
        if handled is not None:
            handled.nested.asks(nested)
        try:
            response = await _until_good(ask, retry)
        except CallError as error:
            error.add_note(f"{operation} of {address}")
            raise
        finally:
            if handled is not None:
                handled.nested.answered()
        return as_answer(response, returns, is_head=request.method == b"HEAD", host=header(given, b"meshq-host"))

    async def _ask(self, request: HttpRequest, timeout: float | None, remaining: float) -> HttpResponse:
        """One attempt at a request-reply call. `remaining` is the time left for all attempts, in seconds."""
        if timeout is None:  # Meshq-Timeout would replace the route policy's timeout, which may be shorter
            return await self._good_answer(request, min(LONGEST, remaining))
        now = asyncio.get_running_loop().time
        until, ends_at = now() + min(timeout, remaining), now() + remaining
        if self.transport.way is None:
            await self.transport.open(until - now())
        left = max(0.001, until - now())
        timed = request._replace(headers=merge_headers(request.headers, [(b"Meshq-Timeout", duration(left))]))
        return await self._good_answer(timed, min(left + GRACE, ends_at - now() + FINAL_GRACE))

    async def _submit(self, request: HttpRequest, remaining: float) -> HttpResponse:
        """One attempt to pass a durable call or an event to the sidecar."""
        return await self._good_answer(request, min(OWN, remaining))

    # --- durable calls --------------------------------------------------------------------------------------------------------

    @overload
    async def send(
        self, address: str, operation: str, body: Any = None, *, returns: type[T], **options: Unpack[SendOptions]
    ) -> Ticket[T]: ...
    @overload
    async def send(
        self, address: str, operation: str, body: Any = None, *, returns: Any = Any, **options: Unpack[SendOptions]
    ) -> Ticket[Any]: ...

    @owed
    async def send(
        self,
        address: str,
        operation: str,
        body: Any = None,
        *,
        returns: Any = Any,
        params: Mapping[str, object] | None = None,
        delay: Seconds | None = None,
        callback: str | None = None,
        idempotency_key: str | None = None,
        retry: Retry | None = None,
        **options: Unpack[Options],
    ) -> Ticket[Any]:
        """Call a service durably, without waiting for the answer. Once this returns, the call is at the broker (or on
        the sidecar's disk), and is retried until it succeeds or becomes a dead letter. For a plain AMQP worker (the
        sidecar's MESHQ_CALL) the mesh only delivers the message, and keeps no result for the ticket.

        Args: as for `call`, and
            returns: the type of `Ticket.result`.
            delay: how long to hold the call back, up to 12 days.
            callback: a path of this app, to which the result is posted, durably.

        Raises:
            MeshError: the call was not accepted; with `bad-gateway` it may have been.
            TypeError, ValueError: as `call`.

        Example::

            ticket = await mesh.send("orders", "POST /create", order, idempotency_key="o-1", returns=Receipt)
        """
        given, sent = compose(body, **options)
        explicit = [(b"Meshq-Async", b"1")]  # not Prefer, which the caller may set or forward
        if delay is not None:
            explicit.append((b"Meshq-Delay", duration(delay)))
        if callback is not None:
            explicit.append(field("Meshq-Callback", callback))
        request, _ = self._requests.to_service(
            address, operation, params, merge_headers(given, explicit), sent, idempotency_key, retry, waited=False
        )
        response = await _until_good(partial(self._submit, request), retry)
        ident = header(response.headers, b"meshq-message-id") or b""
        return Ticket(ident.decode(), self, returns)

    @overload
    def ticket(self, ident: str, returns: type[T]) -> Ticket[T]: ...
    @overload
    def ticket(self, ident: str, returns: Any = Any) -> Ticket[Any]: ...
    def ticket(self, ident: str, returns: Any = Any) -> Ticket[Any]:
        """The ticket of an earlier `send`, by its id. Every instance of this service may ask for it."""
        return Ticket(ident, self, returns)

    # --- events ---------------------------------------------------------------------------------------------------------------

    @owed
    async def publish(
        self,
        event: str,
        data: Any = None,
        *,
        id: str | None = None,
        type: str | None = None,
        source: str | None = None,
        subject: str | None = None,
        delay: Seconds | None = None,
        idempotency_key: str | None = None,
        retry: Retry | None = None,
        **options: Unpack[Options],
    ) -> Published:
        """Publish an event, durably.

        Args:
            event: `payments.settled`, `payments.settled@2`.
            data: as the body of `call`.
            id, type, source, subject: CloudEvents attributes; the sidecar fills in missing ones.
            idempotency_key: each subscriber handles events with the same key once. In the handler of a repeatable
                message, the event gets a key automatically; "" sends no key.
            delay, retry, key, deadline, priority, headers, content_type: as for `send`.

        Raises:
            MeshError: the event was not accepted; with `bad-gateway` it may have been.
            TypeError, ValueError: as `call`.

        Example::

            await mesh.publish("payments.settled@1", settled, key=settled.customer)
        """
        given, body = compose(data, **options)
        attributes = {"ce-id": id, "ce-type": type, "ce-source": source, "ce-subject": subject}
        explicit = [field(name, percent_encoded(value)) for name, value in attributes.items() if value is not None]
        if delay is not None:
            explicit.append((b"Meshq-Delay", duration(delay)))
        request = self._requests.event(event, merge_headers(given, explicit), body, idempotency_key, retry)
        return Published.of(await _until_good(partial(self._submit, request), retry))

    @owed
    async def publish_many(
        self,
        event: str,
        events: Iterable[Any] | AsyncIterable[Any],
        *,
        key: Callable[[Any], str] | None = None,
        id: Callable[[Any], str] | None = None,
        partial: bool = False,
    ) -> list[Published]:
        """Publish many events of one name, in order and in batches; a generator is read as the batches are sent. If the
        running handler's message is repeated, each subscriber still handles each event once.

        Args:
            event: as for `publish`.
            events: the data of each event.
            key, id: functions that return an event's ordering key, and its CloudEvents id.
            partial: return instead of raising if some events were refused; see `Published.problem`.

        Returns:
            The outcome of each event, in order.

        Raises:
            MeshError: the first refusal, unless `partial`; its `fields["published"]` counts the accepted events.
            TypeError: an event's data cannot be encoded as JSON; earlier events may have been published.

        Example::

            await mesh.publish_many("payments.settled@1", events, key=lambda event: event.customer)
        """
        found: list[Published] = []
        away: MeshError | None = None
        async for batch in batches(events, key, id):
            if away is None:
                try:
                    found += await self._publish_batch(event, batch.body)
                    continue
                except MeshError as error:
                    away = error  # later batches are not sent: they would overtake this one
            found += [Published("", None, away)] * batch.size
        refused = next((each.problem for each in found if each.problem is not None), None)
        if refused is not None and not partial:
            refused.fields["published"] = sum(each.problem is None for each in found)
            raise refused
        return found

    async def _publish_batch(self, event: str, body: bytes) -> list[Published]:
        """Raises MeshError if the whole batch failed."""
        given: Headers = [(b"Content-Type", b"application/cloudevents-batch+json")]
        response = await self.transport.ask(self._requests.event(event, given, body, None, None), LONGEST)
        told = fates(response)
        if told is None:
            detail = f"the sidecar answered {response.status} to a batch"
            raise error_of(response) or mesh_error(Code.BAD_GATEWAY, detail)
        return told

    # --- who is there ---------------------------------------------------------------------------------------------------------

    async def services(self) -> list[ServiceView]:
        """Every service of the mesh, as the sidecar last saw it. Raises MeshError."""
        response = await self._good_answer(self._requests.to_sidecar("GET", b"/v1/services", [], None))
        return [view_of(each, response) for each in decode(response.body, "application/json", list)]

    async def service(self, name: str) -> ServiceView:
        """One service, as the sidecar last saw it.

        Raises:
            Problem: `unknown-service`.
            ValueError: the name is malformed.
        """
        return await self._look(check_service(name), b"")

    async def watch(self, service: str) -> AsyncGenerator[ServiceView, None]:
        """Yields the service now, and again after every change. Waits for a service that is not known yet, and while
        the sidecar or the registry is away. Ends when the caller leaves the loop.

        Raises:
            Problem: the sidecar answers with a permanent error.
            ValueError: the name is malformed.

        Example::

            async for orders in mesh.watch("orders"):
                print(orders.ready)
        """
        check_service(service)
        last: ServiceView | None = None
        while True:
            query = b"" if last is None else b"?wait=%ds&index=%d" % (WATCH, last.index)
            try:
                found = await self._look(service, query)
            except CallError as problem:
                if problem.status < 500 and problem.code not in _NOT_YET:
                    raise
                await asyncio.sleep(problem.retry_after or AGAIN)
                continue
            if last is None or found.versions != last.versions:
                yield found
            last = found

    async def _look(self, name: str, query: bytes) -> ServiceView:
        request = self._requests.to_sidecar("GET", b"/v1/services/" + segment(name) + query, [], None)
        response = await self._good_answer(request, WATCH + OWN)
        return view_of(decode(response.body, "application/json", dict), response)

    # --- this instance --------------------------------------------------------------------------------------------------------

    async def self(self) -> dict[str, Any]:
        """This instance's state, capacity and checks, from `GET /v1/self`. Raises MeshError."""
        found = await self.ask("GET", "/v1/self")
        return found if isinstance(found, dict) else {}

    async def describe(self, *, metadata: Mapping[str, str] | None = None, capacity: int | None = None) -> None:
        """Set this instance's metadata, or how many messages it gets at once (at most MESHQ_APP_CONCURRENCY; 0:
        nothing). Raises MeshError."""
        said: dict[str, Any] = {} if metadata is None else {"metadata": dict(metadata)}
        await self.ask("PATCH", "/v1/self", said if capacity is None else {**said, "capacity": capacity})

    async def pause(self, reason: str = "", *, duration: Seconds | None = None) -> None:
        """Take no messages, for `duration` or until `resume`. Running handlers go on. Raises MeshError."""
        said = (
            {"reason": reason} if duration is None else {"reason": reason, "for": f"{seconds(duration) * 1000:.0f}ms"}
        )
        await self.ask("POST", "/v1/self/pause", said)

    async def resume(self) -> None:
        """Take messages again. Raises MeshError."""
        await self.ask("POST", "/v1/self/resume")

    async def drain(self) -> None:
        """Take no more messages until the sidecar ends. Call this before the pod stops. Raises MeshError."""
        await self.ask("POST", "/v1/self/drain")

    async def ask(self, method: str, path: str, body: Any = None) -> Any:
        """A request to the sidecar's own API, `/v1/...`, which may change the sidecar. Returns the decoded answer.
        Raises CallError."""
        given, sent = compose(body)
        given.append((b"Meshq-Api", b"1"))
        return as_answer(await self._good_answer(self._requests.to_sidecar(method, path.encode(), given, sent)), Any)

    async def look(self, path: str) -> HttpResponse:
        """GET a path of the sidecar's own API, and return the response whatever its status. Raises MeshError if no
        response comes."""
        return await self.transport.ask(self._requests.to_sidecar("GET", path.encode(), [], None), OWN)

    async def _good_answer(self, request: HttpRequest, timeout: float = OWN) -> HttpResponse:
        """Raises CallError for a status of 400 or more."""
        response = await self.transport.ask(request, timeout)
        if (error := error_of(response)) is not None:
            raise error
        return response


_all: WeakSet[Mesh] = WeakSet()


def _let_go() -> None:
    for each in _all:
        each.let_go()


# At the fork, not at the next use of a Mesh: by then the child may have reused its sockets' descriptors.
os.register_at_fork(after_in_child=_let_go)


def _until_good(ask: Callable[[float], Awaitable[HttpResponse]], retry: Retry | None) -> Awaitable[HttpResponse]:
    return ask(math.inf) if retry is None else retrying(ask, retry)


def _positive(timeout: Seconds) -> float:
    found = seconds(timeout)
    if not found:
        raise ValueError("a timeout of 0 s: nobody can answer in that")
    return found


_NOT_YET = frozenset({Code.UNKNOWN_SERVICE.value, Code.OVERLOADED.value})
"""Transient errors, which `watch` waits out."""
