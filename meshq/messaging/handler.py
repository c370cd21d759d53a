"""Handlers and layers, from which the data path is composed.

A handler takes a message and returns its result. It fails with `ProblemError`, and is cancelled with its task. A layer
adds one feature to the handler below it, and keeps its state for a message in local variables:

    async def reject_debug_requests(inner: Serve, message: Message) -> Attempt:
        if get_header(message.request.headers, b"x-debug"):
            raise problem_error(Code.DENIED, "X-Debug is not allowed")
        return await inner(message)

A layer with nothing to do afterwards may be a plain function that returns `inner(message)`. That saves a coroutine.
"""

from collections.abc import Awaitable, Callable
from functools import partial

type Handler[MessageT, ResultT] = Callable[[MessageT], Awaitable[ResultT]]
type Layer[MessageT, ResultT] = Callable[[Handler[MessageT, ResultT], MessageT], Awaitable[ResultT]]


def stack[MessageT, ResultT](
    *layers: Layer[MessageT, ResultT] | None, to: Handler[MessageT, ResultT]
) -> Handler[MessageT, ResultT]:
    """Return a handler that passes a message through `layers`, in order, to `to`. None stands for a disabled layer."""
    handler = to
    for layer in reversed(layers):
        if layer is not None:
            handler = partial(layer, handler)
    return handler
