"""Event handlers and upgrades: the subscriptions that they need, and the FastAPI endpoint of each subscription."""

import asyncio
import inspect
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial, update_wrapper
from itertools import count
from typing import Annotated, Any, NamedTuple

from fastapi import Body, Depends, Request
from fastapi.routing import APIRoute

from meshq.core.known_subscriptions import EVENTS_PATH
from meshq.core.subscription_parsing import name_of
from meshq.core.subscriptions import Mode, Pattern
from meshq.sdk.mesh import Mesh
from meshq.sdk.problem import CallError

logger = logging.getLogger(__name__)

Function = Callable[..., Any]

RETRY_DELAY = 0.5
"""Seconds before a failed subscription request is repeated."""
CLEANUP_TIMEOUT = 0.25
"""Seconds that a service without event handlers spends looking for obsolete subscriptions. Such a service must be able
to start without a sidecar."""


class EventHandler(NamedTuple):
    """The arguments of `Service.on`, and the decorated function."""

    pattern: Pattern
    mode: Mode
    name: str
    """The subscription's name if the application chose one, otherwise ""."""
    filter: Mapping[str, str]
    start: str | int | None
    function: Function


class Upgrade(NamedTuple):
    """The arguments of `Service.upgrade`, and the decorated function."""

    event: str
    old: int
    new: int
    function: Function


@dataclass(frozen=True)
class Subscription:
    """One major version of an event, with its handler and the upgrades that lead to the handler's major version."""

    name: str
    pattern: Pattern
    handler: EventHandler
    upgrades: tuple[Upgrade, ...]

    @property
    def path(self) -> str:
        return EVENTS_PATH + self.name

    @cached_property
    def topics(self) -> re.Pattern[bytes]:
        """Matches the topics of its events, with a leading dot: `.payments.card.settled.v1`."""
        label = r"\.[^.]+"
        wildcards = {"*": label, "#": f"(?:{label})*"}
        labels = self.pattern.binding.split(".")
        return re.compile("".join(wildcards.get(each, rf"\.{re.escape(each)}") for each in labels).encode())

    def declaration(self) -> dict[str, Any]:
        """Return the body of `PUT /v1/subscriptions/<name>`."""
        handler = self.handler
        body: dict[str, Any] = {"events" if self.pattern.wild else "event": str(self.pattern), "path": self.path}
        optional = {"mode": handler.mode.value, "filter": dict(handler.filter) or None, "from": handler.start}
        return body | {key: value for key, value in optional.items() if value is not None}

    def endpoint(self) -> Function:
        """Return the handler as a FastAPI endpoint, in which each upgrade is a dependency of the next step."""
        endpoint = None
        for function in (*(upgrade.function for upgrade in self.upgrades), self.handler.function):
            endpoint = _bind_event(function, endpoint)
        assert endpoint is not None
        return endpoint


async def _raw_body(request: Request) -> bytes:
    return await request.body()


def _bind_event(function: Function, source: Function | None) -> Function:
    """Return `function` with its event parameter filled by the dependency `source`, or by the body if that is None.

    Raises:
        TypeError: More than one parameter could be the event.
    """
    dependant = APIRoute("/", function, response_model=None).dependant
    # FastAPI takes a parameter of a scalar type from the query, but an event has no query.
    fields = [*dependant.body_params, *(each for each in dependant.query_params if each.field_info.is_required())]
    if len(fields) > 1:
        names = ", ".join(each.name for each in fields)
        raise TypeError(f"{function!r}: only one of {names} can be the event; combine them in one model")
    if not fields:
        return function
    name, event_type = fields[0].name, fields[0].field_info.annotation
    source = source or (_raw_body if event_type is bytes else None)
    if source is None and dependant.body_params:
        return function
    signature = inspect.signature(function, eval_str=True)
    annotation = Annotated[event_type, Body() if source is None else Depends(source)]  # type: ignore[valid-type]
    parameters = [each.replace(kind=each.KEYWORD_ONLY) for each in signature.parameters.values()]
    event = inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation)
    bound: Any = update_wrapper(partial(function), function)
    bound.__signature__ = signature.replace(parameters=[event if each.name == name else each for each in parameters])
    return bound  # type: ignore[no-any-return]


