"""A service: its handlers, and the ways to serve them."""

import logging
import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from functools import cache
from inspect import signature
from itertools import count
from typing import TYPE_CHECKING, Any, TypeVar

from meshq.core.http import HttpRequest, HttpResponse
from meshq.core.known_subscriptions import EVENTS_PATH
from meshq.core.names import check_service, parse_version
from meshq.core.subscription_parsing import name_of
from meshq.core.subscriptions import Mode
from meshq.sdk.dispatch import Dispatcher, HandlerRoute, Middleware, On, Subscribed, chain
from meshq.sdk.handlers import Function, overridden, read
from meshq.sdk.mesh import Mesh
from meshq.sdk.operation import Template
from meshq.sdk.router import F, Router
from meshq.sdk.served import subscribe

if TYPE_CHECKING:
    from meshq.sdk.web.asgi import Asgi
    from meshq.sdk.web.wsgi import Wsgi

logger = logging.getLogger(__name__)
M = TypeVar("M", bound=Middleware)
Lifespan = (
    Callable[[], AbstractAsyncContextManager[object]] | Callable[["Service"], AbstractAsyncContextManager[object]]
)


class Service(Router):
    """The handlers of one service.

    Args:
        name: as MESHQ_SERVICE of the sidecar.
        version: SemVer, for the contracts. Callers reach the version that the sidecar has (MESHQ_SERVICE_VERSION); a
            warning is logged if the two differ.
        mesh: makes the handlers' calls, and locates the sidecar; default: a new Mesh.
        lifespan: an async context manager that is entered before the first message and left after the last. It may take
            the service.
        dependencies: as for Router.

    Raises:
        ValueError: the name or version is malformed.

    Example:
        >>> orders = Service("orders", version="2.3.0")
        >>> @orders.get("/orders/{id}")
        ... async def find(id: int) -> dict:
        ...     return {"id": id}
        >>> import asyncio
        >>> request = HttpRequest(b"GET", b"/orders/7", [], None)
        >>> asyncio.run(orders.respond(request)).body
        b'{"id":7}'
    """

    def __init__(
        self,
        name: str,
        *,
        version: str | None = None,
        mesh: Mesh | None = None,
        lifespan: Lifespan | None = None,
        dependencies: Sequence[Any] = (),
    ) -> None:
        super().__init__(dependencies=dependencies)
        self.name = check_service(name)
        self.version = str(parse_version("1.0.0" if version is None else version))
        self.has_version = version is not None
        """Whether `version` was given."""
        self.mesh = mesh if mesh is not None else Mesh()
        self.lifespan = lifespan
        self.dependency_overrides: dict[Function, Function] = {}
        """For tests: the function of a `Depends` -> the function to call instead."""
        self._app_token = os.environ.get("MESHQ_APP_TOKEN", "")
        self._middleware: list[Middleware] = []
        self._on_errors: dict[type[BaseException], Function] = {}
        self._dispatcher: Dispatcher | None = None
        """None until the first request, and after each new handler."""
        self._overridden: dict[Function, Function] = {}
        """The overrides that the dispatcher was made with."""
        self._changed.append(self._begin_anew)

    def __repr__(self) -> str:
        return f"<Service {self.name} {self.version}, {len(self.routes)} routes, {len(self.ons)} events>"

    def _begin_anew(self) -> None:
        self._dispatcher = None

    def middleware(self, function: M) -> M:
        """Add a middleware: every message and its answer pass through the function. The last one added is the
        outermost. `call_next` raises the handler's exception, so that a transaction around it is rolled back.

        Example::

            @orders.middleware
            async def timed(ctx: Context, call_next: CallNext) -> Reply:
                began = time.monotonic()
                reply = await call_next(ctx)
                print(ctx.request.target, reply.status, time.monotonic() - began)
                return reply

        Raises TypeError if `function` is not callable.
        """
        if not callable(function):
            raise TypeError(f"{function!r} is no function: write @middleware above one, without an argument")
        self._middleware.insert(0, function)
        self._begin_anew()
        return function

    def exception_handler(self, kind: type[BaseException]) -> Callable[[F], F]:
        """The function answers when a handler raises `kind`. If it returns None, the exception is treated as uncaught.
        A function for `Exception` gets only failures: a `Problem`, including that of `Context.retry`, is an answer
        already.

        Example::

            @orders.exception_handler(LookupError)
            async def missing(ctx: Context, error: LookupError) -> Problem:
                return Problem("not-found", str(error), status=404)

        Raises TypeError if `kind` is not an exception class.
        """
        if not (isinstance(kind, type) and issubclass(kind, BaseException)):
            raise TypeError(
                f"{kind!r} is no class of exceptions: write @exception_handler(LookupError) above the function"
            )

        def add(function: F) -> F:
            self._on_errors[kind] = function
            self._begin_anew()
            return function

        return add

    def subscriptions(self, prefix: str = "") -> dict[str, dict[str, Any]]:
        """Name -> body of `PUT /v1/subscriptions/<name>`. Each older major version that is upgraded has its own
        subscription. `prefix` is where the handlers are mounted."""
        found: dict[str, dict[str, Any]] = {}
        unnamed = Counter((on.pattern, on.mode) for on in self.ons if not on.name)
        for (pattern, _), handlers in unnamed.items():
            if handlers > 1:
                logger.warning(
                    "%d handlers of %s are told apart by their order alone: give each a name=..., or after a release that changes their order "
                    "one gets the events that wait for another",
                    *(handlers, pattern),
                )
        for name, each in self.subscribed.items():
            on = each.on
            said: dict[str, Any] = {
                "events" if each.pattern.wild else "event": str(each.pattern),
                "path": prefix + EVENTS_PATH + name,
                "mode": on.mode.value,
            }
            if on.filter:
                said["filter"] = dict(on.filter)
            if on.start is not None:
                said["from"] = on.start
            found[name] = said
        return found

    @property
    def subscribed(self) -> dict[str, Subscribed]:
        """The subscriptions by name. The default name is made of the event and the mode. It leaves out the function, so
        waiting events find a renamed handler. It has the mode, because each mode needs queues of its own. Raises
        ValueError if two subscriptions have the same name."""
        found: dict[str, Subscribed] = {}

        def add(on: On, major: int, called: str) -> None:
            pattern = on.pattern._replace(major=major)
            kind = () if on.mode is Mode.SHARED else (on.mode.value,)
            numbered = (name_of(pattern, *kind, *((str(n),) if n > 1 else ())) for n in count(1))
            name = called or next(each for each in numbered if each not in found)
            if name in found:
                raise ValueError(f"there are two subscriptions {name!r}: give one another name")
            found[name] = Subscribed(on, pattern, chain(self.upgrades, pattern.text, major, on.pattern.major))

        for on in sorted(self.ons, key=lambda on: not on.name):
            add(on, on.pattern.major, on.name)
        for on in self.ons:
            for major in self._older(*on.pattern):
                add(on, major, on.name and f"{on.name}-v{major}")
        return found

    def _older(self, event: str, major: int) -> list[int]:
        """The majors that upgrades turn into this major of the event."""
        olds = {each.old for each in self.upgrades if each.event == event}
        return sorted(old for old in olds if chain(self.upgrades, event, old, major))

    async def respond(self, request: HttpRequest, *, linked: bool = False) -> HttpResponse:
        """Handle one request. `linked`: it came over the link, so it is from the sidecar. Raises only on
        cancellation."""
        if self._dispatcher is None or self._overridden != self.dependency_overrides:
            self._overridden = dict(self.dependency_overrides)
            self._dispatcher = self._dispatching()
        return await self._dispatcher.respond(request, linked=linked)

    def _dispatching(self) -> Dispatcher:
        documents = (
            HandlerRoute("GET", Template(path), read(cache(document), None))
            for path, document in (("/openapi.json", self.openapi), ("/asyncapi.json", self.asyncapi))
        )
        routes = [
            route._replace(handler=overridden(route.handler, self._overridden, route.path, route.method))
            for route in self.routes
        ]
        events = {
            name: replace(each, on=each.on._replace(handler=overridden(each.on.handler, self._overridden)))
            for name, each in self.subscribed.items()
        }
        return Dispatcher(self.mesh, self._app_token, self._middleware, self._on_errors, routes, documents, events)

    def living(self) -> AbstractAsyncContextManager[object]:
        """A new context manager of the service's lifespan."""
        if self.lifespan is None:
            return nullcontext()
        begin: Callable[..., AbstractAsyncContextManager[object]] = self.lifespan
        return begin(self) if signature(begin).parameters else begin()

    async def serve(self) -> None:
        """Serve the sidecar until cancelled: over its link, or over HTTP at $PORT if it offers none. On cancellation
        the service takes no more messages, waits up to 25 s for running handlers, and returns.

        Raises:
            MeshError: there is no sidecar within MESHQ_HEALTH_TIMEOUT, or a subscription is refused.
        """
        from meshq.sdk.serving import Serving

        await Serving(self).run()

    def serving(self, app: object = None) -> AbstractAsyncContextManager[None]:
        """Serve while the `async with` block runs, on the same event loop. Use it as the lifespan of a FastAPI or
        Starlette `app`, or inside one. A request that no handler takes goes to the app's port.

        Example::

            app = FastAPI(lifespan=orders.serving)

        Raises:
            MeshError: as `serve`.
        """
        from meshq.sdk.serving import serving

        return serving(self)

    async def subscribe(self, prefix: str = "") -> None:
        """Make the subscriptions of the event handlers, for an app that gets its messages at its port. `prefix` is
        where `asgi()` or `wsgi()` is mounted. `serve` and `serving` subscribe by themselves. Transient errors of the
        mesh are retried.

        Raises:
            MeshError: there is no sidecar within MESHQ_HEALTH_TIMEOUT, or a subscription is refused.
        """
        await subscribe(self.mesh, prefix, self.subscriptions(prefix))

    def run(self) -> None:
        """Run `serve` on a new event loop until SIGTERM or SIGINT. Call this from the program's main module."""
        from meshq.sdk.serving import run

        run(self)

    def asgi(self) -> "Asgi":
        """An ASGI application of these handlers. Under an ASGI server its lifespan makes the subscriptions. If it is
        mounted in FastAPI or Starlette, that app's lifespan must call `subscribe(prefix)`.

        Example:
            >>> Service("orders").asgi()
            <Asgi orders>
        """
        from meshq.sdk.web.asgi import Asgi

        return Asgi(self)

    def wsgi(self) -> "Wsgi":
        """A WSGI application of these handlers, to mount in Flask or Django. Subscriptions are made when the first
        request comes, or by its `subscribe(prefix)`.

        Example:
            >>> Service("orders").wsgi()
            <Wsgi orders>
        """
        from meshq.sdk.web.wsgi import Wsgi

        return Wsgi(self)

    def openapi(self) -> dict[str, Any]:
        """The OpenAPI 3.1 document of the routes. Served at `GET /openapi.json`, unless a route has that path.

        Raises:
            TypeError: a type of a handler has no schema.

        Example:
            >>> Service("orders", version="2.3.0").openapi()["info"]
            {'title': 'orders', 'version': '2.3.0'}
        """
        from meshq.sdk.contracts import openapi

        return openapi(self.name, self.version, self.routes)

    def asyncapi(self) -> dict[str, Any]:
        """The AsyncAPI 3.0 document of the routes (as queues) and the events. Served at `GET /asyncapi.json`, unless a
        route has that path.

        Raises:
            TypeError: a type of a handler has no schema.
        """
        from meshq.sdk.contracts import asyncapi

        return asyncapi(self.name, self.version, self.routes, self.subscribed)
