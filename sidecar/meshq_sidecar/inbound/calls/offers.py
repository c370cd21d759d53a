"""Offers room to callers whose calls wait in their own sidecar (their *overflow*) instead of in the queue.

The exchange has three steps:

- The caller reports how many calls are waiting (`on_waiting`).
- Once the app has capacity (*room*), this instance reserves places in its `CallLine`, and sends their number.
- The caller sends calls, each of which takes a reserved place (`take_place`). It then ends the offer with a new report.

Unused places are freed at that end, or after `MAX_UNUSED_SECONDS`. An offer also needs room in the `OfferWindow`, which
stands for the CPU time of this sidecar.

Callers of equal priority take turns, and the queues count as one of normal priority. A caller may instead ask only for
spare room, which is room that no other call wants.

Callers repeat their reports only rarely. So after a pause or a broker outage, this instance asks for them again, with an
offer of no room. A real offer would keep slots idle for each caller that has gone since.
"""

import asyncio
from dataclasses import dataclass, field

from meshq.core.bounded_dict import BoundedDict
from meshq.core.protocol import frames
from meshq.core.protocol.frames import SPARE_PRIORITY
from meshq.interfaces import BrokerState, Clock
from meshq.messaging.calls.holder import Holder
from meshq.runtime.tasks import BackgroundTasks, wait_for_event
from meshq_sidecar.inbound.admission.call_line import CallLine
from meshq_sidecar.inbound.calls.offer_window import OfferWindow
from meshq_sidecar.inbound.delivery.place import MAX_UNUSED_SECONDS, Place

MAX_WAITING_CALLERS = 10_000
SPARE_POLL_SECONDS = 0.05
"""Spare room is sampled. Reacting to each freed slot would take it in the instant before a queue or a caller asks."""


@dataclass(slots=True)
class _Offer:
    places: list[Place]
    """The places that are being held for the caller."""
    count: int
    window_size: float
    ends_at: float
    """The monotonic time at which the offer expires, or at which the caller has ended it."""
    end_event: asyncio.Event = field(default_factory=asyncio.Event)