def _upgrade_paths(upgrades: Iterable[Upgrade], pattern: Pattern) -> dict[int, tuple[Upgrade, ...]]:
    """Return the shortest chain of upgrades to the pattern's major version from each older one that has a chain."""
    steps = [each for each in upgrades if each.event == pattern.text]
    paths: dict[int, tuple[Upgrade, ...]] = {pattern.major: ()}
    majors = [pattern.major]
    for major in majors:  # a breadth-first search: the list grows during the loop
        for step in steps:
            if step.new == major and step.old not in paths:
                paths[step.old] = (step, *paths[major])
                majors.append(step.old)
    return {major: paths[major] for major in sorted(majors[1:])}


def plan_subscriptions(handlers: Sequence[EventHandler], upgrades: Sequence[Upgrade]) -> dict[str, Subscription]:
    """Return the subscriptions by name. Each older major version that can be upgraded has its own subscription.

    The default name consists of the event and the mode. It omits the function's name, so that queued events reach a
    renamed handler. It includes the mode, because each mode needs its own queues.

    Raises:
        ValueError: Two subscriptions have the same name.
    """
    found: dict[str, Subscription] = {}

    def add(handler: EventHandler, major: int, name: str, chain: tuple[Upgrade, ...]) -> None:
        pattern = handler.pattern._replace(major=major)
        mode = () if handler.mode is Mode.SHARED else (handler.mode.value,)
        numbered = (name_of(pattern, *mode, *((str(n),) if n > 1 else ())) for n in count(1))
        name = name or next(each for each in numbered if each not in found)
        if name in found:
            raise ValueError(f"two subscriptions are named {name!r}: give one of them another name")
        found[name] = Subscription(name, pattern, handler, chain)

    for handler in sorted(handlers, key=lambda each: not each.name):
        add(handler, handler.pattern.major, handler.name, ())
    for handler in handlers:
        for major, chain in _upgrade_paths(upgrades, handler.pattern).items():
            add(handler, major, handler.name and f"{handler.name}-v{major}", chain)
    return found


async def subscribe(mesh: Mesh, wanted: Mapping[str, Subscription]) -> None:
    """Create the subscriptions, retrying transient errors, and delete those whose handlers no longer exist.

    Raises:
        CallError: There is no sidecar within MESHQ_HEALTH_TIMEOUT, or a subscription is rejected.
    """
    unnamed = Counter((each.pattern, each.handler.mode) for each in wanted.values() if not each.handler.name)
    for (pattern, _), handlers in unnamed.items():
        if handlers > 1:
            logger.warning(
                "%d handlers of %s differ only in their order: give each a name=..., or reordering them will swap their "
                "queued events",
                *(handlers, pattern),
            )
    for subscription in wanted.values():
        await _create(mesh, subscription)
    try:
        async with asyncio.timeout(None if wanted else CLEANUP_TIMEOUT):
            # The sidecar outlives the application, and keeps the subscriptions of its earlier runs.
            for each in await mesh.ask("GET", "/v1/subscriptions"):
                if (name := each["name"]) not in wanted and each["path"] == EVENTS_PATH + name:
                    logger.info("deleting subscription %s, which no longer has a handler", name)
                    await mesh.ask("DELETE", f"/v1/subscriptions/{name}")
    except TimeoutError:
        logger.debug("there is no sidecar yet, and no event handler needs one")
    except CallError as error:
        logger.warning("subscriptions of an earlier run may still exist: %s", error.detail)


async def _create(mesh: Mesh, subscription: Subscription) -> None:
    while True:
        await mesh.ready()
        try:
            await mesh.ask("PUT", f"/v1/subscriptions/{subscription.name}", subscription.declaration())
            return
        except CallError as error:
            if not (error.retryable and error.by_mesh):
                raise
            logger.warning("subscription %s could not be created yet: %s", subscription.name, error.detail)
        await asyncio.sleep(RETRY_DELAY)
