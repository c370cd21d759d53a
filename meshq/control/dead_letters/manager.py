"""Lists, replays and drops dead letters, and returns them to external queues.

Listing never loses a dead letter: messages are fetched and then requeued. A control API serves one such request at a
time. Messages that another process has fetched are invisible until that process requeues them.

The dead letter of a job that has since succeeded is obsolete. Listings and dry runs omit it. The periodic sweep
removes it from a shallow queue, as does any change to its topic's dead letters.

Each topic (one major version of a service or an event) has its own dead-letter queue. One shared queue, `LOST_QUEUE`,
holds the unroutable messages of all topics.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from meshq.control.dead_letters.job_records import DeadLetterJobs
from meshq.control.dead_letters.replay_plan import ReplayMessage, ReplaySkipped, plan_replay, plan_return
from meshq.control.dead_letters.replayer import DeadLetterReplayer, outcome_row
from meshq.control.dead_letters.stored_bodies import DeadLetterBodies
from meshq.control.dead_letters.views import DeadLetterFilter, detail_row, matches_topic, summary_row
from meshq.control.errors import UnavailableError, broker_not_ready_error
from meshq.core import names
from meshq.core.diagnostics.findings import suggest_name
from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.jobs.levels import find_tenant
from meshq.core.names import InvalidNameError, format_topic
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import LOST_TOPIC, DeadLetterEntry
from meshq.core.protocol.topology import parse_queue_name
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.selectors import Address
from meshq.core.traffic.routing import Route, resolve_route
from meshq.interfaces import (
    Broker,
    BrokerUnavailableError,
    Clock,
    Delivery,
    Publication,
    QueueStats,
    Store,
    StoreUnavailableError,
)
from meshq.messaging.durable.body_store import BodyStore
from meshq.messaging.durable.dead_letters import decode_dead_letter
from meshq.messaging.handler import Handler
from meshq.messaging.jobs.tenants import TenantLevels
from meshq.messaging.message import Acceptance

logger = logging.getLogger(__name__)

SWEEP_INTERVAL_SECONDS = 600.0
"""A sweep hides each queue's dead letters from other processes for a moment, so it must be rare."""
MAX_SWEPT_DEPTH = 1000
"""The sweep skips a queue with more dead letters, and one whose bodies it could not hold in memory the last time.

On RabbitMQ, each partial read also fetches the messages of all earlier reads, and too many of those lose their order.
"""
READ_TIMEOUT_SECONDS = 30.0
"""The timeout for listing dead letters, including the time spent waiting for earlier requests to finish."""
READ_BUDGET_SECONDS = 15.0
"""The time after which a listing stops fetching dead letters and only counts those in the remaining queues."""
MAX_CONCURRENT_QUEUES = 4
MAX_FETCHED_MESSAGES = 10_000
"""The maximum number of messages that one request fetches from one queue.

The broker adapter also limits their total size to 64 MiB.
"""
MAX_INLINE_ROW_BYTES = 4096
"""A larger dead letter's row is built in a thread, because redacting a body can take a second for each MiB."""
CHANGE_TIMEOUT_SECONDS = 150.0
"""The timeout for replaying, returning or dropping dead letters.

A replay normally stops earlier, after `REPLAY_BUDGET_SECONDS`.
"""

RowBuilder = Callable[[DeadLetterEntry], dict[str, Any]]
ApplyChange = Callable[[Sequence[Delivery]], Awaitable[list[dict[str, Any]]]]


class DeadLetterListing(NamedTuple):
    """The JSON rows of the matching dead letters."""

    rows: list[dict[str, Any]]
    remaining: int
    """The number of dead letters that are not in `rows` but may match: those over the limit, and those not fetched."""
    obsolete: int = 0
    """The number of matching dead letters that were omitted because their jobs have since succeeded."""


class ChangeResult(NamedTuple):
    """The result of a replay, return or drop, with one `outcome_row` for each selected dead letter."""

    outcomes: list[dict[str, Any]]
    remaining: int
    missing_ids: list[str]
    error: str
    """The broker error that interrupted the operation, or "" if there was none."""


class TopicQueues(NamedTuple):
    """The names of the queues that can hold a topic's dead letters."""

    names: list[str]
    unknown_topic: str | None = None
    """The requested topic, if it has no dead-letter queue.

    The queue of unroutable messages (`LOST_QUEUE`) may still hold messages for such a topic.
    """


