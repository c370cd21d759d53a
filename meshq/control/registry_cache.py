"""The state of the registry for the control API, now or at its next change. While the registry is away, its last state
is used, marked as stale."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from meshq.control.errors import Unreachable
from meshq.core.errors import Code, refuse
from meshq.core.registry.instances import EMPTY, Snapshot
from meshq.core.registry.recovery import Continued
from meshq.interfaces import Registry, RegistryAway
from meshq.registry_restore import Restoring
from meshq.tasks import Tasks

LOOK_SECONDS = 5.0
"""The length of one long poll for a change, and the interval of the background reads."""
AWAY_SECONDS = 1.0
"""The retry interval while the registry is away."""
MAX_WAITING = 1000
"""Clients that may wait for a change at a time. Each holds a connection."""


@contextmanager
def asking() -> Iterator[None]:
    """Turns RegistryAway into Unreachable. The control API does so for every request, so only code that goes on without
    the registry needs a block of its own."""
    try:
        yield
    except RegistryAway as away:
        raise registry_unreachable(away) from away


def registry_unreachable(error: RegistryAway) -> Unreachable:
    return Unreachable(f"{error}; is it running, and is its URL right?")


class SharedQuestion:
    """Concurrent callers share one request to the registry, and its failure. A caller only shares a request that began
    after its own call."""

    def __init__(self, ask: Callable[[], Awaitable[None]]) -> None:
        self._ask = ask
        self._asking = asyncio.Lock()
        self._begun = self._ended = 0
        """The sequence numbers of the last request that began, and of the last one that ended."""
        self._fault = ""
        """Why the last request failed; "" if it did not."""

    async def ask(self, needed: Callable[[], bool]) -> None:
        """Shares a request, or else makes one if `needed()` is still true after the wait. Raises RegistryAway."""
        begun_before = self._begun
        async with self._asking:
            if self._ended > begun_before:
                if self._fault:
                    raise RegistryAway(self._fault)
            elif needed():
                self._begun += 1
                try:
                    await self._ask()
                except RegistryAway as away:
                    self._ended, self._fault = self._begun, str(away) or "the registry does not answer"
                    raise
                self._ended, self._fault = self._begun, ""  # not reached if the client left meanwhile


class CurrentPicture:
    def __init__(self, registry: Registry | None) -> None:
        self._registry = registry
        self.picture: Snapshot = EMPTY
        self._changed = asyncio.Event()
        """Set at each change of the revision, and then replaced by a new event."""
        self._waiting = 0
        self._following: asyncio.Task[None] | None = None
        self._taking = SharedQuestion(self._read)
        self._continued = Continued()
        """The pictures that `look_after` read, and the data that the registry has lost since."""
        self._tasks = Tasks()

    def look_after(self) -> None:
        """Read the registry every few seconds, also without a request. A reader with an operator's rights removes
        instances that vanished, and restores data that the registry lost."""
        if self._registry is not None:
            self._tasks.start(self._look_after(self._registry), "look after the registry")

    async def _look_after(self, registry: Registry) -> None:
        clock = asyncio.get_running_loop().time
        continued, restoring = self._continued, Restoring(registry)
        while True:
            with suppress(Unreachable):
                picture = await self.now()
                if not picture.stale:
                    continued.see(picture, clock())
                    await restoring.put_back(continued.lost)
            await asyncio.sleep(LOOK_SECONDS)

    async def close(self) -> None:
        await self._tasks.close()
        if self._registry is not None:
            await self._registry.close()

    @property
    def registry(self) -> Registry:
        """Raises Unreachable if there is none."""
        if self._registry is None:
            raise Unreachable("no registry is configured: set MESHQ_REGISTRY_URL")
        return self._registry

    async def now(self) -> Snapshot:
        """The present state, or the registry's last answer, marked as stale. Raises Unreachable."""
        with self._else_stale(), asking():
            await self._take(None)
        return self.picture

    async def complete(self) -> Snapshot:
        """The present state, for a caller that deletes the queues of services missing from it. Raises Unreachable, also
        if the registry may have lost services."""
        picture, known = await self.now(), self._continued
        if picture.stale:
            raise Unreachable("the registry does not answer, so it is unknown which services are gone: try again")
        lacks = known.returning or any(lost.majors for lost in known.lost.values())
        if lacks or known.picture.epoch not in ("", picture.epoch):
            raise Unreachable("the registry lost data, and may not know every service again yet: try again in a minute")
        return picture

    async def current(self) -> Snapshot:
        """The present state, except for changes that make no new revision (load, last seen). Cheap while the revision
        is unchanged. Never stale. Raises Unreachable."""
        with asking():
            revision = await self.registry.changed(self.picture.revision, 0) if self._is_known() else None
            await self._take(revision)
        return self.picture

    async def after(self, index: int, seconds: float) -> Snapshot:
        """The first state that has another revision than `index`, or the present one after `seconds`. It is marked
        stale if the registry does not answer. One task asks the registry for all waiting clients."""
        with self._else_stale():
            await self.current()
        if self.picture.revision != index:
            return self.picture
        if self._waiting >= MAX_WAITING:
            raise refuse(
                Code.OVERLOADED,
                f"{self._waiting:,} requests are waiting for a change already: ask again later, or without index",
            )
        self._waiting += 1
        try:
            async with asyncio.timeout(seconds):
                if self._following is None or self._following.done():
                    self._following = self._tasks.start(self._follow(), "follow the registry")
                while self.picture.revision == index:
                    await self._changed.wait()
                return self.picture
        except TimeoutError:
            return await self.now()
        finally:
            self._waiting -= 1

    async def _follow(self) -> None:
        """Runs while a request waits."""
        while self._waiting:
            try:
                await self._take(await self.registry.changed(self.picture.revision, LOOK_SECONDS))
            except RegistryAway:
                await asyncio.sleep(AWAY_SECONDS)

    def _is_known(self) -> bool:
        return self.picture is not EMPTY and not self.picture.stale

    async def _take(self, revision: int | None) -> None:
        """Take a new picture, unless the last one has this revision. Raises RegistryAway."""
        await self._taking.ask(lambda: revision is None or self.picture.revision != revision or not self._is_known())

    async def _read(self) -> None:
        picture = await self.registry.snapshot()
        changed = picture.revision != self.picture.revision
        self.picture = picture
        if changed:
            self._changed.set()
            self._changed = asyncio.Event()

    @contextmanager
    def _else_stale(self) -> Iterator[None]:
        """Marks the picture as stale instead of raising Unreachable, unless there is no picture at all."""
        try:
            yield
        except Unreachable:
            if self.picture is EMPTY:
                raise
            self.picture = replace(self.picture, stale=True)
