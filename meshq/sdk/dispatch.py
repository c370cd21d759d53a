"""Finds the handler for a request, and turns its result or exception into a response.

An event of an older major version passes through a chain of upgrades before it reaches its handler.
"""

import asyncio
import logging
import os
import re
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import cached_property, partial
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qsl, unquote

from meshq.core.http import HttpRequest, HttpResponse, header
from meshq.core.known_subscriptions import EVENTS_PATH
from meshq.core.subscriptions import Mode, Pattern
from meshq.link.frames import UNHANDLED
from meshq.sdk import tracing
from meshq.sdk.bodies import decode
from meshq.sdk.context import Context
from meshq.sdk.current import within
from meshq.sdk.handlers import Function, Handler, Places, Query, called
from meshq.sdk.operation import Template
from meshq.sdk.problem import APP_ERROR, HANDLER_FAILED, CallError, Problem
from meshq.sdk.reply import Reply, as_response, by_name
from meshq.sdk.running import finished, run_handler, settled

if TYPE_CHECKING:
    from meshq.sdk.mesh import Mesh


logger = logging.getLogger(__name__)

Answer = Callable[[Context], Awaitable[HttpResponse]]
CallNext = Callable[[Context], Awaitable[Reply[Any]]]
"""A middleware calls this to get the answer."""
Middleware = Callable[[Context, CallNext], Awaitable[Any]]


class Upgrade(NamedTuple):
    event: str
    old: int
    new: int
    handler: Handler


def chain(upgrades: Iterable[Upgrade], event: str, old: int, new: int) -> tuple[Upgrade, ...]:
    """The shortest chain of upgrades from `old` to `new`; () if none exists or none is needed."""
    steps = [each for each in upgrades if each.event == event]
    ways: dict[int, tuple[Upgrade, ...]] = {old: ()}
    reached = [old]
    for major in reached:  # grows meanwhile, so the nearest majors come first
        for step in steps:
            if step.old == major and step.new not in ways:
                ways[step.new] = (*ways[major], step)
                reached.append(step.new)
    return ways.get(new, ())


_BETWEEN = frozenset({__name__, "meshq.sdk.running", "asyncio.threads", "concurrent.futures.thread"})


class HandlerRoute(NamedTuple):
    method: str
    path: Template
    handler: Handler


class _Unhandled(Problem):
    """No handler matches the request."""


class On(NamedTuple):
    pattern: Pattern
    mode: Mode
    name: str
    """The subscription's name if the app chose one, otherwise ""."""
    filter: Mapping[str, str]
    start: str | int | None
    handler: Handler


@dataclass(frozen=True)
class Subscribed:
    """One subscription: a major version of an event, and its handler."""

    on: On
    pattern: Pattern
    steps: tuple[Upgrade, ...]
    """The upgrades that lead to the handler's major version."""

    @property
    def first(self) -> Handler:
        """The function that gets the original body: the first upgrade, or else the event's handler."""
        return self.steps[0].handler if self.steps else self.on.handler

    @cached_property
    def topics(self) -> re.Pattern[bytes]:
        """Matches the topics of its events, with a dot before them: `.payments.card.settled.v1`."""
        one = r"\.[^.]+"
        wildcards = {"*": one, "#": f"(?:{one})*"}
        labels = self.pattern.binding.split(".")
        return re.compile("".join(wildcards.get(each, rf"\.{re.escape(each)}") for each in labels).encode())

    @cached_property
    def topic_field(self) -> tuple[bytes, bytes]:
        """The field that its events carry, unless the pattern has wildcards."""
        return b"Meshq-Topic", self.pattern.binding.encode()


