"""Lists, replays and drops dead letters, and returns them to external queues.

Each of these scans a queue (`meshq.messaging.durable.queue_scan`), so none loses a dead letter, and each reaches any
position.

The dead letter of a job that has since succeeded is obsolete. Listings and dry runs omit it. A change that selects it
removes it, and so does the periodic sweep of a shallow queue.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from meshq.control.dead_letters import operations
from meshq.control.dead_letters.body_cleanup import BodyCleanup
from meshq.control.dead_letters.change import (
    MAX_CLEANED_DEPTH,
    Action,
    ChangeResult,
    DeadLetterChange,
    Outcome,
    Selected,
)
from meshq.control.dead_letters.job_records import DeadLetterJobs
from meshq.control.dead_letters.listing import DeadLetterLister, DeadLetterListing, Row
from meshq.control.dead_letters.queues import DeadLetterQueues
from meshq.control.dead_letters.replay_plan import ReplayMessage, ReplaySkipped, plan_replay, plan_return
from meshq.control.dead_letters.replayer import DeadLetterReplayer
from meshq.control.dead_letters.stored_bodies import DeadLetterBodies
from meshq.control.dead_letters.views import DeadLetterFilter, detail_row, summary_row
from meshq.control.errors import UnavailableError
from meshq.core import names
from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.jobs.levels import find_tenant
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.core.protocol.topology import parse_queue_name
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.selectors import Address
from meshq.core.traffic.routing import Route, resolve_route
from meshq.interfaces import (
    Broker,
    BrokerUnavailableError,
    Clock,
    LeaseStore,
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
MAX_SWEPT_BYTES = 64 * 2**20
"""The sweep skips a queue that exceeds `MAX_CLEANED_DEPTH`, or this size at its last mean size per message."""


class ChangeOptions(NamedTuple):
    """How to execute a replay, return or drop."""

    dry_run: bool = False
    rate: int | None = None
    """The most dead letters per second."""
    operation_id: str = ""
    """The name under which the progress is reported. Default: a random one."""


_DEFAULT_OPTIONS = ChangeOptions()


class DeadLetterManager:
    """Performs operations on dead letters.

    Every public method may raise `ProblemError` or `UnavailableError`. Their `topic` argument is the topic of a service
    or an event, `LOST_TOPIC` for unroutable messages, or in a listing None for all topics.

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
        self._jobs = DeadLetterJobs(store.jobs if store else None, verifies_senders=self._has_operator_user)
        self._tenant_levels = TenantLevels(broker, clock)
        self._queues = DeadLetterQueues(broker, self._get_snapshot_or_empty, list_queues)
        self.operations = operations.DeadLetterOperations(store.named_values if store else None, clock)

    # --- listing ------------------------------------------------------------------------------------------------------

    async def list_summaries(
        self, topic: str | None, selection: DeadLetterFilter, reveal: bool = False
    ) -> DeadLetterListing:
        return await self._list(topic, selection, partial(summary_row, reveal=reveal), shows_bodies=False)

    async def list_details(
        self, topic: str | None, selection: DeadLetterFilter, full_body: bool, reveal: bool = False
    ) -> DeadLetterListing:
        to_row = partial(detail_row, full_body=full_body, reveal=reveal)
        return await self._list(topic, selection, to_row, shows_bodies=True)

    async def _list(
        self,
        topic: str | None,
        selection: DeadLetterFilter,
        to_row: Callable[[DeadLetterEntry], Row],
        *,
        shows_bodies: bool,
    ) -> DeadLetterListing:
        queues = await self._queues.resolve(topic, selection.namespace)
        lister = DeadLetterLister(
            queues=self._queues,
            jobs=self._jobs,
            clock=self._clock,
            topic=topic,
            selection=selection,
            to_row=to_row,
            shows_bodies=shows_bodies,
        )
        with _translate_broker_errors():
            listing = await lister.run(queues.names)
        if queues.unknown_topic and not listing.rows:
            raise await self._queues.build_unknown_topic_error(queues.unknown_topic)
        if selection.may_be_ambiguous and (prefixes := selection.find_ambiguous_ids(row["id"] for row in listing.rows)):
            raise problem_error(
                Code.BAD_REQUEST,
                f"the id prefix {prefixes[0]} matches several dead letters: use a longer prefix "
                "(`dead list -o json` shows full ids)",
            )
        return listing

    # --- changes ------------------------------------------------------------------------------------------------------

    async def replay(
        self,
        topic: str,
        selection: DeadLetterFilter,
        target_address: Address | None,
        options: ChangeOptions = _DEFAULT_OPTIONS,
        *,
        force: bool = False,
        fresh: bool = False,
        headers: Mapping[bytes, bytes | None] | None = None,
    ) -> ChangeResult:
        """Replay the selected dead letters to their original queues, or to the address `target_address` if it is given.

        See `plan_replay` for the meaning of `force`, `fresh` and `headers`.
        """
        target_route = None if target_address is None else await self._resolve_route(target_address)

        def plan(dead_letter: DeadLetterEntry) -> ReplayMessage | ReplaySkipped:
            return plan_replay(
                dead_letter,
                target_route,
                self._clock.mesh_ms(),
                force,
                fresh=fresh,
                headers=headers,
                has_operator_user=self._has_operator_user,
            )

        replayer = await self._build_replayer(plan, options.dry_run, force)
        return await self._change(topic, selection, "replay", replayer.replay, options)

    async def return_to_queue(
        self, topic: str, selection: DeadLetterFilter, queue: str, options: ChangeOptions = _DEFAULT_OPTIONS
    ) -> ChangeResult:
        """Return native AMQP messages to the external `queue`, or to their original queues if `queue` is empty."""
        replayer = await self._build_replayer(lambda letter: plan_return(letter, queue), options.dry_run, force=False)
        return await self._change(topic, selection, "return", replayer.replay, options)

    async def _build_replayer(
        self, plan_action: Callable[[DeadLetterEntry], ReplayMessage | ReplaySkipped], dry_run: bool, force: bool
    ) -> DeadLetterReplayer:
        return DeadLetterReplayer(
            broker=self._broker,
            publish=self._publish,
            list_queues=self._list_queues,
            plan_action=plan_action,
            assign_level=partial(self._assign_level, await self._get_snapshot_or_empty()),  # a replay needs no registry
            bodies=self._bodies,
            jobs=self._jobs,
            dry_run=dry_run,
            force=force,
        )

    def _assign_level(self, snapshot: Snapshot, dead_letter: DeadLetterEntry, queue: str) -> int | None:
        name = parse_queue_name(queue)
        if dead_letter.request is None or name is None or name.topic is None or name.kind != "work":
            return None
        limits = snapshot.get_policy(names.parse_topic(name.topic)[0]).limits
        labels = dead_letter.request.durable_options.labels
        return self._tenant_levels.assign(find_tenant(limits, name.topic, labels, priority=None))

    async def drop(
        self, topic: str, selection: DeadLetterFilter, options: ChangeOptions = _DEFAULT_OPTIONS
    ) -> ChangeResult:
        async def drop_all(step: Sequence[Selected]) -> list[Outcome]:
            return [await self._drop(selected, options.dry_run) for selected in step]

        return await self._change(topic, selection, "drop", drop_all, options)

    async def _drop(self, selected: Selected, dry_run: bool) -> Outcome:
        dead_letter, delivery = selected
        if not dry_run:
            try:
                await self._jobs.record_drop(dead_letter)
            except StoreUnavailableError as error:
                return Outcome(dead_letter, "skipped", f"cannot mark its job as cancelled: {error}. Try again")
            delivery.ack()
        has_body = not dry_run and bool(self._bodies.get_deletable_key(dead_letter))
        return Outcome(dead_letter, "dropped", frees_body=has_body and not await self._jobs.may_be_running(dead_letter))

    async def _change(
        self, topic: str, selection: DeadLetterFilter, name: operations.Action, action: Action, options: ChangeOptions
    ) -> ChangeResult:
        """Apply `action` to the selected dead letters. If the broker fails midway, return the partial result."""

        async def work(operation: operations.Operation) -> ChangeResult:
            if selection.may_be_ambiguous:  # nothing may change before that is known
                await self.list_summaries(topic, selection._replace(limit=None))
            queues = await self._queues.resolve(topic, selection.namespace)
            change = DeadLetterChange(
                queues=self._queues,
                jobs=self._jobs,
                body_cleanup=BodyCleanup(self._queues, self._bodies),
                clock=self._clock,
                operation=operation,
                topic=topic,
                selection=selection,
                action=action,
                dry_run=options.dry_run,
                rate=None if options.dry_run else options.rate,
            )
            with _translate_broker_errors():
                result = await change.run(queues.names)
            if queues.unknown_topic and not result.outcomes:
                raise await self._queues.build_unknown_topic_error(queues.unknown_topic)
            return result

        operation_id = options.operation_id or os.urandom(8).hex()
        return await self.operations.run(operation_id, topic, name, work, dry_run=options.dry_run)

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

    # --- the sweep ----------------------------------------------------------------------------------------------------

    async def run_sweeps(self, leases: LeaseStore, send: Handler[Publication, Acceptance], lease_owner: str) -> None:
        """Remove obsolete dead letters while their records exist, and fail unroutable jobs, until cancelled.

        Args:
            leases: Holds the lease that selects one replica.
            send: Publishes a job's result.
            lease_owner: Identifies this replica.
        """
        mean_sizes: dict[str, float] = {}
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_SECONDS)
            with suppress(UnavailableError, StoreUnavailableError):
                if await leases.acquire_lease(
                    f"sweep:meshq.{names.OPERATOR_NAME}.dead", lease_owner, SWEEP_INTERVAL_SECONDS
                ):
                    queues = await self._queues.resolve(topic=None, namespace="")
                    mean_sizes = {queue: mean_sizes.get(queue, 0) for queue in queues.names}
                    for stats in await self._broker.stats(queues.names):
                        depth = stats.ready or 0
                        if 0 < depth <= MAX_CLEANED_DEPTH and depth * mean_sizes[stats.queue] <= MAX_SWEPT_BYTES:
                            mean_sizes[stats.queue] = await self._sweep_queue(stats.queue, send) / depth

    async def _sweep_queue(self, queue: str, send: Handler[Publication, Acceptance]) -> int:
        """Sweep one queue, and return the total size of its messages."""
        size_bytes = 0
        try:
            async with self._queues.scan(queue) as scan:
                while scan.unread_count:
                    deliveries = await scan.read(select=lambda _: True)
                    size_bytes += sum(len(delivery.body) for delivery in deliveries)
                    letters = list(map(decode_dead_letter, deliveries))
                    obsolete_indexes = await self._jobs.find_obsolete(list(map(self._jobs.identify, letters)))
                    for index, letter in enumerate(letters):
                        if index in obsolete_indexes:
                            deliveries[index].ack()
                        elif queue == topology.LOST_QUEUE:
                            with suppress(ProblemError):  # one caller's full results queue must not affect the others
                                await self._jobs.fail_unroutable(letter, send, self._clock.mesh_ms())
        except BrokerUnavailableError as error:
            logger.warning("failed to sweep the dead letters in %s: %s", queue, error)
        return size_bytes


@contextmanager
def _translate_broker_errors() -> Iterator[None]:
    try:
        yield
    except BrokerUnavailableError as error:
        raise UnavailableError(str(error)) from error
