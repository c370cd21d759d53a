"""Reads, replays, returns and drops dead letters.

Reading never loses a letter: letters are fetched and then requeued. A control API serves one such request at a time.
Letters that another process has fetched are invisible here until it requeues them.

Each topic has a queue for its dead letters. One more queue has the messages of all topics that found no queue.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

from meshq.control.dead_letters.replay import LetterReplay, Resend, Stays, outcome, plan_return, resend
from meshq.control.dead_letters.views import LetterFilter, full, of_topic, read_delivery, row
from meshq.control.errors import Unreachable, not_ready
from meshq.core import names
from meshq.core.diagnostics.findings import some
from meshq.core.errors import Code, Problem, Refused, refuse
from meshq.core.names import BadName
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import LOST_TOPIC, Letter
from meshq.core.protocol.topology import read_name
from meshq.core.registry.instances import EMPTY, Snapshot
from meshq.core.selectors import Address
from meshq.core.traffic.routing import Route, route
from meshq.interfaces import Broker, BrokerAway, Clock, Delivery, Publication, QueueStats
from meshq.messaging.durable_publisher import Told

LOOK_SECONDS = 30.0
"""Timeout of a read, including the wait for earlier requests."""
ENOUGH_SECONDS = 15.0
"""Seconds after which no further queue is read. The messages of the remaining queues are only counted."""
QUEUES_AT_ONCE = 4
MAX_HELD = 10_000
"""The most messages fetched from one queue for one request. The broker's adapter limits their size to 64 MiB."""
CHANGE_SECONDS = 150.0
"""Timeout of a replay or a drop. A replay stops earlier by itself (replay.SECONDS)."""

View = Callable[[Letter], dict[str, Any]]
Change = Callable[[Sequence[Delivery]], Awaitable[list[dict[str, Any]]]]


class Listing(NamedTuple):
    rows: list[dict[str, Any]]
    more: int
    """The number of further dead letters that match, or may match because they were not read."""


class Changed(NamedTuple):
    letters: list[dict[str, Any]]
    more: int
    missing: list[str]
    fault: str
    """Why some letters were not read; "" if all were."""


class Queues(NamedTuple):
    names: list[str]
    unknown: str = ""
    """The topic, if the mesh does not know it: a message in topology.LOST may still belong to it."""