class Dispatcher:
    """`app_token` is MESHQ_APP_TOKEN, which proves that a request at the app's port comes from the sidecar.
    `middleware` lists the outermost first. `on_errors` maps exception classes to their handlers. The routes in `last`
    are tried after all others. `events` are the subscriptions by name."""

    def __init__(
        self,
        mesh: "Mesh | None",
        app_token: str,
        middleware: Sequence[Middleware],
        on_errors: Mapping[type[BaseException], Function],
        routes: Iterable[HandlerRoute],
        last: Iterable[HandlerRoute],
        events: Mapping[str, Subscribed],
    ) -> None:
        self._mesh = mesh
        self._app_token = app_token.encode()
        self._on_any = {kind: on_errors[kind] for kind in (Exception, BaseException) if kind in on_errors}
        """The catch-all exception handlers."""
        expected = {kind: function for kind, function in on_errors.items() if kind not in self._on_any}
        self._answer: Answer = partial(_answered, self._handled, expected)
        for each in reversed(middleware):
            self._answer = partial(_answered, partial(_through, each, self._answer), {})
        self._said = False
        """Whether the warning about unproved callers has been logged."""
        self._instance = os.urandom(8).hex()
        self._exact: dict[str, dict[str, Handler]] = defaultdict(dict)
        """Path -> method -> handler, for paths without parameters."""
        self._templates: list[HandlerRoute] = []
        for route in routes:
            if route.path.names:
                self._templates.append(route)
            else:
                self._exact[route.path.text][route.method] = route.handler
        self._last = tuple(last)
        self._events = {EVENTS_PATH + name: each for name, each in events.items()}

    async def respond(self, request: HttpRequest, *, linked: bool = False) -> HttpResponse:
        """`linked`: the request came over the link, so it is from the sidecar. Raises only on cancellation."""
        if not linked:
            found = self._proved(request)
            if isinstance(found, Problem):
                return found.as_response()
            request = found
        context = Context(request, self._mesh)
        with within(context):
            try:
                if not tracing.is_used():
                    return await self._answer(context)
                with tracing.parent(context.headers):
                    return await self._answer(context)
            except BaseException as error:
                if _is_cancelled(error):
                    raise
                return await self._failed(error, context)

    def _proved(self, request: HttpRequest) -> HttpRequest | Problem:
        """Authenticate a request at the app's port. Without the sidecar's token, its caller is only claimed."""
        from hmac import compare_digest  # imported late: it loads OpenSSL, which an app on the link never needs

        shown = header(request.headers, b"meshq-app-token")
        if self._app_token and shown is not None and compare_digest(shown, self._app_token):
            return request
        if self._app_token and (
            shown is not None
            or request.target.startswith(EVENTS_PATH.encode())
            or any(name.lower().startswith(b"meshq-") for name, _ in request.headers)
        ):
            detail = "events and Meshq-* fields are taken only with the Meshq-App-Token of this app's sidecar"
            return Problem("denied", detail, retryable=False)
        if not self._app_token and not self._said and header(request.headers, b"meshq-caller") is not None:
            self._said = True
            logger.warning("callers are not proved at the app's port: give sidecar and app the same MESHQ_APP_TOKEN")
        claimed = [
            (b"Meshq-Caller-Claimed" if name.lower() == b"meshq-caller" else name, value)
            for name, value in request.headers
        ]
        return request._replace(headers=claimed)

    async def _failed(self, error: BaseException, context: Context) -> HttpResponse:
        """The response to an exception that has passed through all middleware."""
        asked = b"%b %b" % (context.request.method, context.request.target)
        logger.error("the handler of %s failed", asked.decode("latin-1"), exc_info=_from_handler(error))
        try:
            response = await _explained(error, self._on_any, context)
        except Exception:
            logger.exception("the exception handler failed too")
            response = None
        if response is not None:
            return response
        meant = _meant(error)
        wait = meant.retry_after if isinstance(meant, CallError) else None
        return Problem(HANDLER_FAILED, "the handler failed; its log says why", retry_after=wait).as_response()

    async def _handled(self, context: Context) -> HttpResponse:
        request = context.request
        path, _, query = request.target.decode("latin-1").partition("?")
        if path.startswith(EVENTS_PATH):
            if (event := self._event(path, request)) is not None:
                return await self._take(event, context)
            if path in self._events:
                logger.info("an event of %s is passed over: no handler wants it any more", context.topic)
                return HttpResponse(204, [])
        handler, places = self._find(request.method.decode("latin-1"), path)
        given: Query = {}
        for name, value in parse_qsl(query, keep_blank_values=True) if query else ():
            given.setdefault(name, []).append(value)
        arguments = handler.arguments(context, places, given)
        response = await run_handler(handler, arguments, _as_answer, context, places, given)
        return _mark(response) if any(handler is route.handler for route in self._last) else response

    def _find(self, method: str, path: str) -> tuple[Handler, Places]:
        """Raises Problem: 404, or 405."""
        wanted = ("GET", "HEAD") if method == "HEAD" else (method,)
        methods = self._exact.get(path) or self._exact.get(unquote(path), {})
        for each in wanted[::-1]:
            if each in methods:
                return methods[each], {}
        allowed = set(methods)
        for route in (*self._templates, *self._last):
            places = route.path.match(path)
            if places is not None:
                if route.method in wanted:
                    return route.handler, {name: unquote(value) for name, value in places.items()}
                allowed.add(route.method)
        if allowed:
            detail = f"{path} takes {', '.join(sorted(allowed))}, not {method}"
            raise _Unhandled("method-not-allowed", detail, status=405, retryable=False)
        raise _Unhandled("not-found", f"nothing handles {path}", status=404, retryable=False)

    def _event(self, path: str, request: HttpRequest) -> Subscribed | None:
        """An earlier release may have used this subscription name for another event, or another name for this event. So
        the topic decides which handler gets the event."""
        found = self._events.get(path)
        # If the SDK made the name from the event, no other event can have used the name.
        if found is not None and (not found.on.name or found.topic_field in request.headers):
            return found
        told = header(request.headers, b"meshq-topic")
        if told is None or (found is not None and found.topics.fullmatch(b"." + told)):
            return found
        return next((each for each in self._events.values() if each.topics.fullmatch(b"." + told)), None)

    async def _take(self, event: Subscribed, context: Context) -> HttpResponse:
        handler = event.on.handler
        if event.on.mode is Mode.BROADCAST:
            context.instance = self._instance
        if event.steps:
            arguments = await _upgraded(handler, event.steps, context)
        else:
            arguments = handler.arguments(context, {}, {})
        return await run_handler(handler, arguments, _as_outcome, context, {}, {})


