"""Decides when a *direct* request, which a client outside the mesh has sent to this pod's address, reaches the app.

Such a client is not trusted, so a slot never waits for it. A request has a slot only from the end of its body until its
response begins, and only if the app has declared its concurrency. For the rest of its time at the app it is merely
open. An open request counts toward an explicit MESHQ_APP_MAX_OPEN, but not toward the default, with which idle clients
could otherwise stop the service's calls and jobs.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Self

from meshq.core.errors import Problem
from meshq.core.traffic.overload import OverloadDetector, is_patient
from meshq.interfaces import Clock
from meshq.runtime.tasks import noop, resolve_future
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.place import Place


class DirectPlace:
    """One request's place in the line, and then at the app, for one `with` block."""

    __slots__ = ("_line", "is_open", "joined_at", "slot", "turn")

    def __init__(self, line: DirectLine, slot: Place) -> None:
        self._line = line
        self.slot = slot
        self.is_open = False
        """Whether the request counts toward MESHQ_APP_MAX_OPEN without having a slot."""
        self.joined_at = 0.0
        self.turn: asyncio.Future[Problem | None] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._line.remove(self)


class DirectLine:
    """The direct requests that wait at this instance, because no other can take them."""

    def __init__(self, admission: Admission, clock: Clock) -> None:
        self._admission = admission
        self._slots = admission.slots
        self._clock = clock
        self._new: OrderedDict[DirectPlace, None] = OrderedDict()
        """Oldest first."""
        self._uploaded: OrderedDict[DirectPlace, None] = OrderedDict()
        """The requests that the app has, except for the end of their bodies. They go ahead of new ones."""
        self.overload = OverloadDetector()
        self.on_waiting: Callable[[], None] = noop
        self._slots.add_call_source(self._grant_next, self._uploaded, self._new)

    def __len__(self) -> int:
        return len(self._new) + len(self._uploaded)

    def create_place(self) -> DirectPlace:
        return DirectPlace(self, Place(self._admission.call_line))

    def is_oldest(self, place: DirectPlace) -> bool:
        return place is next(iter(self._new), None)

    def is_waiting_to_start(self, place: DirectPlace) -> bool:
        return place in self._new

    def get_oldest_seconds(self) -> float:
        now = self._clock.monotonic()
        return max(now - next(iter(line)).joined_at for line in (self._new, self._uploaded) if line)

    def wait_to_start(self, place: DirectPlace) -> asyncio.Future[Problem | None]:
        """Return a future that is resolved once the request may go to the app, or else with the reason why not."""
        return self._join(self._new, place)

    def wait_to_end_body(self, place: DirectPlace) -> asyncio.Future[Problem | None]:
        """Like `wait_to_start`, for the last bytes of a request that has given up its slot."""
        return self._join(self._uploaded, place)

    def _join(self, line: OrderedDict[DirectPlace, None], place: DirectPlace) -> asyncio.Future[Problem | None]:
        turn: asyncio.Future[Problem | None] = asyncio.get_running_loop().create_future()
        place.turn = turn
        place.joined_at = self._clock.monotonic()
        line[place] = None
        self._slots.dispatch()
        if not turn.done():
            self.on_waiting()
        return turn

    def stop_waiting(self, place: DirectPlace, problem: Problem | None = None) -> None:
        self._new.pop(place, None)
        self._uploaded.pop(place, None)
        if place.turn is not None:
            resolve_future(place.turn, problem)

    def reject_new(self, problem: Problem) -> None:
        for place in list(self._new):
            self.stop_waiting(place, problem)

    def release_slot(self, place: DirectPlace) -> None:
        """Free the slot of a request that stays at the app."""
        if place.slot.has_slot:
            self._set_open(place, is_open=True)  # first, or a waiting request could take its room
            place.slot.leave()

    def remove(self, place: DirectPlace) -> None:
        self.stop_waiting(place)
        place.slot.leave()
        self._set_open(place, is_open=False)

    def _set_open(self, place: DirectPlace, *, is_open: bool) -> None:
        if self._admission.is_max_open_configured and place.is_open != is_open:
            place.is_open = is_open
            self._admission.change_open_streams(1 if is_open else -1)

    def _grant_next(self) -> bool:
        needs_slot = self._admission.is_concurrency_declared
        if self._uploaded and (self._slots.has_free_slot or not needs_slot):
            place, _ = self._uploaded.popitem(last=False)
        elif self._new and self._has_room(needs_slot):
            place, _ = self._new.popitem(last=self._is_newest_first())
        else:
            return False
        assert place.turn is not None
        if not place.turn.cancelled():
            if needs_slot:
                self._slots.acquire()
                place.slot.has_slot = True
            self._set_open(place, is_open=not needs_slot)
            place.turn.set_result(None)
        return True

    def _has_room(self, needs_slot: bool) -> bool:
        if self._admission.is_max_open_configured and not self._slots.is_below_max_open:
            return False
        return self._slots.has_free_slot or not needs_slot

    def _is_newest_first(self) -> bool:
        """While clients give up waiting, the newest requests go first (adaptive LIFO)."""
        timeout = self.overload.get_timeout(self._clock.monotonic())
        return timeout is not None and not is_patient(self.get_oldest_seconds(), timeout)
