"""Decorators that collect handlers: for a whole service, or for one module of it."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, NamedTuple, TypeVar

from meshq.core.names import parse_event
from meshq.core.subscription_parsing import check_name, parse_pattern, parse_start
from meshq.core.subscriptions import Mode
from meshq.sdk.dispatch import HandlerRoute, On, Upgrade
from meshq.sdk.handlers import Function, depend, read
from meshq.sdk.operation import Template

F = TypeVar("F", bound=Function)
ModeName = Literal["shared", "broadcast", "ordered", "exclusive", "replay"]


class _Added(NamedTuple):
    method: str
    path: str
    function: Function
    status: int


class _Included(NamedTuple):
    router: "Router"
    prefix: str
    dependencies: tuple[Any, ...]


class Router:
    """A group of handlers for a Service to include, like FastAPI's APIRouter.

    Args:
        prefix: put before the path of each route: `/orders`.
        dependencies: called before the handler of each route: `[Depends(signed_in)]`.

    Example:
        >>> parcels = Router(prefix="/parcels")
        >>> @parcels.get("/{id}")
        ... async def find(id: int) -> dict:
        ...     return {"id": id}
        >>> [route.path.text for route in parcels.routes]
        ['/parcels/{id}']
    """

    def __init__(self, *, prefix: str = "", dependencies: Sequence[Any] = ()) -> None:
        self._prefix = prefix
        self._dependencies = tuple(dependencies)
        self._added: list[_Added] = []
        self._ons: list[On] = []
        self._upgrades: list[Upgrade] = []
        self._included: list[_Included] = []
        self._changed: list[Callable[[], None]] = []
        """Called when a handler is added."""

    def get(self, path: str, *, status_code: int = 200) -> Callable[[F], F]:
        """As `route`."""
        return self.route("GET", path, status_code=status_code)

    def post(self, path: str, *, status_code: int = 200) -> Callable[[F], F]:
        """As `route`."""
        return self.route("POST", path, status_code=status_code)

    def put(self, path: str, *, status_code: int = 200) -> Callable[[F], F]:
        """As `route`."""
        return self.route("PUT", path, status_code=status_code)

    def patch(self, path: str, *, status_code: int = 200) -> Callable[[F], F]:
        """As `route`."""
        return self.route("PATCH", path, status_code=status_code)

    def delete(self, path: str, *, status_code: int = 200) -> Callable[[F], F]:
        """As `route`."""
        return self.route("DELETE", path, status_code=status_code)

    def route(self, method: str, path: str, *, status_code: int = 200) -> Callable[[F], F]:
        """Handle requests with this method and path, such as `/orders/{id}`. A function that is not async runs in a
        thread.

        The function returns a model, a dataclass, a JSON value, bytes, str, None (204), or a `Reply` with its own
        status. The answer has only the fields of the function's return type. An exception other than `Problem` is
        logged, and gives a 500.

        Raises:
            TypeError, ValueError: a parameter has no place in the request; the path is malformed, or handled already.
        """
        method = method.upper()
        if not isinstance(path, str):
            raise TypeError(f"{path!r} is no path: write @{method.lower()}('/path') above the function")

        def add(function: F) -> F:
            added = _Added(method, path, function, status_code)
            if any((each.method, each.path) == (method, path) for each in self._added):
                raise ValueError(f"{method} {path} is handled already")
            self._route(added, ())
            self._added.append(added)
            self._tell()
            return function

        return add

    def on(
        self,
        event: str,
        *,
        mode: ModeName = "shared",
        name: str | None = None,
        filter: Mapping[str, str] | None = None,
        start: str | int | datetime | None = None,
    ) -> Callable[[F], F]:
        """Handle events: `payments.settled@1`, or with a pattern `payments.*`.

        Args:
            event: name or pattern, and major version (default: 1).
            mode: `shared` gives each event to one instance of the service, `broadcast` to every instance; `ordered`
                handles one event at a time per key, `exclusive` one at a time in all; `replay` begins with past events.
            name: the subscription's name, shared by the service's instances; default: made of the event and the mode.
            filter: attributes and fields an event must have.
            start: where a replay begins: `first`, `next`, the number of a message, or a time.

        Raises:
            TypeError, ValueError: as `route`.
        """
        pattern, wanted = parse_pattern(event), Mode(mode)
        called = "" if name is None else check_name(name)
        begin = None if start is None else parse_start(start)

        def add(function: F) -> F:
            if called and any(each.name == called for each in self._ons):
                raise ValueError(f"there is a subscription {called!r} already")
            wants = dict(filter or {})
            self._ons.append(On(pattern, wanted, called, wants, begin, read(function, None)))
            self._tell()
            return function

        return add

    def upgrade(self, event: str, old: int, new: int) -> Callable[[F], F]:
        """The function turns an event of major `old` into one of major `new`, so that old events reach the new handler.
        Several upgrades make a chain. An exception in an upgrade fails the event, as one in the handler would.

        Raises:
            ValueError: the event's name is malformed, or `new` is not above `old`.
            TypeError: the function is async, or takes more than the event and its Context.

        Example::

            @orders.upgrade("payments.settled", 1, 2)
            def _(old: SettledV1) -> SettledV2: ...
        """
        name = parse_event(f"{event}@{old}").name
        if new <= old:
            raise ValueError(f"{event}: an upgrade goes from a lower major to a higher one, not from {old} to {new}")

        def add(function: F) -> F:
            if inspect.iscoroutinefunction(function):
                raise TypeError(f"{function.__qualname__}: an upgrade must be a plain function, not async")
            self._upgrades.append(Upgrade(name, old, new, read(function, None)))
            self._tell()
            return function

        return add

    def include_router(self, router: "Router", *, prefix: str = "", dependencies: Sequence[Any] = ()) -> None:
        """Include the handlers of `router`, even those added later. `prefix` and `dependencies` come before its own.
        Raises ValueError if two handlers have the same method and path."""
        self._included.append(_Included(router, prefix, tuple(dependencies)))
        router._changed.append(self._tell)
        self._tell()

    @property
    def routes(self) -> tuple[HandlerRoute, ...]:
        """The handlers of requests, in the order of their decorators. Raises TypeError, ValueError: as `route`."""
        found: dict[tuple[str, str], HandlerRoute] = {}
        for route in self._all_routes("", ()):
            if found.setdefault((route.method, route.path.text), route) is not route:
                raise ValueError(f"{route.method} {route.path.text} is handled already")
        return tuple(found.values())

    @property
    def ons(self) -> tuple[On, ...]:
        """The handlers of events, in the order of their decorators."""
        return (*self._ons, *(each for router in self._routers for each in router.ons))

    @property
    def upgrades(self) -> tuple[Upgrade, ...]:
        """Steps from one major version of an event to a higher one."""
        return (*self._upgrades, *(each for router in self._routers for each in router.upgrades))

    @property
    def _routers(self) -> "Iterable[Router]":
        """Each included router once, even if it has several prefixes."""
        return dict.fromkeys(each.router for each in self._included)

    def _all_routes(self, prefix: str, before: tuple[Any, ...]) -> Iterator[HandlerRoute]:
        for added in self._added:
            yield self._route(added, before, prefix)
        for router, more, dependencies in self._included:
            yield from router._all_routes(prefix + self._prefix + more, (*before, *self._dependencies, *dependencies))

    def _route(self, added: _Added, before: tuple[Any, ...], prefix: str = "") -> HandlerRoute:
        path = Template(prefix + self._prefix + added.path)
        first = tuple(depend(each, path, added.method) for each in (*before, *self._dependencies))
        return HandlerRoute(added.method, path, read(added.function, path, added.method, first, added.status))

    def _tell(self) -> None:
        for changed in self._changed:
            changed()