async def _answered(
    answer: Answer, on_errors: Mapping[type[BaseException], Function], context: Context
) -> HttpResponse:
    """The response of a handler or middleware, or the response that its exception stands for. Other exceptions
    propagate to the surrounding middleware."""
    try:
        response = await answer(context)
        if "nested" in vars(context) or context.ended is not None:
            await settled(context)
        return response
    except _Unhandled as problem:
        return _mark(problem.as_response())
    except BaseException as error:
        if _is_cancelled(error):
            raise
        said = await _explained(error, on_errors, context)
        if said is None:
            raise
        return said


async def _explained(
    error: BaseException, on_errors: Mapping[type[BaseException], Function], context: Context
) -> HttpResponse | None:
    """The response that an exception stands for; None if the exception is a failure."""
    context.nested.forget()
    meant = _meant(error)
    handler = next((on_errors[kind] for kind in type(meant).__mro__ if kind in on_errors), None)
    answer: Any = None
    try:
        if handler is not None:
            if iscoroutinefunction(called(handler)):
                answer = await handler(context, meant)
            else:
                answer = await finished(await asyncio.to_thread(handler, context, meant))
            await context.nested.settle()
    except Exception as other:
        answer = _problem(_meant(other))
        if answer is None:
            raise
    finally:
        context.ended = None
    if answer is None:  # as if there were no exception handler
        answer = _problem(meant)
    if answer is None or isinstance(answer, Problem):
        return None if answer is None else answer.as_response()
    return as_response(answer, context.request)


