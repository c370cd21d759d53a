"""Runs a handler with its dependencies. A function that is not async runs in a thread.

Work that a handler did not do must not look done: a returned coroutine is awaited, and a forgotten `await` is an error.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from contextvars import Context as VariableContext
from contextvars import copy_context
from functools import partial
from inspect import isasyncgenfunction, isgeneratorfunction
from typing import Any, TypeVar

from meshq.core.http import HttpRequest, HttpResponse
from meshq.sdk.context import Context
from meshq.sdk.handlers import Dependency, Function, Handler, Places, Query, called

T = TypeVar("T")
_UNSET = object()

Conclude = Callable[[Any, Handler, HttpRequest], HttpResponse]
"""Turns a handler's result into the response. Raises TypeError, ValueError."""


def run_handler(
    handler: Handler, arguments: dict[str, Any], conclude: Conclude, context: Context, places: Places, query: Query
) -> Awaitable[HttpResponse]:
    """The response of the handler, called with `arguments`. Its dependencies take theirs from the request. `conclude`
    gets the result."""
    if not handler.dependencies:
        return _run(handler, arguments, conclude, context.request)
    return _with_dependencies(handler, arguments, conclude, context, places, query)


async def _run(handler: Handler, arguments: dict[str, Any], conclude: Conclude, request: HttpRequest) -> HttpResponse:
    if handler.is_async:
        result = await handler.function(**arguments)
    else:
        result = await _to_its_end(handler.function, arguments)
    if result is not None and hasattr(result, "__await__"):
        result = await finished(result)
    return conclude(result, handler, request)


async def _to_its_end(function: Function, arguments: dict[str, Any]) -> Any:
    """Runs the function in a thread. A thread cannot be cancelled, so a cancelled task waits for it: the session or
    transaction around the handler must not end while the handler uses it. A second cancellation ends that wait."""
    wanted = True

    def call() -> Any:
        return _call(function, arguments) if wanted else None

    running = asyncio.get_running_loop().run_in_executor(None, partial(copy_context().run, call))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        wanted = False
        await asyncio.wait((running,))
        running.exception()  # otherwise asyncio logs "exception was never retrieved"
        raise


def _call(function: Function, arguments: dict[str, Any]) -> Any:
    try:
        return function(**arguments)
    except StopIteration as error:  # a future cannot hold StopIteration, and would never complete
        raise RuntimeError(f"{getattr(function, '__name__', function)} raised StopIteration") from error


async def finished(result: Any) -> Any:
    """Awaits the result if necessary: a plain function may wrap an async one."""
    while hasattr(result, "__await__"):
        result = await result
    return result


async def _with_dependencies(
    handler: Handler, arguments: dict[str, Any], conclude: Conclude, context: Context, places: Places, query: Query
) -> HttpResponse:
    """The dependencies see every failure of the handler, so that a transaction is rolled back."""
    made: dict[Function, Any] = {}

    async def make(dependency: Dependency) -> Any:
        function = dependency.handler.function
        if not dependency.use_cache or function not in made:
            own = dependency.handler.arguments(context, places, query)
            for each in dependency.handler.dependencies:
                own[each.argument] = await make(each)
            made[function] = await _entered(stack, dependency.handler, own)
        return made[function]

    failure: BaseException | None = None
    async with AsyncExitStack() as stack:
        for each in handler.dependencies:
            value = await make(each)
            if each.argument:
                arguments[each.argument] = value
        try:
            response = await _run(handler, arguments, conclude, context.request)
            await settled(context)
            return response
        except BaseException as error:
            failure = error
            raise
    raise RuntimeError(
        f"{handler.name} failed, and a dependency of it caught that: it has to raise it again"
    ) from failure


async def _entered(stack: AsyncExitStack, handler: Handler, arguments: dict[str, Any]) -> Any:
    """The value that a dependency returns or yields. The handler sees the context variables that the dependency sets,
    even from a thread."""
    function = called(handler.function)
    if isasyncgenfunction(function):
        return await stack.enter_async_context(asynccontextmanager(handler.function)(**arguments))
    if handler.is_async:
        return await finished(await handler.function(**arguments))
    context = copy_context()
    if not isgeneratorfunction(function):
        return await finished(await _in_thread(context, _call, handler.function, arguments))
    manager = contextmanager(handler.function)(**arguments)
    value = await _in_thread(context, manager.__enter__)

    async def leave(*raised: Any) -> bool | None:
        return await _in_thread(context, manager.__exit__, *raised)

    stack.push_async_exit(leave)
    return value


async def _in_thread(context: VariableContext, function: Callable[..., T], *args: Any) -> T:
    """The variables that the function sets are set in `context` and in the running task."""
    try:
        return await asyncio.get_running_loop().run_in_executor(None, partial(context.run, function, *args))
    finally:
        for variable, value in context.items():
            if variable.get(_UNSET) is not value:
                variable.set(value)


async def settled(context: Context) -> None:
    """Raises TypeError for a call that was not awaited, and the Problem of `retry` or `reject` if the handler caught
    it."""
    if "nested" in vars(context):  # the handler made calls
        await context.nested.settle()
    if context.ended is not None:
        raise context.ended
