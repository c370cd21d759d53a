"""The mesh from an app's side, on asyncio: call, send, publish, watch."""

import asyncio
import math
import os
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Self, TypeVar, Unpack, overload
from weakref import WeakSet

from meshq.core.errors import Code
from meshq.core.http import Headers, HttpRequest, HttpResponse, get_header
from meshq.core.names import validate_service_name
from meshq.core.protocol.cloudevents import percent_encode
from meshq.sdk.bodies import decode
from meshq.sdk.errors import CallError, MeshError, mesh_error, parse_call_error
from meshq.sdk.events import Published, iter_batches, parse_batch_outcomes
from meshq.sdk.propagation import get_current_context, must_be_awaited
from meshq.sdk.reply import decode_response
from meshq.sdk.requests import (
    CallOptions,
    Options,
    SendOptions,
    SidecarRequestBuilder,
    build_headers_and_body,
    encode_header,
    format_duration_header,
    merge_headers,
    quote_segment,
)
from meshq.sdk.retry import Retry, call_with_retry
from meshq.sdk.ticket import Ticket
from meshq.sdk.times import Seconds, to_seconds
from meshq.sdk.transport import manager
from meshq.sdk.transport.loop_thread import retain_inherited
from meshq.sdk.transport.manager import SidecarConnection, Transport
from meshq.sdk.views import ServiceView, parse_service_view

T = TypeVar("T")