class RoomOffers:
    """Makes one offer at a time to each waiting caller. Callers are identified by their reply addresses."""

    def __init__(self, line: CallLine, holder: Holder, clock: Clock) -> None:
        self._clock = clock
        self._window = OfferWindow()
        self._line = line
        self._holder = holder
        self._reports: dict[str, frames.Waiting] = {}
        """The reports that have had no offer yet, in the order in which their callers began to wait."""
        self._callers_with_overflow: BoundedDict[str, None] = BoundedDict(MAX_WAITING_CALLERS)
        """An ordered set of the callers whose last report had any calls. Their offers or reports may have been lost."""
        self._has_broker = True
        self._can_offer = False
        self._active_callers: set[str] = set()
        """The callers that have an offer, or are waiting for their turn."""
        self._reservations: dict[str, Place] = {}
        self._offers: dict[str, _Offer] = {}
        self._is_polling = False
        self.tasks = BackgroundTasks()

    def on_waiting(self, reply_to: str, report: frames.Waiting) -> None:
        if report.ends_offer and reply_to in self._offers:
            self._offers[reply_to].ends_at = self._clock.monotonic()
            self._offers[reply_to].end_event.set()
        self._remember_caller(reply_to, has_overflow=report.count > 0)
        if not report.count or not self._line.is_open:
            self._reports.pop(reply_to, None)
            return
        is_known = reply_to in self._reports or reply_to in self._active_callers
        if not is_known and max(len(self._reports), len(self._active_callers)) >= MAX_WAITING_CALLERS:
            return
        self._reports[reply_to] = report
        if report.priority == SPARE_PRIORITY:
            if not self._is_polling:
                self._is_polling = True
                self.tasks.start(self._offer_spare_room(), "offer spare room to callers")
        elif reply_to in self._reservations:
            self._reservations[reply_to].priority = report.priority
        elif reply_to not in self._active_callers:
            self._activate(reply_to)

    def on_broker_state(self, state: BrokerState) -> None:
        """Forget the reports in an outage, because an offer that cannot be sent would only keep its slots idle."""
        if not state.can_publish:
            self._reports.clear()
        self._has_broker = state.can_publish and state.can_consume
        self.reconcile()

    def reconcile(self) -> None:
        """Ask for the callers' reports if this instance has just become able to make offers."""
        could_offer = self._can_offer
        self._can_offer = self._has_broker and self._line.is_open
        if self._can_offer and not could_offer:
            for reply_to in self._callers_with_overflow:
                self._holder.send_room(reply_to, count=0, is_spare=False)
            self._callers_with_overflow.clear()

    def _remember_caller(self, reply_to: str, *, has_overflow: bool) -> None:
        if has_overflow:
            self._callers_with_overflow[reply_to] = None
        else:
            self._callers_with_overflow.pop(reply_to, None)

    def take_place(self, reply_to: str) -> Place | None:
        """Return a place that is being held for this caller."""
        offer = self._offers.get(reply_to)
        return offer.places.pop(0) if offer is not None and offer.places else None

    def _activate(self, reply_to: str) -> None:
        self._active_callers.add(reply_to)
        self.tasks.start(self._take_turns(reply_to), "offer room to a caller")

    async def _take_turns(self, reply_to: str) -> None:
        """Await the end of any current offer, and then make one in each of the caller's turns."""
        await self._finish_offer(reply_to)
        while self._wants_turn(reply_to):
            first_place = Place(self._line)
            first_place.priority = self._reports[reply_to].priority
            self._reservations[reply_to] = first_place
            await self._line.reserve(first_place, timeout=None)
            await self._window.wait_for_room(first_place)
            del self._reservations[reply_to]
            if not self._line.is_open:
                self._reports.pop(reply_to, None)
            if self._wants_turn(reply_to):
                self._make_offer(reply_to, first_place)
                await self._finish_offer(reply_to)
            else:
                first_place.leave()
        self._active_callers.remove(reply_to)

    def _wants_turn(self, reply_to: str) -> bool:
        return reply_to in self._reports and self._reports[reply_to].priority > SPARE_PRIORITY

    async def _offer_spare_room(self) -> None:
        while any(report.priority == SPARE_PRIORITY for report in self._reports.values()):
            if self._line.has_room or self._line.is_in_demand or not self._window.has_room:
                await asyncio.sleep(SPARE_POLL_SECONDS)
            else:  # no other call is waiting, but jobs may be, and they never leave a slot free
                place = Place(self._line)
                place.priority = SPARE_PRIORITY
                has_room = await self._line.reserve(place, SPARE_POLL_SECONDS)
                if has_room and self._line.is_open and (reply_to := self._find_spare_caller()):
                    self._activate(reply_to)
                    self._make_offer(reply_to, place)
                else:
                    place.leave()
            if not self._line.is_open:
                self._reports.clear()
            while self._line.has_room and (reply_to := self._find_spare_caller()):
                self._activate(reply_to)
                self._make_offer(reply_to, self._line.enter())
        self._is_polling = False

    def _find_spare_caller(self) -> str | None:
        """Return the latest caller that waits for spare room: under overload, its calls have the most time left."""
        if not self._window.has_room:
            return None
        return next((each for each in reversed(self._reports) if each not in self._active_callers), None)

    def _make_offer(self, reply_to: str, first_place: Place) -> None:
        report = self._reports.pop(reply_to)
        # Full offers to many callers would admit more calls than can start in time.
        share = max(1, self._line.offer_size // len(self._active_callers))
        count = self._window.open_offer(min(report.count, share))
        places = [first_place] + [self._line.enter() for _ in range(count - 1)]
        ends_at = self._clock.monotonic() + MAX_UNUSED_SECONDS
        self._offers[reply_to] = _Offer(places, count, self._window.size, ends_at)
        self._holder.send_room(reply_to, count, is_spare=report.priority == SPARE_PRIORITY)

    async def _finish_offer(self, reply_to: str) -> None:
        offer = self._offers.get(reply_to)
        if offer is None:
            return
        await wait_for_event(offer.end_event, MAX_UNUSED_SECONDS)
        # The offer's calls arrived before its end, so their tasks have run before this one.
        lag_seconds = self._clock.monotonic() - offer.ends_at
        self._window.close_offer(offer.count, size_at_offer=offer.window_size, lag_seconds=lag_seconds)
        del self._offers[reply_to]
        while offer.places:
            offer.places.pop().leave()
