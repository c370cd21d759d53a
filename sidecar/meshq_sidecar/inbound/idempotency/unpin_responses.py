"""Unpins the stored responses to a handler's nested calls once its message has succeeded.

`meshq.core.delivery.idempotency` explains pinning. A layer is middleware: it passes a `Message` toward the app by
calling `inner`, and returns the resulting `Attempt`.
"""

from contextlib import suppress

from meshq.core.delivery.decisions import Completion
from meshq.core.delivery.idempotency import find_succeeded_origin
from meshq.core.http.messages import HttpResponse
from meshq.interfaces import IdempotencyStore, StoreUnavailableError
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve


async def unpin_responses(
    key_store: IdempotencyStore, service: str, tasks: BackgroundTasks, inner: Serve, message: Message
) -> Attempt:
    attempt = await inner(message)
    decision = attempt.app_decision
    response = decision.response if isinstance(decision, Completion) else decision
    if isinstance(response, HttpResponse):
        origin = find_succeeded_origin(service, message.request, response)
        if origin:
            tasks.start(_try_unpin(key_store, origin), "unpin stored responses")
    return attempt


async def _try_unpin(store: IdempotencyStore, origin: str) -> None:
    with suppress(StoreUnavailableError):  # the responses then stay pinned until they expire
        await store.unpin_responses(origin)
