"""`Service`: a FastAPI application that also handles events, and that the sidecar reaches over the link.

A request arrives in one of two ways:

- Over the link, the connection that `meshq.sdk.server` opens to the sidecar. Its scope has `LINK_SCOPE_KEY`. Only the
  sidecar can send such a request, so its `Meshq-*` headers are trusted.
- On the app port, if an ASGI server such as uvicorn runs the Service. Any client may reach that port, so the request is
  authenticated first.

Events are ordinary requests: the sidecar posts them to `EVENTS_PATH` plus the subscription's name, and `Service.on`
adds a route for that path.
"""

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from datetime import datetime
from functools import partial
from hmac import compare_digest
from pathlib import Path
from typing import Annotated, Any, Literal, NoReturn, Self, overload

from fastapi import APIRouter, Depends, FastAPI, Request, Response, params
from starlette.middleware.body_limit import MAX_BODY_SIZE_SCOPE_KEY
from starlette.requests import HTTPConnection
from starlette.routing import BaseRoute, Match
from starlette.types import Message, Receive, Scope, Send

from meshq.core.http.messages import get_header
from meshq.core.names import format_topic, parse_event, parse_version, validate_namespace, validate_service_name
from meshq.core.parsing.secrets import parse_token
from meshq.core.subscriptions.model import SubscriptionMode
from meshq.core.subscriptions.parser import parse_pattern, parse_replay_start, validate_subscription_name
from meshq.core.subscriptions.records import EVENTS_PATH
from meshq.sdk import context, server
from meshq.sdk.asgi import LINK_SCOPE_KEY, UPLOAD_SCOPE_KEY, cancel_on_disconnect
from meshq.sdk.binary_routes import BinaryRoute, adapt_router, check_parameters
from meshq.sdk.endpoints import (
    BodylessHandlerDecorator,
    Function,
    HandlerDecorator,
    build_operation_endpoint,
    build_response_model,
)
from meshq.sdk.errors import Problem, build_handler_failure, get_intended_problem
from meshq.sdk.mesh import Mesh
from meshq.sdk.middleware import CONTEXT_SCOPE_KEY, call_in_context, problem_response, respond_to_waits
from meshq.sdk.operation import Operation, parse_operation
from meshq.sdk.raw_bodies import RAW_BODY_SCOPE_KEY, find_form_problem
from meshq.sdk.route_options import RouteRetry, parse_route_options, to_fastapi_options
from meshq.sdk.streaming import MAX_BUFFERED_BYTES
from meshq.sdk.subscriptions import (
    EventHandler,
    Subscription,
    Upgrade,
    plan_subscriptions,
)
from meshq.sdk.times import Seconds
from meshq.sdk.transport.temporary_files import MAX_TEMPORARY_FILE_BYTES

logger = logging.getLogger(__name__)

ModeName = Literal["shared", "broadcast", "ordered", "exclusive", "replay"]


async def _get_context(request: HTTPConnection) -> Any:
    if CONTEXT_SCOPE_KEY not in request.scope:
        raise RuntimeError("Context is available only in a meshq.Service, or in an application served by meshq.run")
    return request.scope[CONTEXT_SCOPE_KEY]


Context = Annotated[context.Context, Depends(_get_context)]
"""Annotate a parameter of a handler or dependency with this to receive the context of the message."""
SyncContext = Annotated[context.SyncContext, Depends(_get_context)]
"""`Context` for a synchronous function. For type checkers, its `mesh` is a `SyncMesh`."""


