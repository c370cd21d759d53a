"""The overview of a running mesh, rebuilt every few seconds and shared by all viewers. Rebuilding starts with the first
request and stops some minutes after the last one. Only the instances' reports are read all the time.

`overview` and `changes` have records by kind and name (state.py); in `changes` null means that a record is gone.
"""

import asyncio
import json
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from fastapi.sse import format_sse_event

from meshq.control.errors import Unreachable
from meshq.control.mesh import ControlledMesh
from meshq.control.overview import problems, state
from meshq.control.overview.rates import Rates
from meshq.control.overview.state import Overview, Records
from meshq.control.registry_cache import asking
from meshq.core import names
from meshq.core.errors import Code, refuse
from meshq.core.registry.views import timestamp
from meshq.tasks import Tasks, happens

log = logging.getLogger(__name__)
KEEP = 600.0
"""Seconds that rebuilding goes on after the last request; also the length of the history."""
MOST_VIEWERS = 200
FOR_OPERATORS = 20
"""So many of MOST_VIEWERS are reserved for clients with the operators' token."""
REPORTS_EVERY = 10.0
"""Seconds between two reads of the reports while nobody watches."""
ASKED_AT_ONCE = 20
"""The most services whose callers are read for one overview; the services take turns."""
RECENT_MS = 3_600_000
"""A service that has not called for so long no longer counts as a caller."""
HISTORY = ("waiting", "inRate", "outRate")
KEEP_ALIVE = 15.0
"""Seconds of silence after which a stream sends a comment, so that proxies keep the connection open."""