class DeadLetterManager:
    """Performs operations on dead letters, one at a time.

    Every public method may raise `ProblemError` or `UnavailableError`. Their `topic` argument is the topic of a service
    or an event, `LOST_TOPIC` for unroutable messages, or None for all topics.

    Args:
        broker: The broker that holds the dead-letter queues.
        clock: The time source.
        publish: Publishes a message with a confirm, like `DurableSender.send`.
        get_snapshot: Returns the registry snapshot, or raises `UnavailableError`.
        list_queues: Returns all queues of the broker.
        body_store: Provides the stored bodies of dead letters; None if there is no object store.
        store: Holds the job records; None if there is no registry.
    """

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        publish: Handler[Publication, Acceptance],
        get_snapshot: Callable[[], Awaitable[Snapshot]],
        list_queues: Callable[[], Awaitable[list[QueueStats]]],
        body_store: BodyStore | None = None,
        store: Store | None = None,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._get_snapshot = get_snapshot
        self._list_queues = list_queues
        self._publish = publish
        self._has_operator_user = broker.user == names.OPERATOR_NAME
        """Whether this process has the operator's broker user. If so, the services have their own users too."""
        self._bodies = DeadLetterBodies(body_store or BodyStore(), has_operator_user=self._has_operator_user)
        self._jobs = DeadLetterJobs(store, verifies_senders=self._has_operator_user)
        self._tenant_levels = TenantLevels(broker, clock)
        self._lock = asyncio.Lock()

    async def list_summaries(
        self, topic: str | None, selection: DeadLetterFilter, reveal: bool = False
    ) -> DeadLetterListing:
        return await self._list_dead_letters(topic, selection, partial(summary_row, reveal=reveal))

    async def list_details(
        self, topic: str | None, selection: DeadLetterFilter, full_body: bool, reveal: bool = False
    ) -> DeadLetterListing:
        return await self._list_dead_letters(topic, selection, partial(detail_row, full_body=full_body, reveal=reveal))

    async def _list_dead_letters(
        self, topic: str | None, selection: DeadLetterFilter, to_row: RowBuilder
    ) -> DeadLetterListing:
        rows: list[dict[str, Any]] = []
        remaining_count = 0
        obsolete_count = 0
        async with self._exclusive_access(READ_TIMEOUT_SECONDS):
            budget_deadline = self._clock.monotonic() + READ_BUDGET_SECONDS
            queues = await self._resolve_queues(topic, selection.namespace)
            for start in range(0, len(queues.names), MAX_CONCURRENT_QUEUES):
                queue_batch = queues.names[start : start + MAX_CONCURRENT_QUEUES]
                queue_selection = selection
                if self._clock.monotonic() >= budget_deadline:
                    queue_selection = selection._replace(limit=0)  # only count them
                reads = [self._read_queue(queue, topic, queue_selection, to_row) for queue in queue_batch]
                for listing in await _gather_listings(reads):
                    rows += listing.rows
                    remaining_count += listing.remaining
                    obsolete_count += listing.obsolete
            if queues.unknown_topic and not rows:
                raise await self._unknown_topic_error(queues.unknown_topic)
        _check_unambiguous_ids(selection, [entry["id"] for entry in rows])
        rows.sort(key=lambda entry: entry["at"] or "")
        page = rows[: selection.limit]
        return DeadLetterListing(page, remaining_count + len(rows) - len(page), obsolete_count)

    async def _read_queue(
        self, queue: str, topic: str | None, selection: DeadLetterFilter, to_row: RowBuilder
    ) -> DeadLetterListing:
        async with self._browse(queue, topic, selection, to_row, is_read_only=True) as (listing, _):
            return listing

    @asynccontextmanager
    async def _browse(
        self, queue: str, topic: str | None, selection: DeadLetterFilter, to_row: RowBuilder, is_read_only: bool
    ) -> AsyncIterator[tuple[DeadLetterListing, list[Delivery]]]:
        """Fetch the selected dead letters of one queue, oldest first, and yield their rows and deliveries.

        When the block ends, all messages are requeued in their original order. To delete one, acknowledge its delivery
        inside the block.

        Raises:
            BrokerUnavailableError: The connection to the broker was lost.
        """
        if selection.limit == 0:  # nothing can be selected, so count the messages without fetching them
            ready_count = sum(stats.ready or 0 for stats in await self._broker.stats([queue]))
            yield DeadLetterListing(rows=[], remaining=ready_count), []
            return
        max_messages = MAX_FETCHED_MESSAGES
        has_other_namespaces = bool(selection.namespace) and queue == topology.LOST_QUEUE
        if selection.limit and selection.matches_all and not has_other_namespaces:
            max_messages = min(selection.limit, max_messages)
        browse_result = await self._broker.browse(queue, max_messages)
        try:
            obsolete_indexes = await self._jobs.find_obsolete(browse_result.deliveries)
            if obsolete_indexes and browse_result.remaining and max_messages < MAX_FETCHED_MESSAGES:
                # Obsolete dead letters must not use up the limit.
                await browse_result.release()
                browse_result = await self._broker.browse(queue, MAX_FETCHED_MESSAGES)
                obsolete_indexes = await self._jobs.find_obsolete(browse_result.deliveries)
            rows = []
            deliveries = []
            obsolete_count = 0
            unread_count = browse_result.remaining + len(browse_result.deliveries) - len(obsolete_indexes)
            for index, delivery in enumerate(browse_result.deliveries):
                dead_letter = decode_dead_letter(delivery)
                is_in_topic = matches_topic(dead_letter, topic)
                is_selected = is_in_topic and selection.matches(dead_letter)
                if index in obsolete_indexes:
                    obsolete_count += is_selected
                    if is_in_topic and not is_read_only:
                        delivery.ack()
                    continue
                unread_count -= 1
                if is_selected:
                    is_large = len(dead_letter.body) > MAX_INLINE_ROW_BYTES
                    rows.append(await asyncio.to_thread(to_row, dead_letter) if is_large else to_row(dead_letter))
                    deliveries.append(delivery)
                    if len(rows) == selection.limit:
                        break
            yield DeadLetterListing(rows, unread_count, obsolete_count), deliveries
        finally:
            with suppress(BrokerUnavailableError):  # the broker has requeued them already
                await browse_result.release()

    async def run_sweeps(self, store: Store, send: Handler[Publication, Acceptance], lease_owner: str) -> None:
        """Remove obsolete dead letters while their records exist, and fail unroutable jobs, until cancelled.

        Args:
            store: Holds the lease that selects one replica.
            send: Publishes a job's result.
            lease_owner: Identifies this replica.
        """
        max_depths: dict[str, int] = {}
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_SECONDS)
            with suppress(BrokerUnavailableError, StoreUnavailableError):
                if await store.acquire_lease(
                    f"sweep:meshq.{names.OPERATOR_NAME}.dead", lease_owner, SWEEP_INTERVAL_SECONDS
                ):
                    queues = await self._resolve_queues(topic=None, namespace="")
                    max_depths = {queue: max_depths.get(queue, MAX_SWEPT_DEPTH) for queue in queues.names}
                    for stats in await self._broker.stats(queues.names):
                        if stats.ready is not None and stats.ready <= max_depths[stats.queue]:
                            unread_count = await self._sweep_queue(stats.queue, send)
                            read_count = max(0, stats.ready - unread_count)
                            max_depths[stats.queue] = read_count if unread_count else MAX_SWEPT_DEPTH

    async def _sweep_queue(self, queue: str, send: Handler[Publication, Acceptance]) -> int:
        """Sweep one queue, and return the number of dead letters that did not fit in memory."""
        browsing = self._browse(
            queue, topic=None, selection=DeadLetterFilter(), to_row=lambda _: {}, is_read_only=False
        )
        try:
            async with self._exclusive_access(READ_TIMEOUT_SECONDS), browsing as (listing, deliveries):
                if queue == topology.LOST_QUEUE:
                    for delivery in deliveries:
                        with suppress(ProblemError):  # one caller's full results queue must not affect the others
                            await self._jobs.fail_unroutable(decode_dead_letter(delivery), send, self._clock.mesh_ms())
        except UnavailableError as error:
            logger.warning("failed to sweep the dead letters in %s: %s", queue, error)
            return 0
        return listing.remaining

    async def replay(
        self,
        topic: str | None,
        selection: DeadLetterFilter,
        target_address: Address | None,
        *,
        dry_run: bool = False,
        force: bool = False,
        fresh: bool = False,
    ) -> ChangeResult:
        """Replay the selected dead letters to their original queues, or to the address `target_address` if it is given.

        See `plan_replay` for the meaning of `force` and `fresh`.
        """
        target_route = None if target_address is None else await self._resolve_route(target_address)

        def plan(dead_letter: DeadLetterEntry) -> ReplayMessage | ReplaySkipped:
            now_ms = self._clock.mesh_ms()
            return plan_replay(
                dead_letter, target_route, now_ms, force, fresh=fresh, has_operator_user=self._has_operator_user
            )

        return await self._republish(topic, selection, plan, dry_run, force)

    async def return_to_queue(
        self, topic: str | None, selection: DeadLetterFilter, queue: str, *, dry_run: bool = False
    ) -> ChangeResult:
        """Return native AMQP messages to the external `queue`, or to their original queues if `queue` is empty."""
        return await self._republish(topic, selection, lambda dead_letter: plan_return(dead_letter, queue), dry_run)

    async def _republish(
        self,
        topic: str | None,
        selection: DeadLetterFilter,
        plan_action: Callable[[DeadLetterEntry], ReplayMessage | ReplaySkipped],
        dry_run: bool,
        force: bool = False,
    ) -> ChangeResult:
        try:
            snapshot = await self._get_snapshot()
        except UnavailableError:  # a replay needs no registry
            snapshot = EMPTY_SNAPSHOT
        replayer = DeadLetterReplayer(
            broker=self._broker,
            clock=self._clock,
            publish=self._publish,
            list_queues=self._list_queues,
            plan_action=plan_action,
            assign_level=partial(self._assign_level, snapshot),
            bodies=self._bodies,
            jobs=self._jobs,
            dry_run=dry_run,
            force=force,
        )
        return await self._apply_change(topic, selection, replayer.replay, dry_run)

    def _assign_level(self, snapshot: Snapshot, dead_letter: DeadLetterEntry, queue: str) -> int | None:
        name = parse_queue_name(queue)
        if dead_letter.request is None or name is None or name.topic is None or name.kind != "work":
            return None
        limits = snapshot.get_policy(names.parse_topic(name.topic)[0]).limits
        labels = dead_letter.request.durable_options.labels
        return self._tenant_levels.assign(find_tenant(limits, name.topic, labels, priority=None))

    async def drop(self, topic: str | None, selection: DeadLetterFilter, *, dry_run: bool = False) -> ChangeResult:
        async def drop_all(deliveries: Sequence[Delivery]) -> list[dict[str, Any]]:
            return [await self._drop_delivery(delivery, dry_run) for delivery in deliveries]

        return await self._apply_change(topic, selection, drop_all, dry_run)

    async def _drop_delivery(self, delivery: Delivery, dry_run: bool) -> dict[str, Any]:
        dead_letter = decode_dead_letter(delivery)
        if not dry_run:
            try:
                await self._jobs.record_drop(dead_letter)
            except StoreUnavailableError as error:
                return outcome_row(dead_letter, "skipped", f"cannot mark its job as cancelled: {error}. Try again")
            if not delivery.can_settle:
                return outcome_row(dead_letter, "skipped", "the connection to the broker was lost")
            delivery.ack()
            await self._bodies.delete(dead_letter)
        return outcome_row(dead_letter, "dropped")

    async def _apply_change(
        self, topic: str | None, selection: DeadLetterFilter, action: ApplyChange, dry_run: bool
    ) -> ChangeResult:
        """Apply `action` to the selected dead letters. If the broker fails midway, return the partial result."""
        outcomes: list[dict[str, Any]] = []
        remaining_count = 0
        error = ""
        async with self._exclusive_access(CHANGE_TIMEOUT_SECONDS):
            queues = await self._resolve_queues(topic, selection.namespace)
            for queue in queues.names:
                queue_selection = selection
                if selection.limit is not None:
                    queue_selection = selection._replace(limit=selection.limit - len(outcomes))
                browsing = self._browse(queue, topic, queue_selection, summary_row, is_read_only=dry_run)
                try:
                    async with browsing as (listing, deliveries):
                        _check_unambiguous_ids(selection, [entry["id"] for entry in (*outcomes, *listing.rows)])
                        outcomes += await action(deliveries)
                except BrokerUnavailableError as broker_error:
                    if not outcomes:
                        raise
                    error = str(broker_error)
                    break
                remaining_count += listing.remaining
            if queues.unknown_topic and not outcomes:
                raise await self._unknown_topic_error(queues.unknown_topic)
        missing_ids = selection.find_missing_ids(entry["id"] for entry in outcomes)
        return ChangeResult(outcomes, remaining_count, missing_ids, error)

    async def _resolve_queues(self, topic: str | None, namespace: str) -> TopicQueues:
        """Return the queues to search for `topic`, or if it is None, for all topics of `namespace` or of the mesh.

        Raises:
            ProblemError: The topic is malformed.
        """
        if topic is None:
            # Only queues that have messages, or whose length is unknown.
            non_empty_queues = [
                stats.queue
                for stats in await self._broker.stats(await self._list_dead_letter_queues())
                if stats.ready != 0 and namespace in ("", topology.get_queue_namespace(stats.queue))
            ]
            return TopicQueues([*non_empty_queues, topology.LOST_QUEUE])
        if topic == LOST_TOPIC:
            return TopicQueues([topology.LOST_QUEUE])
        try:
            names.parse_topic(topic)
        except InvalidNameError as error:
            raise problem_error(Code.BAD_REQUEST, f"{error}; use {LOST_TOPIC} for unroutable messages") from error
        topic_queue = topology.dead_letter_queue(topic)
        if await self._broker.stats([topic_queue]):
            return TopicQueues([topic_queue, topology.LOST_QUEUE])
        return TopicQueues([topology.LOST_QUEUE], unknown_topic=topic)

    async def _unknown_topic_error(self, topic: str) -> ProblemError:
        topics = [
            format_topic(name.topic)
            for queue in await self._list_dead_letter_queues()
            if (name := parse_queue_name(queue)) and name.topic
        ]
        return problem_error(
            Code.UNKNOWN_SERVICE,
            f"{format_topic(topic)} has no dead-letter queue{suggest_name(format_topic(topic), topics)}",
        )

    async def _list_dead_letter_queues(self) -> list[str]:
        listed_queues = {
            stats.queue
            for stats in await self._list_queues()
            if (name := parse_queue_name(stats.queue)) and name.kind == "dead"
        }
        services = (await self._get_snapshot_or_empty()).services.values()
        topics = [names.topic_name(service.name, major) for service in services for major in service.majors]
        return sorted(listed_queues.union(map(topology.dead_letter_queue, topics)))

    async def _resolve_route(self, target_address: Address) -> Route:
        # An address with a major version resolves even without a registry snapshot.
        result = resolve_route(target_address, await self._get_snapshot_or_empty())
        if isinstance(result, Problem):
            raise ProblemError(result)
        return result

    async def _get_snapshot_or_empty(self) -> Snapshot:
        try:
            return await self._get_snapshot()
        except UnavailableError:
            return EMPTY_SNAPSHOT

    @asynccontextmanager
    async def _exclusive_access(self, timeout: float) -> AsyncIterator[None]:
        if not self._broker.state.can_consume:
            raise broker_not_ready_error(self._broker.state)
        try:
            async with asyncio.timeout(timeout), self._lock:
                yield
        except BrokerUnavailableError as broker_error:
            raise UnavailableError(str(broker_error)) from broker_error
        except TimeoutError as timeout_error:
            raise UnavailableError(
                f"the broker did not respond within {timeout:g} s; try a smaller --limit"
            ) from timeout_error


async def _gather_listings(reads: Iterable[Awaitable[DeadLetterListing]]) -> list[DeadLetterListing]:
    """Run the queue reads concurrently and return their listings.

    An error is raised only after all reads have finished, so that every fetched message is requeued.
    """
    results = await asyncio.gather(*reads, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return [result for result in results if isinstance(result, DeadLetterListing)]


def _check_unambiguous_ids(selection: DeadLetterFilter, matched_ids: Iterable[str]) -> None:
    if ambiguous_prefixes := selection.find_ambiguous_ids(matched_ids):
        raise problem_error(
            Code.BAD_REQUEST,
            f"the id prefix {ambiguous_prefixes[0]} matches several dead letters: use a longer prefix "
            "(`dead list -o json` shows full ids)",
        )
