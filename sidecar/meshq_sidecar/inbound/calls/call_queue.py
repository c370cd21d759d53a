"""Takes calls from a topic's replicated queue as far as the app has room for them.

The queue holds only a *copy* of each call. The caller keeps the original, and grants it to one instance, its *holder*.
A call that this instance takes needs a *place* in the `CallLine`, and *room* is the number of free places.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from meshq.interfaces import Broker, ConsumerHandle, Delivery
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.call_line import LOOKAHEAD_SECONDS, CallLine
from meshq_sidecar.inbound.admission.prefetch_size import MAX_UNSTARTED_SECONDS
from meshq_sidecar.inbound.delivery.place import Place


class CallQueue:
    """The consumer of one call queue.

    Once a call has a holder, its caller tracks it and the queued copy is obsolete. Acknowledging the copy therefore
    only asks the broker for the next call, and is delayed until there is room for one.

    Args:
        broker: The broker to consume from.
        queue: The name of the queue.
        line: Decides whether there is room.
        may_consume: Returns False if a traffic split gives this instance no calls, or the next does not fit in memory.
        receive: Called with each delivery and its place, or None if it must be requeued.
    """

    def __init__(
        self,
        broker: Broker,
        queue: str,
        line: CallLine,
        may_consume: Callable[[], bool],
        receive: Callable[[Delivery, Place | None], None],
    ) -> None:
        self._broker = broker
        self._queue = queue
        self._line = line
        self._may_consume = may_consume
        self._receive = receive
        self._subscription: ConsumerHandle | None = None
        self._prefetch = 0
        self._is_stopped_for_room = False
        """Whether a call has found no room, so that the queue is not consumed until there is some."""
        self._reserved_places: deque[Place] = deque()
        """The places of the calls that a backlog is expected to deliver. Other calls and jobs would take their room."""
        self.delayed_ack_count = 0
        """The number of obsolete copies that the broker still counts as in flight."""
        self._tasks = BackgroundTasks()

    @property
    def is_subscribed(self) -> bool:
        return self._subscription is not None

    async def close(self) -> None:
        self._unsubscribe()
        await self._tasks.close()

    def reconcile(self) -> None:
        """Subscribe, resubscribe or unsubscribe, so that the prefetch follows the room in the line."""
        prefetch = 0 if self._is_stopped_for_room or not self._may_consume() else self._line.prefetch
        if not prefetch or prefetch >= 2 * self._prefetch:  # a smaller change is not worth a new subscription
            self._unsubscribe()
        if prefetch and self._subscription is None:
            self._prefetch = prefetch
            self._subscription = self._broker.subscribe(self._queue, prefetch, self._on_delivery)

    def acknowledge(self, delivery: Delivery, has_backlog: bool) -> None:
        """Acknowledge an obsolete copy. `has_backlog` is whether further calls are probably waiting behind it."""
        if self._subscription is None or (self._line.has_room and not has_backlog):
            delivery.ack()
        else:
            self.delayed_ack_count += 1
            self._tasks.start(self._acknowledge_when_room(delivery, has_backlog), "ask for the next call")

    def skip(self, delivery: Delivery, place: Place, has_backlog: bool) -> None:
        """Acknowledge a copy that has started nothing. Its slot goes to the next, or each such copy would cost a turn."""
        if has_backlog and place.has_slot and self._subscription is not None:
            self._keep_for_next_call(self._line.transfer(place))
            delivery.ack()
        else:
            place.leave()
            self.acknowledge(delivery, has_backlog)

    def _on_delivery(self, delivery: Delivery) -> None:
        place = None
        if self._subscription is not None:  # otherwise the call was in transit when the consumer was cancelled
            place = self._reserved_places.popleft() if self._reserved_places else self._line.try_enter_from_queue()
            if place is None:  # jobs, or calls that bypass the queue, occupy the app, which the broker does not know
                self._stop_until_there_is_room()
        self._receive(delivery, place)

    def _stop_until_there_is_room(self) -> None:
        self._unsubscribe()
        if not self._is_stopped_for_room:
            self._is_stopped_for_room = True
            self._tasks.start(self._resume_when_room(), "resume consuming calls")

    async def _acknowledge_when_room(self, delivery: Delivery, has_backlog: bool) -> None:
        """Acknowledge a copy once there is room, or else in time to avoid the broker's consumer timeout."""
        place = Place(self._line)
        has_room = await self._line.reserve(place, MAX_UNSTARTED_SECONDS)
        self.delayed_ack_count -= 1
        delivery.ack()
        del delivery  # frees its share of the memory budget
        await self._prepare_for_next_call(place, has_room, has_backlog)

    async def _resume_when_room(self) -> None:
        place = Place(self._line)
        has_room = await self._line.reserve(place, MAX_UNSTARTED_SECONDS)
        self._is_stopped_for_room = False
        await self._prepare_for_next_call(place, has_room, has_backlog=True)

    async def _prepare_for_next_call(self, place: Place, has_room: bool, has_backlog: bool) -> None:
        """Consume the queue only if the wait for room has succeeded, and keep `place` if a call is expected."""
        if not has_room:
            self._stop_until_there_is_room()
        elif self._subscription is None:
            self.reconcile()
        if has_room and has_backlog and self._subscription is not None and self._broker.state.can_consume:
            self._keep_for_next_call(place)
        else:
            place.leave()

    def _keep_for_next_call(self, place: Place) -> None:
        self._reserved_places.append(place)
        self._tasks.start(self._free_if_unused(place), "free a place for which no call arrives")

    async def _free_if_unused(self, place: Place) -> None:
        await asyncio.sleep(LOOKAHEAD_SECONDS)
        if place in self._reserved_places:  # no call has arrived
            self._reserved_places.remove(place)
            place.leave()

    def _unsubscribe(self) -> None:
        if self._subscription is not None:
            self._subscription.cancel()
            self._subscription = None
