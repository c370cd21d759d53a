"""ASGI middleware that runs an application in the context of the message that it handles."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from anyio.to_thread import current_default_thread_limiter
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshq.core.http import HttpRequest
from meshq.sdk.asgi import ABANDONED_SCOPE_KEY, is_caused_by_disconnect, must_propagate
from meshq.sdk.bodies import MAX_BODY_BYTES
from meshq.sdk.cause import describe_exception
from meshq.sdk.context import Context
from meshq.sdk.errors import Problem, build_handler_failure
from meshq.sdk.mesh import Mesh
from meshq.sdk.propagation import use_context

CONTEXT_SCOPE_KEY = "meshq.context"
"""The key of a request's `Context` in its ASGI scope."""
MAX_THREADS = 2048
"""Maximum size of the thread pool for synchronous handlers.

A hung handler cannot be cancelled, so without a limit the pool could grow indefinitely.
"""


async def call_in_context(
    app: ASGIApp, mesh: Mesh, scope: Scope, receive: Receive, send: Send, *, is_from_sidecar: bool
) -> None:
    """Call `app` with a request, so that the calls it makes inherit the trace, deadline and idempotency key.

    Two checks prevent the application from reporting success for work that it did not do:

    - If the handler forgot to await a call, or caught the exception from `Context.retry` or `Context.reject`, sending
      the response raises an exception. Dependencies with `yield` receive that exception, and can roll back.
    - The response to a job or event is buffered until `app` returns. FastAPI runs dependency cleanup and background
      tasks after it sends the response, and a failure in them must cause a retry.

    An error response to a job or event gets the `Meshq-Cause` header, but only if `is_from_sidecar` is set. The
    sidecar removes that header, whereas any other client would see the traceback.
    """
    if CONTEXT_SCOPE_KEY in scope:  # a Service mounted in another application on the link
        return await app(scope, receive, send)
    context = scope[CONTEXT_SCOPE_KEY] = Context(request_from_scope(scope), mesh, lambda: ABANDONED_SCOPE_KEY in scope)
    is_from_mesh = "meshq-message-id" in context.headers
    is_durable = "meshq-durable" in context.headers
    buffered_messages: list[Message] = []
    status = 0
    body_size = 0
    response_started = False
    unrelated_error = sys.exception()  # the event loop itself may be running in an `except` block

    def add_cause(message: Message) -> Message:
        # Frameworks send an error response from their `except` block, so its exception is still being handled.
        if message.get("status", 0) >= 400 and is_durable and is_from_sidecar:
            error = sys.exception()
            if error is not None and error is not unrelated_error:
                cause = describe_exception(error)
                if cause.location or message["status"] >= 500:  # the body explains the framework's own 404 or 422
                    return {**message, "headers": [*message.get("headers", ()), cause.as_header()]}
        return message

    async def send_problem(problem: Problem) -> None:
        await problem_response(problem)(scope, receive, lambda message: send(add_cause(message)))

    async def flush() -> None:
        nonlocal response_started
        response_started = True
        if context.progress_reporter is not None:
            await context.progress_reporter.flush()
        while buffered_messages:
            await send(buffered_messages.pop(0))

    async def check_handler_outcome(status: int) -> None:
        if context.raised_problem is not None and status != context.raised_problem.status:
            raise context.raised_problem
        if status < 400 and "nested" in vars(context):
            await context.nested.check_all_awaited()

    async def checked_send(message: Message) -> None:
        nonlocal status, body_size, response_started
        if message["type"] == "http.response.start":
            await check_handler_outcome(message["status"])
            status = message["status"]
            body_size = 0
            buffered_messages.clear()  # middleware may respond to an exception that was raised after the first response
        if not is_durable:
            context.has_responded = True
            response_started = True
            await send(message)
            if message["type"] == "http.response.body" and not message.get("more_body"):
                context.finished = True  # background tasks must not inherit the caller's deadline
            return
        buffered_messages.append(add_cause(message))
        body_size += len(message.get("body", b""))
        # Streamed responses are buffered too, because the receiver treats them as complete after Content-Length bytes.
        if status >= 400 or (body_size > MAX_BODY_BYTES and message.get("more_body")):
            await flush()

    try:
        with use_context(context), _extra_thread() if is_from_mesh else nullcontext():
            await app(scope, receive, checked_send)
            if buffered_messages:  # background tasks and dependency cleanup have run since the first check
                await check_handler_outcome(status)
    except BaseException as error:
        if response_started:
            raise
        if context.raised_problem is not None and isinstance(error, Exception):
            return await send_problem(context.raised_problem)
        if is_durable and not (must_propagate(error) or is_caused_by_disconnect(error)):
            await send_problem(build_handler_failure(error))  # the server's own 500 would lack the cause
        raise
    else:
        await flush()
    finally:
        if context.progress_reporter is not None:
            context.progress_reporter.close()


def request_from_scope(scope: Scope) -> HttpRequest:
    """Return the request of an ASGI scope, without its body."""
    method = scope.get("method", "GET").encode()  # a WebSocket scope has none
    path = scope.get("raw_path") or scope["path"].encode()
    query = scope["query_string"]
    return HttpRequest(method, path + b"?" + query if query else path, scope["headers"], body=None)


def problem_response(problem: Problem) -> Response:
    """Return the `application/problem+json` response for `problem`."""
    response = problem.as_response()
    return Response(response.body, response.status, {name.decode(): value.decode() for name, value in response.headers})


@contextmanager
def _extra_thread() -> Iterator[None]:
    """Add one thread to the pool for synchronous handlers (40 threads by default) for the duration of the block.

    The sidecar already limits concurrency. If the pool imposed a second limit, messages would wait for a thread
    although another instance could handle them.
    """
    limiter = current_default_thread_limiter()
    added_threads = int(limiter.total_tokens < MAX_THREADS)
    limiter.total_tokens += added_threads
    try:
        yield
    finally:
        limiter.total_tokens = max(1, limiter.total_tokens - added_threads)