class DeadLetters:
    """`publish` is Handover.publish. `picture` returns the picture of the mesh (raises Unreachable), `listed` all
    queues of the broker.

    Every method may raise meshq.core.errors.Refused and Unreachable. `topic` is the topic of a service or an event,
    meshq.core.protocol.dead_letters.LOST_TOPIC for messages that found no queue, or None for all.
    """

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        publish: Callable[[Publication, Told], None],
        picture: Callable[[], Awaitable[Snapshot]],
        listed: Callable[[], Awaitable[list[QueueStats]]],
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._picture = picture
        self._listed = listed
        self._publish = publish
        self._turn = asyncio.Lock()

    async def rows(self, topic: str | None, wanted: LetterFilter) -> Listing:
        return await self._look(topic, wanted, row)

    async def show(self, topic: str | None, wanted: LetterFilter, whole: bool) -> Listing:
        return await self._look(topic, wanted, lambda letter: full(letter, whole))

    async def _look(self, topic: str | None, wanted: LetterFilter, view: View) -> Listing:
        rows: list[dict[str, Any]] = []
        more = 0
        async with self._in_turn(LOOK_SECONDS):
            enough = self._clock.monotonic() + ENOUGH_SECONDS
            queues = await self._queues_of(topic)
            for start in range(0, len(queues.names), QUEUES_AT_ONCE):
                group = queues.names[start : start + QUEUES_AT_ONCE]
                left = wanted if self._clock.monotonic() < enough else wanted._replace(limit=0)
                for listing in await _all_of(self._look_into(queue, topic, left, view) for queue in group):
                    rows += listing.rows
                    more += listing.more
            if queues.unknown and not rows:
                raise await self._no_such_topic(queues.unknown)
        _check_ids(wanted, [each["id"] for each in rows])
        rows.sort(key=lambda each: each["at"] or "")
        shown = rows[: wanted.limit]
        return Listing(shown, more + len(rows) - len(shown))

    async def _look_into(self, queue: str, topic: str | None, wanted: LetterFilter, view: View) -> Listing:
        async with self._holding(queue, topic, wanted, view) as (listing, _):
            return listing

    @asynccontextmanager
    async def _holding(
        self, queue: str, topic: str | None, wanted: LetterFilter, view: View
    ) -> AsyncIterator[tuple[Listing, list[Delivery]]]:
        """The wanted letters of one queue, oldest first, and their deliveries. All are requeued in their place when the
        block ends; to delete a letter, acknowledge its delivery inside the block. Raises BrokerAway."""
        if wanted.limit == 0:
            yield Listing([], sum(figures.ready or 0 for figures in await self._broker.stats([queue]))), []
            return
        most = min(wanted.limit or MAX_HELD, MAX_HELD) if wanted.everything else MAX_HELD
        held = await self._broker.peek(queue, most)
        try:
            rows, deliveries, unread = [], [], held.behind + len(held.deliveries)
            for delivery in held.deliveries:
                unread -= 1
                letter = read_delivery(delivery)
                if of_topic(letter, topic) and wanted.takes(letter):
                    rows.append(view(letter))
                    deliveries.append(delivery)
                    if len(rows) == wanted.limit:
                        break
            yield Listing(rows, unread), deliveries
        finally:
            with suppress(BrokerAway):  # the broker has requeued them already
                await held.release()

    async def replay(
        self, topic: str | None, wanted: LetterFilter, to: Address | None, *, dry_run: bool = False, force: bool = False
    ) -> Changed:
        """Replay the wanted dead letters, to their own queues or to another address. `force` as in replay.py."""
        found = None if to is None else await self._route(to)
        return await self._republish(
            topic, wanted, lambda letter: resend(letter, found, self._clock.mesh_ms(), force), dry_run
        )

    async def return_to_queue(
        self, topic: str | None, wanted: LetterFilter, queue: str, *, dry_run: bool = False
    ) -> Changed:
        """Return native AMQP messages to the external `queue`, or if that is empty, to the queues they came from."""
        return await self._republish(topic, wanted, lambda letter: plan_return(letter, queue), dry_run)

    async def _republish(
        self, topic: str | None, wanted: LetterFilter, decide: Callable[[Letter], Resend | Stays], dry_run: bool
    ) -> Changed:
        replay = LetterReplay(self._broker, self._clock, self._publish, self._listed, decide, dry_run)
        return await self._change(topic, wanted, replay.bring_back)

    async def drop(self, topic: str | None, wanted: LetterFilter, *, dry_run: bool = False) -> Changed:
        async def drop(deliveries: Sequence[Delivery]) -> list[dict[str, Any]]:
            return [_drop(delivery, dry_run) for delivery in deliveries]

        return await self._change(topic, wanted, drop)

    async def _change(self, topic: str | None, wanted: LetterFilter, change: Change) -> Changed:
        """After an error the answer still lists the letters that were handled before."""
        letters: list[dict[str, Any]] = []
        more, fault = 0, ""
        async with self._in_turn(CHANGE_SECONDS):
            queues = await self._queues_of(topic)
            for queue in queues.names:
                left = wanted if wanted.limit is None else wanted._replace(limit=wanted.limit - len(letters))
                try:
                    async with self._holding(queue, topic, left, row) as (listing, deliveries):
                        _check_ids(wanted, [letter["id"] for letter in (*letters, *listing.rows)])
                        letters += await change(deliveries)
                except BrokerAway as away:
                    if not letters:
                        raise
                    fault = str(away)
                    break
                more += listing.more
            if queues.unknown and not letters:
                raise await self._no_such_topic(queues.unknown)
        return Changed(letters, more, wanted.missing(letter["id"] for letter in letters), fault)

    async def _queues_of(self, topic: str | None) -> Queues:
        """`topic` None: all topics. Raises Refused for a malformed topic."""
        if topic is None:
            # Only queues that have messages, or whose length is unknown.
            filled = [each.queue for each in await self._broker.stats(await self._all()) if each.ready != 0]
            return Queues([*filled, topology.LOST])
        if topic == LOST_TOPIC:
            return Queues([topology.LOST])
        try:
            names.parse_topic(topic)
        except BadName as error:
            raise refuse(Code.BAD_REQUEST, f"{error}; {LOST_TOPIC} stands for messages that found no queue") from error
        own = topology.dead_queue(topic)
        if await self._broker.stats([own]):
            return Queues([own, topology.LOST])
        return Queues([topology.LOST], unknown=topic)

    async def _no_such_topic(self, topic: str) -> Refused:
        there = [name.topic for queue in await self._all() if (name := read_name(queue)) and name.topic]
        known = some(there, 20) or "none yet"
        return refuse(Code.UNKNOWN_SERVICE, f"there are no dead letters of {topic}; topics known: {known}")

    async def _all(self) -> list[str]:
        listed = {
            each.queue for each in await self._listed() if (name := read_name(each.queue)) and name.kind == "dead"
        }
        services = (await self._picture_or_empty()).services.values()
        topics = [names.topic(service.name, major) for service in services for major in service.majors]
        return sorted(listed.union(map(topology.dead_queue, topics)))

    async def _route(self, to: Address) -> Route:
        found = route(to, await self._picture_or_empty())  # an address with a major version needs no picture
        if isinstance(found, Problem):
            raise Refused(found)
        return found

    async def _picture_or_empty(self) -> Snapshot:
        try:
            return await self._picture()
        except Unreachable:
            return EMPTY

    @asynccontextmanager
    async def _in_turn(self, seconds: float) -> AsyncIterator[None]:
        if not self._broker.state.consuming:
            raise not_ready(self._broker.state)
        try:
            async with asyncio.timeout(seconds), self._turn:
                yield
        except BrokerAway as away:
            raise Unreachable(str(away)) from away
        except TimeoutError as late:
            raise Unreachable(f"the broker did not answer within {seconds:g} s; try a smaller --limit") from late


async def _all_of(looks: Iterable[Awaitable[Listing]]) -> list[Listing]:
    """Waits for all reads, so that every letter is requeued even if one read fails."""
    found = await asyncio.gather(*looks, return_exceptions=True)
    for each in found:
        if isinstance(each, BaseException):
            raise each
    return [each for each in found if isinstance(each, Listing)]


def _check_ids(wanted: LetterFilter, found: Iterable[str]) -> None:
    if ambiguous := wanted.ambiguous(found):
        raise refuse(
            Code.BAD_REQUEST,
            f"several dead letters have ids that begin with {ambiguous[0]}: give more of the id (`dead list -o json` shows all of it)",
        )


def _drop(delivery: Delivery, dry_run: bool) -> dict[str, Any]:
    letter = read_delivery(delivery)
    if not dry_run:
        if not delivery.live:
            return outcome(letter, "kept", "the connection to the broker was lost")
        delivery.ack()
    return outcome(letter, "dropped")
