"""The mutable state of one request-reply call, which `CallReceiver` and the layers (middleware) share."""

import asyncio
from dataclasses import dataclass

from meshq.core.delivery.decisions import CancelRequest, ReturnCall
from meshq.core.http.streams import BodyStream
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.place import Place


@dataclass(slots=True, eq=False)
class InboundCall:
    """A call from its arrival until its response, including any stream, has been sent."""

    place: Place
    """The call's slot at the app, or its position in the line for a slot."""
    handle: DeliveryHandle
    """Holds the AMQP delivery, and can abort the request to the app."""
    outlives_caller: bool = False
    """Whether the running call outlasts its caller, so that a retry with its idempotency key gets the response."""
    started_at: float | None = None
    """When the app received the call, in monotonic seconds."""
    early_decision: CancelRequest | ReturnCall | None = None
    """Set if the call must end early: it is dropped (`CancelRequest`) or returned to its caller (`ReturnCall`)."""
    cancelled_at: float | None = None
    """When the caller stopped waiting, on the event loop's clock."""
    task: asyncio.Task[object] | None = None
    """The call's task, while the layer `decide` can handle its cancellation."""
    idle_since: float | None = None
    """When a gRPC stream or a direct upload gave up its slot before its response had begun, in monotonic seconds."""
    is_streaming: bool = False
    response_stream: BodyStream | None = None
    """The app's streamed response, which may outlast the call's stream while it is recorded."""

    @property
    def is_interrupted(self) -> bool:
        return self.early_decision is not None

    def cancel(self) -> None:
        """Stop the call, because its caller is no longer waiting."""
        self.interrupt(CancelRequest())
        # `interrupt` ignores a call that has started or is already interrupted, but a cancellation always applies.
        self.early_decision = CancelRequest()
        self.cancelled_at = self.cancelled_at or asyncio.get_running_loop().time()
        if not self.outlives_caller:
            self.handle.abort()

    def interrupt(self, decision: CancelRequest | ReturnCall) -> None:
        """End the call with `decision`, unless the app has received it."""
        if self.started_at is None and self.early_decision is None:
            self.early_decision = decision
            if self.task is not None:
                self.task.cancel()