async def _upgraded(handler: Handler, steps: tuple[Upgrade, ...], context: Context) -> dict[str, Any]:
    request = context.request
    content_type = (header(request.headers, b"content-type") or b"").decode("latin-1")
    first = steps[0].handler.body
    value = None if first is None else decode(request.body, content_type, first.type)
    for step in steps:
        value = await finished(step.handler.function(**_of_value(step.handler, value, context)))
    return _of_value(handler, value, context)


def _of_value(handler: Handler, value: Any, context: Context) -> dict[str, Any]:
    found = {} if handler.body is None else {handler.body.argument: value}
    return {**found, handler.context_name: context} if handler.context_name else found


def _as_answer(result: Any, handler: Handler, request: HttpRequest) -> HttpResponse:
    return as_response(result, request, handler.declared, handler.status)


def _as_outcome(result: Any, handler: Handler, request: HttpRequest) -> HttpResponse:
    """The response for the result of an event handler."""
    if result is None:
        return HttpResponse(204, [])
    if isinstance(result, Exception):  # a Problem, as an exception handler returns it
        raise result
    if callable(result) or isinstance(result, Generator | AsyncGenerator | Future):
        raise TypeError(
            f"{handler.name} returned {result!r}, which nobody calls or waits for: the event is not handled"
        )
    return as_response(result, request) if isinstance(result, Reply) else HttpResponse(204, [])


async def _through(middleware: Middleware, answer: Answer, context: Context) -> HttpResponse:
    response, given = HttpResponse(204, []), Reply[Any]()
    before: Counter[str] | None = None

    async def call_next(ctx: Context) -> Reply[Any]:
        nonlocal response, given, before
        before = ctx.nested.count_from(before)  # a repeated handler must get the same idempotency keys
        response = await answer(ctx)
        headers = by_name(response.headers)
        given = Reply(response.body, response.status, headers, headers.pop("content-type", None))
        return given

    result = await middleware(context, call_next)
    if result is None:
        raise TypeError(
            f"the middleware {middleware} returned nothing: it has to return an answer, such as that of call_next"
        )
    return response if result is given else as_response(result, context.request)


def _is_cancelled(error: BaseException) -> bool:
    """Whether the handler's own task is ending, because the caller hung up or the service stops. A CancelledError from
    something that the handler awaited is a failure instead."""
    task = asyncio.current_task()
    cancelled = isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling() > 0
    return cancelled or isinstance(error, KeyboardInterrupt | GeneratorExit)


def _meant(error: BaseException) -> BaseException:
    """Unwrap an exception group (from a TaskGroup) that holds one exception or only Problems."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    meant = [_meant(each) for each in error.exceptions]
    return meant[0] if len(meant) == 1 or all(isinstance(each, Problem) for each in meant) else error


def _problem(error: BaseException) -> Problem | None:
    """The answer that a raised Problem or HTTPException (FastAPI, Flask's `abort`) stands for. None for a failure,
    which includes an uncaught CallError."""
    if isinstance(error, Problem):
        return None if isinstance(error, CallError) else error
    if not any(kind.__name__ == "HTTPException" for kind in type(error).__mro__):
        return None
    status = getattr(error, "status_code", getattr(error, "code", None))
    if not isinstance(status, int) or status < 400:
        return None
    detail = getattr(error, "detail", getattr(error, "description", None))
    return Problem(APP_ERROR, str(detail or ""), status=status)


def _mark(response: HttpResponse) -> HttpResponse:
    return response._replace(headers=[*response.headers, UNHANDLED])


def _from_handler(error: BaseException) -> BaseException:
    """Strip the SDK's frames from the top of the traceback; they tell the handler's author nothing."""
    inner = error.__traceback__
    while inner is not None and inner.tb_frame.f_globals.get("__name__") in _BETWEEN:
        inner = inner.tb_next
    return error.with_traceback(inner or error.__traceback__)