class Service(FastAPI):
    """A FastAPI application with event handlers, which is served over the link to its sidecar.

    Routes, routers, dependencies, middleware, exception handlers and the OpenAPI document are FastAPI's own.
    Unlike in FastAPI, a JSON body needs no JSON content type, and each synchronous handler gets its own thread, up to
    the sidecar's MESHQ_APP_CONCURRENCY. A handler that forgets to await a call fails, and its dependencies roll back.

    A parameter of type `bytes` receives the raw body. One of type `pathlib.Path` receives it as a file, in a temporary
    directory that is deleted after the response. A handler can return bytes, a `Path` or an open binary file, whose
    content is sent as `application/octet-stream`. A `Path` that would come from the query raises `TypeError`, unless it
    is declared with `Query()`.

    A parameter's type must be defined before its handler, unless a dependency fills the parameter.

    Set MESHQ_APP_CONCURRENCY on the sidecar: without it, slow jobs and events run one at a time.

    Args:
        name: The service name, as in the sidecar's MESHQ_SERVICE.
        version: The SemVer version in the OpenAPI document. Callers are routed by the sidecar's MESHQ_SERVICE_VERSION;
            a warning is logged if the two differ.
        mesh: The client for the handlers' calls, which also locates the sidecar. Default: a new `Mesh`.
        **options: Any other argument of `FastAPI`, such as `lifespan` or `dependencies`. The dependencies also guard
            `/openapi.json` and `/docs`.

    Raises:
        ValueError: The name or the version is malformed.

    Examples:
        >>> orders = Service("orders", version="2.3.0")
        >>> @orders.get("/orders/{id}")
        ... async def find(id: int) -> dict:
        ...     return {"id": id}
        >>> list(orders.openapi()["paths"])
        ['/orders/{id}']
    """

    def __init__(self, name: str, *, version: str | None = None, mesh: Mesh | None = None, **options: Any) -> None:
        self.name = validate_service_name(name)
        options.setdefault("title", name)
        super().__init__(version=str(parse_version(version or "1.0.0")), **options)
        self.router.route_class = BinaryRoute
        respond_to_waits(self)
        self.has_version = version is not None
        """Whether the `version` argument was passed to the constructor."""
        self.mesh = mesh if mesh is not None else Mesh()
        self.subscriptions: dict[str, Subscription] = {}
        """The subscriptions of the event handlers, by name."""
        self._event_handlers: list[EventHandler] = []
        self._upgrades: list[Upgrade] = []
        self._docs_routes: list[BaseRoute] = options["docs"].routes if options.get("docs") else []
        try:
            self._app_token = parse_token(os.environ.get("MESHQ_APP_TOKEN", "")).encode()
        except ValueError as error:
            raise ValueError(f"MESHQ_APP_TOKEN: {error}") from None
        self._warned_about_token = False
        self._has_checked_routes = False
        self._broadcast_instance_id = os.urandom(8).hex()
        self.exception_handlers.setdefault(Problem, _handle_problem)
        self.exception_handlers.setdefault(ExceptionGroup, _handle_problem)
        self.exception_handlers.setdefault(Exception, _handle_unexpected_exception)

    def __repr__(self) -> str:
        return f"<Service {self.name} {self.version}>"

    def include_router(self, router: APIRouter, **options: Any) -> None:
        """Add a router as FastAPI does. The handlers that it has now can also receive and return bytes and files."""
        adapt_router(router)
        super().include_router(router, **options)
        check_parameters(self.routes[-1:])

    def post[F: Function](
        self, path: str, *, timeout: Seconds | None = None, retry: RouteRetry | None = None, **options: Any
    ) -> Callable[[F], F]:
        """Return a decorator that adds a POST route. The other route decorators take the same arguments.

        The sidecar enforces `timeout` and `retry`, and its MESHQ_PATHS overrides them.

        Args:
            path: The path, with FastAPI's `{parameters}`.
            timeout: Time limit for one attempt, up to 24 hours: seconds, a timedelta, or text such as `"2h"`. Default:
                the sidecar's MESHQ_APP_TIMEOUT.
            retry: The number of attempts for a job, optionally with the delay before each retry: `3`, `"3:1m,10m"` or
                `{"attempts": 3, "delays": ["1m", "10m"]}`. Default: the service's retry policy.
            **options: Any other argument of `FastAPI.post`, such as `status_code` or `dependencies`.

        Raises:
            ValueError: `timeout` or `retry` is invalid.
            TypeError: An option is unknown.

        Examples:
            ```python
            @videos.post("/videos/{id}/convert", timeout="2h", retry="3:1m,10m")
            def convert(id: int) -> None: ...
            ```
        """
        return super().post(path, **to_fastapi_options(timeout, retry, options))

    def get[F: Function](
        self, path: str, *, timeout: Seconds | None = None, retry: RouteRetry | None = None, **options: Any
    ) -> Callable[[F], F]:
        """`FastAPI.get`, with the `timeout` and `retry` of `post`."""
        return super().get(path, **to_fastapi_options(timeout, retry, options))

    def put[F: Function](
        self, path: str, *, timeout: Seconds | None = None, retry: RouteRetry | None = None, **options: Any
    ) -> Callable[[F], F]:
        """`FastAPI.put`, with the `timeout` and `retry` of `post`."""
        return super().put(path, **to_fastapi_options(timeout, retry, options))

    def patch[F: Function](
        self, path: str, *, timeout: Seconds | None = None, retry: RouteRetry | None = None, **options: Any
    ) -> Callable[[F], F]:
        """`FastAPI.patch`, with the `timeout` and `retry` of `post`."""
        return super().patch(path, **to_fastapi_options(timeout, retry, options))

    def delete[F: Function](
        self, path: str, *, timeout: Seconds | None = None, retry: RouteRetry | None = None, **options: Any
    ) -> Callable[[F], F]:
        """`FastAPI.delete`, with the `timeout` and `retry` of `post`."""
        return super().delete(path, **to_fastapi_options(timeout, retry, options))

    def api_route[F: Function](
        self, path: str, *, timeout: Seconds | None = None, retry: RouteRetry | None = None, **options: Any
    ) -> Callable[[F], F]:
        """`FastAPI.api_route`, with the `timeout` and `retry` of `post`."""
        return super().api_route(path, **to_fastapi_options(timeout, retry, options))

    def add_api_route(
        self,
        path: str,
        endpoint: Function,
        *,
        timeout: Seconds | None = None,
        retry: RouteRetry | None = None,
        **options: Any,
    ) -> None:
        """`FastAPI.add_api_route`, with the `timeout` and `retry` of `post`."""
        super().add_api_route(path, endpoint, **to_fastapi_options(timeout, retry, options))

    @overload
    def implement[Out](self, operation: Operation[None, Out], **options: Any) -> BodylessHandlerDecorator[Out]: ...
    @overload
    def implement[In, Out](self, operation: Operation[In, Out], **options: Any) -> HandlerDecorator[In, Out]: ...
    def implement(self, operation: Operation[Any, Any], **options: Any) -> Any:
        """Return a decorator that adds a function as the handler of a typed operation.

        If the operation has a body, the function's first parameter receives it. The other parameters work as in any
        FastAPI route. The body and the result are validated against the operation's types. A result that the caller
        would not decode as an equal value fails the request with a `TypeError`.

        Args:
            operation: An operation of this service.
            **options: Any other argument of `add_api_route`, such as `timeout`, `retry` or `dependencies`.

        Raises:
            ValueError: The operation belongs to another service.
            TypeError: The function has no parameter for the body, or expects a body that is not declared.

        Examples:
            ```python
            @orders.implement(CREATE_ORDER)
            async def create(order: Order, ctx: Context) -> Receipt: ...
            ```
        """
        qualified_name, _, _ = operation.service.partition("@")
        if qualified_name.partition(".")[0] != self.name:
            raise ValueError(f"{self.name} cannot implement {operation!r}, which belongs to another service")
        method, target = parse_operation(operation.route)
        path, _, _ = target.partition("?")
        response_model = build_response_model(operation.returns)

        def register[F: Function](function: F) -> F:
            endpoint = build_operation_endpoint(operation, path, function)
            self.add_api_route(path, endpoint, methods=[method], response_model=response_model, **options)
            return function

        return register

    def on[F: Function](
        self,
        event: str,
        *,
        namespace: str | None = None,
        mode: ModeName = "shared",
        name: str | None = None,
        filter: Mapping[str, str] | None = None,
        start: str | int | datetime | None = None,
        timeout: Seconds | None = None,
        retry: RouteRetry | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator that subscribes a function to an event.

        The function takes the event's data, and any FastAPI dependencies. The data's type is a model or another JSON
        type, `str` for text, `bytes` for the raw body, or `Path` for a temporary file with it. In the OpenAPI document,
        the function is the operation `POST /.meshq/on/<name>`, which other services cannot call.

        Args:
            event: An event name or pattern, with an optional major version (default: 1): `payments.settled@2` or
                `payments.*`.
            namespace: The publishers' Kubernetes namespace, which must share the event. Default: the service's own.
            mode: `shared` delivers each event to one instance of the service, and `broadcast` to every instance.
                `ordered` handles one event at a time per ordering key, and `exclusive` one at a time in total. `replay`
                starts with past events.
            name: The subscription's name, shared by the service's instances. Default: derived from the event and mode.
            filter: Attribute and header values that an event must have to be delivered.
            start: Where a stream replay starts: `first`, `next`, an offset or a time.
            timeout: Time limit for handling one event, as for `post`. Default: the sidecar's MESHQ_APP_TIMEOUT.
            retry: The attempts and delays for an event, as for `post`. Default: the service's retry policy.

        Raises:
            ValueError: An argument is malformed, or the name is in use.
            TypeError: The function is a generator, more than one of its parameters could be the event, or that
                parameter has a type such as `Path | None`, which would receive a path that the publisher chooses.
        """
        subscription_name = "" if name is None else validate_subscription_name(name)
        replay_start = None if start is None else parse_replay_start(start)
        pattern = parse_pattern(event)._replace(namespace="" if namespace is None else validate_namespace(namespace))
        parse_route_options({"timeout": timeout, "retry": retry})
        create_handler = partial(
            EventHandler,
            pattern=pattern,
            mode=SubscriptionMode(mode),
            name=subscription_name,
            filter=dict(filter or {}),
            start=replay_start,
            timeout=timeout,
            retry=retry,
        )

        def register(function: F) -> F:
            self._set_event_routes([*self._event_handlers, create_handler(function=function)], self._upgrades)
            return function

        return register

    def upgrade[F: Function](self, event: str, old: int, new: int) -> Callable[[F], F]:
        """Return a decorator that registers a function to convert events to a newer major version.

        Converted events are passed to the handlers of the newer version. Upgrades can be chained. An exception in an
        upgrade fails the event, like an exception in the handler.

        Args:
            event: The event name, without a version.
            old: The major version that the function takes.
            new: The major version that the function returns.

        Raises:
            ValueError: The event name is malformed, or `new` is not greater than `old`.

        Examples:
            ```python
            @orders.upgrade("payments.settled", 1, 2)
            def add_currency(old: SettledV1) -> SettledV2: ...
            ```
        """
        name = parse_event(f"{event}@{old}").name
        if new <= old:
            raise ValueError(f"{event}: an upgrade must go to a higher major version, not from {old} to {new}")

        def register(function: F) -> F:
            self._set_event_routes(self._event_handlers, [*self._upgrades, Upgrade(name, old, new, function)])
            return function

        return register

    def _set_event_routes(self, handlers: list[EventHandler], upgrades: list[Upgrade]) -> None:
        """Add a route for each event subscription, and replace the routes that a new handler or upgrade has changed."""
        planned_subscriptions = plan_subscriptions(handlers, upgrades)
        routes = self.router.routes
        changed_subscriptions = [
            (subscription, subscription.endpoint())
            for subscription in planned_subscriptions.values()
            if self.subscriptions.get(subscription.name) != subscription
        ]
        obsolete_paths = {
            subscription.path
            for subscription in self.subscriptions.values()
            if planned_subscriptions.get(subscription.name) != subscription
        }
        routes[:] = [route for route in routes if getattr(route, "path", None) not in obsolete_paths]
        for subscription, endpoint in changed_subscriptions:
            self.add_api_route(
                subscription.path,
                endpoint,
                methods=["POST"],
                timeout=subscription.handler.timeout,
                retry=subscription.handler.retry,
                status_code=204,
                response_model=None,
                response_class=Response,
                tags=["events"],
                summary=str(subscription.pattern),
                operation_id=f"on-{subscription.name}",
            )
            routes.insert(0, routes.pop())  # before any catch-all route
        self._event_handlers = handlers
        self._upgrades = upgrades
        self.subscriptions = planned_subscriptions

    def run(self) -> None:
        """Serve over the link until SIGTERM or SIGINT. Equivalent to `meshq.run(self)`.

        Raises:
            SystemExit: There is no sidecar within MESHQ_HEALTH_TIMEOUT, or it rejects the link or a subscription.
        """
        server.run(self)

    def serving(self, app: object = None) -> AbstractAsyncContextManager[None]:
        """Serve over the link, on the running event loop, for the duration of an `async with` block.

        Use it as the lifespan of another FastAPI or Starlette application, or inside that lifespan. The sidecar sends
        requests that match no route of this service to the other application's port.

        Args:
            app: Ignored. Accepted so that this method can be passed as `lifespan`.

        Raises:
            MeshError: There is no sidecar within MESHQ_HEALTH_TIMEOUT, or a subscription is rejected.

        Examples:
            ```python
            app = FastAPI(lifespan=orders.serving)
            ```
        """
        return server.serving(self)

    def asgi(self) -> Self:
        """Return the service itself, for an ASGI server such as uvicorn. Messages then arrive on the app port."""
        return self

    def has_route(self, scope: Scope) -> bool:
        """Return whether a route matches the request. FastAPI's documentation pages do not count."""
        if scope["path"] in (self.openapi_url, self.docs_url, self.redoc_url, self.swagger_ui_oauth2_redirect_url):
            return False
        if scope["path"].startswith(EVENTS_PATH):
            return True
        return _matches_any(self.router.routes, scope) and not _matches_any(self._docs_routes, scope)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection. Requests that do not come over the link are authenticated first."""
        if scope["type"] == "lifespan":
            async with AsyncExitStack() as exit_stack:
                await super().__call__(scope, receive, partial(self._finish_startup, scope, exit_stack, send))
        elif LINK_SCOPE_KEY in scope or self._authenticate(scope):
            # This decides whether the error response to a job or event may contain a traceback. With a token, only the
            # sidecar can send those. A request on the link has a loopback server address in its scope.
            is_from_sidecar = bool(self._app_token) or _is_from_own_host(scope)
            app = partial(call_in_context, self._dispatch, self.mesh, is_from_sidecar=is_from_sidecar)
            if LINK_SCOPE_KEY not in scope and get_header(scope["headers"], b"meshq-durable") is not None:
                # The sidecar cancels a job by disconnecting, but ASGI servers do not cancel the handler then.
                app = partial(cancel_on_disconnect, app)
            await app(scope, receive, send)
        else:
            detail = "events and Meshq-* headers are accepted only with the Meshq-App-Token of this app's sidecar"
            await problem_response(Problem("denied", detail, retryable=False))(scope, receive, send)

    async def _finish_startup(self, scope: Scope, exit_stack: AsyncExitStack, send: Send, message: Message) -> None:
        """Wrap the lifespan's `send`, to check the routes, and to declare them and the subscriptions."""
        if message["type"] == "lifespan.startup.complete":
            self._check_routes()
            if LINK_SCOPE_KEY not in scope:  # on the link, `LinkServer` declares them
                await exit_stack.enter_async_context(server.declaring(self))
        else:
            await exit_stack.aclose()  # the server may stop its event loop as soon as it has this message
        await send(message)

    def _check_routes(self) -> None:
        """Check all routes, because a router can gain some after it was included."""
        check_parameters(self.routes)
        self._has_checked_routes = True

    def _authenticate(self, scope: Scope) -> bool:
        """Return whether to accept a request that arrived on the app port instead of the link.

        Without MESHQ_APP_TOKEN every request is accepted, but `Meshq-Caller` is downgraded to `Meshq-Caller-Claimed`.
        """
        headers = scope["headers"]
        if self._app_token:
            if (token := get_header(headers, b"meshq-app-token")) is not None:
                return compare_digest(token, self._app_token)
            # A client without the token may use the ordinary routes, but must not forge an event or a mesh header.
            return EVENTS_PATH not in scope["path"] and not any(name.startswith(b"meshq-") for name, _ in headers)
        if get_header(headers, b"meshq-caller") is not None:
            scope["headers"] = [
                (b"meshq-caller-claimed" if name == b"meshq-caller" else name, value) for name, value in headers
            ]
            if not self._warned_about_token:
                self._warned_about_token = True
                logger.warning(
                    "callers are not authenticated on the app port: set the same MESHQ_APP_TOKEN for sidecar and app"
                )
        return True

    async def _dispatch(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not self._has_checked_routes:  # a mounted application has no startup
            self._check_routes()
        message_context: context.Context = scope[CONTEXT_SCOPE_KEY]
        root, separator, subscription_name = scope["path"].partition(EVENTS_PATH)
        is_event_path = separator != "" and root in ("", scope.get("root_path"))
        if is_event_path:
            early_response = self._route_event(scope, message_context, root, subscription_name)
            if early_response is not None:
                return await early_response(scope, receive, send)
        if _may_be_unlabelled_json(scope, message_context):
            receive = await _infer_json_content_type(scope, receive)
        if UPLOAD_SCOPE_KEY in scope or LINK_SCOPE_KEY not in scope:  # any other body is within MESHQ_MAX_BODY
            receive = _limit_body_parameter(scope, receive)
        if form_problem := find_form_problem(scope):
            receive = partial(_receive_form, scope, receive, form_problem)
        return await super().__call__(scope, receive, send)

    def _route_event(self, scope: Scope, message_context: context.Context, root: str, name: str) -> Response | None:
        """Set the scope's path to that of the event's handler, or return a response if no handler may receive it."""
        if message_context.message_id and "meshq-event" not in message_context.headers:
            problem = Problem("denied", f"{EVENTS_PATH} receives only events, not calls", retryable=False)
            return problem_response(problem)
        subscription = self._find_subscription(name, message_context.topic)
        if subscription is not None:
            scope["path"] = root + subscription.path
            if subscription.handler.mode is SubscriptionMode.BROADCAST:
                message_context.broadcast_instance_id = self._broadcast_instance_id
            return None
        if name in self.subscriptions:
            topic = format_topic(message_context.topic)
            logger.info("skipping an event of topic %s: this app no longer has a handler for that topic", topic)
            return Response(status_code=204)
        # A catch-all route must not acknowledge the event.
        return problem_response(Problem("not-found", f"subscription {name} has no handler", status=404))

    def _find_subscription(self, name: str, topic: str) -> Subscription | None:
        """Return the subscription that should handle an event: the one called `name`, or else one that matches `topic`.

        The subscription name alone is not enough: an earlier release of the app may have used that name for another
        event, or another name for this event.
        """
        named_subscription = self.subscriptions.get(name)
        if named_subscription is not None:
            # If the SDK derived the name from the event, no other event can have used it.
            has_derived_name = not named_subscription.handler.name
            if has_derived_name or not topic or named_subscription.matches_topic(topic):
                return named_subscription
        for subscription in self.subscriptions.values():
            if subscription.matches_topic(topic):
                return subscription
        return None


def _has_body_parameter(scope: Scope) -> bool:
    """Return whether FastAPI passes the request's whole body to its handler, rather than the fields of a form."""
    field = getattr(scope.get("route"), "body_field", None)
    return field is not None and not isinstance(field.field_info, params.Form)


def _abort_body(scope: Scope, problem: Problem) -> NoReturn:
    # FastAPI turns the exception into a 400, which `call_in_context` replaces with the recorded problem.
    scope[CONTEXT_SCOPE_KEY].raised_problem = problem
    raise problem


async def _receive_form(scope: Scope, receive: Receive, problem: Problem) -> Message:
    """Receive a part of a form upload, unless a parameter such as `Annotated[bytes, Body()]` would get all of it."""
    if _has_body_parameter(scope):
        _abort_body(scope, problem)
    return await receive()


def _limit_body_parameter(scope: Scope, receive: Receive) -> Receive:
    """Return a `receive` function that responds with 413 instead of loading a huge body into a handler's parameter.

    FastAPI's `max_body_size` has no default, and would also limit forms and streams. If it is set, it applies instead.
    """
    received_bytes = 0

    def check(size: int) -> None:
        is_file = scope.get(RAW_BODY_SCOPE_KEY) is Path
        max_bytes = MAX_TEMPORARY_FILE_BYTES if is_file else MAX_BUFFERED_BYTES
        if size <= max_bytes or MAX_BODY_SIZE_SCOPE_KEY in scope:
            return
        if RAW_BODY_SCOPE_KEY in scope or _has_body_parameter(scope):
            alternative = "" if is_file else "take it as a pathlib.Path, or "
            detail = (
                f"the body exceeds the {max_bytes} bytes that a parameter may hold: "
                f"{alternative}set max_body_size on the route or the Service"
            )
            _abort_body(scope, Problem("too-large", detail, retryable=False))

    async def receive_within_limit() -> Message:
        nonlocal received_bytes
        if not received_bytes:
            check(int(get_header(scope["headers"], b"content-length") or 0))
        message = await receive()
        if data := message.get("body"):
            received_bytes += len(data)
            check(received_bytes)
        return message

    return receive_within_limit


_FORM_CONTENT_TYPE = "application/x-www-form-urlencoded"


def _may_be_unlabelled_json(scope: Scope, message_context: context.Context) -> bool:
    """Return whether to read the start of the body for `_infer_json_content_type`."""
    if not message_context.message_id:
        return False
    content_type = message_context.headers.get("content-type")
    if content_type is not None:
        return content_type.startswith(_FORM_CONTENT_TYPE)
    # A large file (`curl -T`) or a live stream has no content type either. Its client may be waiting for the handler.
    upload = scope.get(UPLOAD_SCOPE_KEY)
    client_may_wait = upload is not None and (upload.expects_continue or upload.length is None)
    return "meshq-durable" in message_context.headers or not client_may_wait


async def _infer_json_content_type(scope: Scope, receive: Receive) -> Receive:
    """Set the content type to JSON if the body starts like JSON.

    This is used for requests with no content type, or with the form content type that `curl -d` sets. Otherwise a
    job would be accepted and then dead-lettered. FastAPI is strict about the content type to prevent
    cross-site requests, so this applies only to messages from the mesh.

    Returns:
        A `receive` function that first returns the body chunk that was already read here.
    """
    buffered_messages = [await receive()]
    if buffered_messages[0].get("body", b"").lstrip()[:1] in (b"{", b"["):
        other_headers = [item for item in scope["headers"] if item[0] != b"content-type"]
        scope["headers"] = [*other_headers, (b"content-type", b"application/json")]

    async def receive_buffered_first() -> Message:
        return buffered_messages.pop() if buffered_messages else await receive()

    return receive_buffered_first


async def _handle_problem(request: Request, error: Exception) -> Response:
    if (problem := get_intended_problem(error)) is None:
        raise error
    return problem_response(problem)


async def _handle_unexpected_exception(request: Request, error: Exception) -> Response:
    """Respond to an unhandled exception. It may be a Problem, because Starlette routes middleware errors here."""
    return problem_response(get_intended_problem(error) or build_handler_failure(error))


def _matches_any(routes: list[BaseRoute], scope: Scope) -> bool:
    return any(route.matches(dict(scope))[0] is Match.FULL for route in routes)


def _is_from_own_host(scope: Scope) -> bool:
    """Return whether a request has arrived over loopback, or from the pod's own IP.

    The address that the capture rules give the sidecar does not count, because another host may have it too.
    """
    server_host, *_ = scope.get("server") or [""]
    if server_host in ("127.0.0.1", "::1"):
        return True
    # A server that trusts these headers replaces the client's address with their value.
    is_forwarded = any(name in (b"forwarded", b"x-forwarded-for") for name, _ in scope["headers"])
    client_host, *_ = scope.get("client") or [None]
    return not is_forwarded and server_host == client_host