class LiveOverview:
    """`about` returns the mesh's name and meshq's version; `every` is the seconds between two overviews."""

    def __init__(self, mesh: ControlledMesh, about: Callable[[], dict[str, Any]], every: float) -> None:
        self._mesh = mesh
        self._about = about
        self._every = every
        self._tasks = Tasks()
        self._looking = False
        self._asked_at = 0.0
        self._looked = asyncio.Event()
        self._viewers = 0
        self._revision = 0
        self._updated = asyncio.Event()
        self._change = b""
        """The encoded event that leads from the previous revision to this one."""
        self._rates = Rates()
        self._callers: dict[str, set[str]] = {}
        """Service -> `caller>topic` for each of its callers."""
        self._since: dict[str, int] = {}
        """Problem -> when it began, in mesh time."""
        self._at_ms = 0
        self._overview: Overview = {}
        self._encoded = b""
        """The encoded `overview` event, built on demand."""
        self._history: deque[tuple[int, dict[str, tuple[Any, ...]]]] = deque(maxlen=round(KEEP / every))

    async def close(self) -> None:
        await self._tasks.close()

    def look_after(self) -> None:
        """Read the reports also while nobody watches, so that the first overview has rates."""
        self._tasks.start(self._look_after(), "look at the reports")

    async def _look_after(self) -> None:
        while True:
            if not self._looking:
                with suppress(Unreachable):
                    self._rates.see(await self._mesh.reports())
            await asyncio.sleep(REPORTS_EVERY)

    async def now(self) -> dict[str, Any]:
        await self._there()
        return self._whole()

    @asynccontextmanager
    async def watch(self, *, is_operator: bool) -> AsyncIterator[AsyncIterator[bytes]]:
        """Subscribe to the overview as server-sent events.

        Raises:
            Refused: Too many clients are subscribed, or there is no overview.
        """
        await self._there()
        watching = f"{self._viewers} clients watch already"
        if self._viewers >= MOST_VIEWERS:
            raise refuse(Code.OVERLOADED, watching)
        if self._viewers >= MOST_VIEWERS - FOR_OPERATORS and not is_operator:
            raise refuse(Code.DENIED, f"{watching}: send the operators' token (MESHQ_API_TOKEN) in Meshq-Token")
        self._viewers += 1
        try:
            yield self._events()
        finally:
            self._viewers -= 1

    async def _events(self) -> AsyncIterator[bytes]:
        """Nothing is queued for a slow client: if it has missed a change, it gets the whole overview again."""
        sent: int | None = None
        while self._overview:
            if sent == self._revision:
                if not await happens(self._updated, KEEP_ALIVE):
                    yield format_sse_event(comment="ping")
                continue
            has_previous, sent = sent == self._revision - 1, self._revision
            if has_previous:
                yield self._change
            else:
                self._encoded = self._encoded or _event("overview", self._whole(), retry=2000)
                yield self._encoded

    def _whole(self) -> dict[str, Any]:
        series = {
            topic: {
                name: [None if topic not in topics else topics[topic][place] for _, topics in self._history]
                for place, name in enumerate(HISTORY)
            }
            for topic in self._overview["topics"]
        }
        history = {"times": [at for at, _ in self._history], "topics": series}
        return {"at": self._at_ms, "every": self._every, "overview": self._overview, "history": history}

    async def _there(self) -> None:
        self._asked_at = asyncio.get_running_loop().time()
        if not self._looking:
            self._looking = True
            self._looked.clear()
            self._tasks.start(self._look(), "look at the whole mesh")
        await self._looked.wait()
        if not self._overview:
            raise refuse(Code.UNAVAILABLE, "the mesh could not be looked at; the log of the control API says why")

    async def _look(self) -> None:
        clock = asyncio.get_running_loop().time
        try:
            while self._viewers or clock() - self._asked_at < KEEP:
                try:
                    self._tell(await self._made())
                except Exception:
                    log.exception("the overview of the mesh failed; the next try is in %g s", self._every)
                    self.end_streams()
                self._looked.set()
                if self._viewers:
                    self._asked_at = clock()
                await asyncio.sleep(self._every)
        finally:
            self._looking = False

    def end_streams(self) -> None:
        """Discard the overview and end all streams, so that no client mistakes an old overview for the current one."""
        self._overview = {}
        self._notify()

    def _notify(self) -> None:
        self._revision += 1
        self._encoded = b""
        self._updated.set()
        self._updated = asyncio.Event()

    async def _made(self) -> Overview:
        mesh, rows, fault = self._mesh, [], ""
        try:
            self._rates.see(await self._mesh.reports())
        except Unreachable as away:
            fault = str(away)
        try:
            rows = await mesh.queues(everything=False)
        except Unreachable:
            with suppress(Unreachable):
                await mesh.pictures.now()
        try:
            await self._ask_for_callers()
        except Unreachable as away:
            fault = str(away)
        about, status = self._about(), mesh.status()
        facts = {
            "name": about.get("mesh"),
            "meshq": about.get("meshq"),
            "broker": status["broker"],
            "registry": {"stale": bool(fault) or status["registry"]["stale"], "fault": fault},
            "queueFigures": status["queueFigures"],
        }
        callers = (caller for known in self._callers.values() for caller in known)
        made = state.overview(facts, mesh.pictures.picture, rows, self._rates, callers)
        return {**made, "problems": self._problems(made)}

    async def _ask_for_callers(self) -> None:
        """Raises Unreachable. Services take turns in the order of `_callers`."""
        known = self._mesh.pictures.picture.services
        self._callers = {service: callers for service, callers in self._callers.items() if service in known}
        turn = [*(service for service in known if service not in self._callers), *self._callers][:ASKED_AT_ONCE]
        since = self._mesh.clock.mesh_ms() - RECENT_MS
        with asking():
            found = await asyncio.gather(*map(self._mesh.pictures.registry.callers, turn))
        for service, callers in zip(turn, found, strict=True):
            self._callers.pop(service, None)
            self._callers[service] = {
                f"{caller}>{names.topic(service, major)}" for (major, caller), at in callers.items() if at >= since
            }

    def _problems(self, made: Overview) -> Records:
        now, found = self._mesh.clock.mesh_ms(), problems.find(made)
        self._since = {each.name: self._since.get(each.name, now) for each in found}
        records = {}
        for each in found:
            if now - self._since[each.name] >= 1000 * each.after:
                shown = {key: value for key, value in each._asdict().items() if key not in ("name", "after")}
                records[each.name] = {**shown, "since": timestamp(self._since[each.name])}
        return records

    def _tell(self, made: Overview) -> None:
        changes = state.changes(self._overview, made)
        self._overview, self._at_ms = made, self._mesh.clock.mesh_ms()
        figures = {name: tuple(topic[key] for key in HISTORY) for name, topic in made["topics"].items()}
        self._history.append((self._at_ms, figures))
        if self._viewers:
            self._change = _event("change", {"at": self._at_ms, "changes": changes})
        self._notify()


def _event(name: str, data: Any, retry: int | None = None) -> bytes:
    return format_sse_event(event=name, data_str=json.dumps(data, ensure_ascii=False), retry=retry)
