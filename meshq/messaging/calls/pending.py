"""A call at its caller, and the events for which its coroutine waits."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from meshq.core.delivery.appointments import Grant
from meshq.core.errors import Problem
from meshq.core.http import HttpResponse
from meshq.core.protocol.call import Call
from meshq.core.protocol.message import Request, StreamFrame
from meshq.core.protocol.message_codec import decode, encode_request
from meshq.core.protocol.topology import Destination
from meshq.core.traffic.routing import Route
from meshq.interfaces import Delivery
from meshq.messaging.calls.balancer import UNRESTRICTED, Restriction, Target
from meshq.runtime.tasks import resolve_future


class Signal(Enum):
    """An event that the broker or a timer causes."""

    TIMER = auto()
    APPOINTED = auto()  # an instance has offered room, and the call has been sent to it
    BROKER_CHANGED = auto()
    BROKER_WORKS = auto()  # it has just delivered a message
    UNROUTABLE = auto()  # a copy for the call's queue has reached no queue
    RETURNED = auto()  # the call was sent directly, and has certainly not reached its holder
    HOLDER_UNREACHABLE = auto()  # the holder's queue is missing
    MAYBE_LOST = auto()  # the broker may have lost what was sent
    DISCONNECTED = auto()  # the reply queue is gone, with all that it held


Event = HttpResponse | Problem | StreamFrame | Signal


class ExternalCall(NamedTuple):
    """How a call to an external AMQP client differs from a call within the mesh."""

    properties: dict[str, Any]
    decode_reply: Callable[[Delivery], HttpResponse | None]
    """Returns None for an intermediate reply, after which the final one is still to come."""
    unroutable_problem: Problem


@dataclass(slots=True, eq=False)
class PendingCall:
    """A request-reply call that awaits its response.

    Thousands can be pending, so the headers and body are stored only once, encoded in `encoded_message`.
    """

    id: str
    call: Call
    """The call without its headers and body."""
    route: Route
    destination: Destination
    encoded_message: bytes
    deadline_ms: int
    """The deadline in mesh time."""
    timeout_ms: int
    started_at: float
    external: ExternalCall | None = None
    """Set if the target is an external AMQP client. `encoded_message` is then the raw body."""
    is_idempotent: bool = False
    number: int = 0
    """The `Request.number` in `encoded_message`."""
    is_timeout_extensible: bool = False
    """Whether the timeout restarts whenever the request's upload makes progress, or while an open-ended call runs."""
    is_open_ended: bool = False
    """The `Request.is_open_ended` in `encoded_message`."""
    restriction: Restriction = UNRESTRICTED
    holder: Target | None = None
    grant: Grant | None = None
    batch: int = 0
    """The serial number of the message that has carried the call directly to `holder`."""
    probe_at: float = 0.0
    crash_count: int = 0
    is_sent: bool = False
    is_waiting_for_room: bool = False
    """Whether the call waits at its caller instead of in its queue."""
    _events: list[Event] = field(default_factory=list)
    _woken: "asyncio.Future[None] | None" = None

    @property
    def request(self) -> Request:
        """The request decoded from `encoded_message`. Not available for an external call."""
        (request,) = decode(self.encoded_message)
        assert isinstance(request, Request)
        return request

    def set_request(self, request: Request) -> None:
        self.encoded_message = encode_request(request)
        self.number = request.number
        self.crash_count = request.crash_count

    def post(self, event: Event) -> None:
        self._events.append(event)
        if self._woken is not None:
            resolve_future(self._woken, result=None)

    async def receive(self) -> Event:
        if not self._events:
            self._woken = asyncio.get_running_loop().create_future()
            await self._woken
        return self._events.pop(0)