TIMEOUT_GRACE_SECONDS = 5.0
"""Seconds that the sidecar has to report a call's timeout."""
RETRY_LIMIT_GRACE_SECONDS = 0.25
"""Seconds by which that report may exceed `Retry.within`."""
MAX_CALL_SECONDS = 900.0
"""Seconds after which even a call without a timeout of its own is given up: a route policy's timeout may be long."""
SIDECAR_API_TIMEOUT_SECONDS = 15.0
"""Seconds for a request to the sidecar's own API."""
WATCH_TIMEOUT_SECONDS = 30.0
"""Seconds that one long poll of `watch` waits for a change."""
WATCH_RETRY_DELAY_SECONDS = 0.5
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
        self._sidecar = manager.resolve_sidecar_address(os.environ, url, token, health_timeout)
        self._transports: dict[asyncio.AbstractEventLoop, Transport] = {}
        self._requests = SidecarRequestBuilder(self._sidecar.token)
        _meshes.add(self)

    @property
    def url(self) -> str:
        """The sidecar's URL."""
        return self._sidecar.url

    # --- life -----------------------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        self.transport.ref_count += 1
        return self

    async def __aexit__(self, *_: object) -> None:
        self.transport.ref_count -= 1
        if self.transport.ref_count <= 0:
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
        transport = self._transports.get(loop)
        if transport is None:
            for closed_loop in [known_loop for known_loop in self._transports if known_loop.is_closed()]:
                del self._transports[closed_loop]
            transport = self._transports[loop] = Transport(self._sidecar, self._create_connection)
        return transport

    def _create_connection(self) -> SidecarConnection:
        from meshq.sdk.transport.link import LinkConnection  # a slow import, which an unused Mesh does not need

        return LinkConnection(self._sidecar)

    def _after_fork(self) -> None:
        """In a forked process: abandon the parent's connections without writing to them."""
        for loop, transport in self._transports.items():
            retain_inherited(loop, transport)
            transport.detach_after_fork()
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

    @must_be_awaited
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
        headers, encoded_body = build_headers_and_body(body, **options)
        request, inherited_key = self._requests.build_call(
            address, operation, params, headers, encoded_body, idempotency_key, retry, request_reply=True
        )
        attempt = partial(self._attempt_call, request, None if timeout is None else _to_positive_seconds(timeout))
        context = get_current_context()
        if context is not None:
            context.nested.on_call_started(inherited_key)
        try:
            response = await _run_with_retry(attempt, retry)
        except CallError as error:
            error.add_note(f"{operation} of {address}")
            raise
        finally:
            if context is not None:
                context.nested.on_call_finished()
        return decode_response(
            response, returns, is_head=request.method == b"HEAD", host=get_header(headers, b"meshq-host")
        )

    async def _attempt_call(self, request: HttpRequest, timeout: float | None, remaining: float) -> HttpResponse:
        """One attempt at a request-reply call. `remaining` is the time left for all attempts, in seconds."""
        if timeout is None:  # Meshq-Timeout would replace the route policy's timeout, which may be shorter
            return await self._request_or_raise(request, min(MAX_CALL_SECONDS, remaining))
        now = asyncio.get_running_loop().time
        attempt_deadline, retry_deadline = now() + min(timeout, remaining), now() + remaining
        if self.transport.connection is None:
            await self.transport.open(attempt_deadline - now())
        attempt_timeout = max(0.001, attempt_deadline - now())
        request_with_timeout = request._replace(
            headers=merge_headers(request.headers, [(b"Meshq-Timeout", format_duration_header(attempt_timeout))])
        )
        return await self._request_or_raise(
            request_with_timeout,
            min(attempt_timeout + TIMEOUT_GRACE_SECONDS, retry_deadline - now() + RETRY_LIMIT_GRACE_SECONDS),
        )

    async def _submit(self, request: HttpRequest, remaining: float) -> HttpResponse:
        """One attempt to pass a durable call or an event to the sidecar."""
        return await self._request_or_raise(request, min(SIDECAR_API_TIMEOUT_SECONDS, remaining))

    # --- durable calls --------------------------------------------------------------------------------------------------------

    @overload
    async def send(
        self, address: str, operation: str, body: Any = None, *, returns: type[T], **options: Unpack[SendOptions]
    ) -> Ticket[T]: ...
    @overload
    async def send(
        self, address: str, operation: str, body: Any = None, *, returns: Any = Any, **options: Unpack[SendOptions]
    ) -> Ticket[Any]: ...

    @must_be_awaited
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
        headers, encoded_body = build_headers_and_body(body, **options)
        option_headers = [(b"Meshq-Async", b"1")]  # not Prefer, which the caller may set or forward
        if delay is not None:
            option_headers.append((b"Meshq-Delay", format_duration_header(delay)))
        if callback is not None:
            option_headers.append(encode_header("Meshq-Callback", callback))
        request, _ = self._requests.build_call(
            address,
            operation,
            params,
            merge_headers(headers, option_headers),
            encoded_body,
            idempotency_key,
            retry,
            request_reply=False,
        )
        response = await _run_with_retry(partial(self._submit, request), retry)
        call_id = get_header(response.headers, b"meshq-message-id") or b""
        return Ticket(call_id.decode(), self, returns)

    @overload
    def ticket(self, call_id: str, returns: type[T]) -> Ticket[T]: ...
    @overload
    def ticket(self, call_id: str, returns: Any = Any) -> Ticket[Any]: ...
    def ticket(self, call_id: str, returns: Any = Any) -> Ticket[Any]:
        """The ticket of an earlier `send`, by its id. Every instance of this service may ask for it."""
        return Ticket(call_id, self, returns)

    # --- events ---------------------------------------------------------------------------------------------------------------

    @must_be_awaited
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
        headers, body = build_headers_and_body(data, **options)
        attributes = {"ce-id": id, "ce-type": type, "ce-source": source, "ce-subject": subject}
        option_headers = [
            encode_header(name, percent_encode(value)) for name, value in attributes.items() if value is not None
        ]
        if delay is not None:
            option_headers.append((b"Meshq-Delay", format_duration_header(delay)))
        request = self._requests.build_event(
            event, merge_headers(headers, option_headers), body, idempotency_key, retry
        )
        return Published.from_response(await _run_with_retry(partial(self._submit, request), retry))

    @must_be_awaited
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
        outcomes: list[Published] = []
        batch_error: MeshError | None = None
        async for batch in iter_batches(events, key, id):
            if batch_error is None:
                try:
                    outcomes += await self._publish_batch(event, batch.body)
                    continue
                except MeshError as error:
                    batch_error = error  # later batches are not sent: they would overtake this one
            outcomes += [Published("", None, batch_error)] * batch.size
        first_error = next((outcome.problem for outcome in outcomes if outcome.problem is not None), None)
        if first_error is not None and not partial:
            first_error.fields["published"] = sum(outcome.problem is None for outcome in outcomes)
            raise first_error
        return outcomes

    async def _publish_batch(self, event: str, body: bytes) -> list[Published]:
        """Raises MeshError if the whole batch failed."""
        headers: Headers = [(b"Content-Type", b"application/cloudevents-batch+json")]
        response = await self.transport.request(
            self._requests.build_event(event, headers, body, None, None), MAX_CALL_SECONDS
        )
        outcomes = parse_batch_outcomes(response)
        if outcomes is None:
            detail = f"the sidecar answered {response.status} to a batch"
            raise parse_call_error(response) or mesh_error(Code.BAD_GATEWAY, detail)
        return outcomes

    # --- who is there ---------------------------------------------------------------------------------------------------------

    async def services(self) -> list[ServiceView]:
        """Every service of the mesh, as the sidecar last saw it. Raises MeshError."""
        response = await self._request_or_raise(self._requests.build_request("GET", b"/v1/services", [], None))
        return [
            parse_service_view(raw_service, response) for raw_service in decode(response.body, "application/json", list)
        ]

    async def service(self, name: str) -> ServiceView:
        """One service, as the sidecar last saw it.

        Raises:
            Problem: `unknown-service`.
            ValueError: the name is malformed.
        """
        return await self._fetch_service(validate_service_name(name), b"")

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
        validate_service_name(service)
        previous: ServiceView | None = None
        while True:
            query = b"" if previous is None else b"?wait=%ds&index=%d" % (WATCH_TIMEOUT_SECONDS, previous.index)
            try:
                view = await self._fetch_service(service, query)
            except CallError as problem:
                if problem.status < 500 and problem.code not in _TRANSIENT_WATCH_CODES:
                    raise
                await asyncio.sleep(problem.retry_after or WATCH_RETRY_DELAY_SECONDS)
                continue
            if previous is None or view.versions != previous.versions:
                yield view
            previous = view

    async def _fetch_service(self, name: str, query: bytes) -> ServiceView:
        request = self._requests.build_request("GET", b"/v1/services/" + quote_segment(name) + query, [], None)
        response = await self._request_or_raise(request, WATCH_TIMEOUT_SECONDS + SIDECAR_API_TIMEOUT_SECONDS)
        return parse_service_view(decode(response.body, "application/json", dict), response)

    # --- this instance --------------------------------------------------------------------------------------------------------

    async def self(self) -> dict[str, Any]:
        """This instance's state, capacity and checks, from `GET /v1/self`. Raises MeshError."""
        status = await self.api_request("GET", "/v1/self")
        return status if isinstance(status, dict) else {}

    async def describe(self, *, metadata: Mapping[str, str] | None = None, capacity: int | None = None) -> None:
        """Set this instance's metadata, or how many messages it gets at once (at most MESHQ_APP_CONCURRENCY; 0:
        nothing). Raises MeshError."""
        body: dict[str, Any] = {} if metadata is None else {"metadata": dict(metadata)}
        await self.api_request("PATCH", "/v1/self", body if capacity is None else {**body, "capacity": capacity})

    async def pause(self, reason: str = "", *, duration: Seconds | None = None) -> None:
        """Take no messages, for `duration` or until `resume`. Running handlers go on. Raises MeshError."""
        body = (
            {"reason": reason}
            if duration is None
            else {"reason": reason, "for": f"{to_seconds(duration) * 1000:.0f}ms"}
        )
        await self.api_request("POST", "/v1/self/pause", body)

    async def resume(self) -> None:
        """Take messages again. Raises MeshError."""
        await self.api_request("POST", "/v1/self/resume")

    async def drain(self) -> None:
        """Take no more messages until the sidecar ends. Call this before the pod stops. Raises MeshError."""
        await self.api_request("POST", "/v1/self/drain")

    async def api_request(self, method: str, path: str, body: Any = None) -> Any:
        """A request to the sidecar's own API, `/v1/...`, which may change the sidecar. Returns the decoded answer.
        Raises CallError."""
        headers, encoded_body = build_headers_and_body(body)
        headers.append((b"Meshq-Api", b"1"))
        return decode_response(
            await self._request_or_raise(self._requests.build_request(method, path.encode(), headers, encoded_body)),
            Any,
        )

    async def api_get(self, path: str) -> HttpResponse:
        """GET a path of the sidecar's own API, and return the response whatever its status. Raises MeshError if no
        response comes."""
        return await self.transport.request(
            self._requests.build_request("GET", path.encode(), [], None), SIDECAR_API_TIMEOUT_SECONDS
        )

    async def _request_or_raise(
        self, request: HttpRequest, timeout: float = SIDECAR_API_TIMEOUT_SECONDS
    ) -> HttpResponse:
        """Raises CallError for a status of 400 or more."""
        response = await self.transport.request(request, timeout)
        if (error := parse_call_error(response)) is not None:
            raise error
        return response


_meshes: WeakSet[Mesh] = WeakSet()


def _reset_after_fork() -> None:
    for mesh in _meshes:
        mesh._after_fork()


# At the fork, not at the next use of a Mesh: by then the child may have reused its sockets' descriptors.
os.register_at_fork(after_in_child=_reset_after_fork)


def _run_with_retry(
    attempt: Callable[[float], Awaitable[HttpResponse]], retry: Retry | None
) -> Awaitable[HttpResponse]:
    return attempt(math.inf) if retry is None else call_with_retry(attempt, retry)


def _to_positive_seconds(timeout: Seconds) -> float:
    value = to_seconds(timeout)
    if not value:
        raise ValueError("a timeout of 0 s: nobody can answer in that")
    return value


_TRANSIENT_WATCH_CODES = frozenset({Code.UNKNOWN_SERVICE.value, Code.OVERLOADED.value})
"""Transient errors, which `watch` waits out."""
