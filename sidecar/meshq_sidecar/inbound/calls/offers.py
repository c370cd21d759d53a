"""Offers room to callers whose calls cannot wait in the queue, because only some instances may take them.

Such calls wait in the caller's sidecar. The exchange has three steps:

- The caller reports how many calls are waiting (`on_waiting`).
- Once the app has capacity (*room*), this instance reserves places in its `CallLine`, and sends their number.
- The caller sends calls, each of which takes a reserved place (`take_place`). Its next report answers the offer.

Unused places are freed after that answer, or after `MAX_UNUSED_SECONDS`.
"""

import asyncio
from dataclasses import dataclass, field

from meshq.messaging.calls.holder import Holder
from meshq.runtime.tasks import BackgroundTasks, wait_for_event
from meshq_sidecar.inbound.admission.call_line import MAX_CALL_PREFETCH, MAX_UNUSED_SECONDS, CallLine, Place

MAX_WAITING_CALLERS = 10_000


@dataclass(slots=True)
class _Offer:
    waiting_count: int
    """How many waiting calls the caller has reported since the last offer."""
    places: list[Place] = field(default_factory=list)
    """The places that are being held for the caller."""
    answer_event: asyncio.Event = field(default_factory=asyncio.Event)


class RoomOffers:
    """Keeps one place in the line for each caller that has waiting calls, so that callers and queues take turns."""

    def __init__(self, line: CallLine, holder: Holder) -> None:
        self._line = line
        self._holder = holder
        self._offers: dict[str, _Offer] = {}
        """By the caller's reply address."""
        self.tasks = BackgroundTasks()

    def on_waiting(self, reply_to: str, waiting_count: int) -> None:
        if (offer := self._offers.get(reply_to)) is not None:
            offer.waiting_count = waiting_count
            offer.answer_event.set()
        elif waiting_count and len(self._offers) < MAX_WAITING_CALLERS:
            offer = _Offer(waiting_count)
            self._offers[reply_to] = offer
            self.tasks.start(self._make_offers(reply_to, offer), "offer room to a caller")

    def take_place(self, reply_to: str) -> Place | None:
        """Return a place that is being held for this caller."""
        offer = self._offers.get(reply_to)
        return offer.places.pop(0) if offer is not None and offer.places else None

    async def _make_offers(self, reply_to: str, offer: _Offer) -> None:
        """Wait for room, offer it, and free the places that the caller has not used, while it reports waiting calls."""
        while offer.waiting_count:
            first_place = Place(self._line)
            await self._line.reserve(first_place, timeout=None)
            offered_count = min(offer.waiting_count, MAX_CALL_PREFETCH, 1 + self._line.room)  # 1 for `first_place`
            offer.waiting_count = 0
            offer.places = [first_place]
            if offered_count > 0 and self._line.is_open:
                offer.places += [self._line.enter() for _ in range(offered_count - 1)]
                offer.answer_event.clear()
                self._holder.send_room(reply_to, offered_count)
                await wait_for_event(offer.answer_event, MAX_UNUSED_SECONDS)
            while offer.places:
                offer.places.pop().leave()
        del self._offers[reply_to]
