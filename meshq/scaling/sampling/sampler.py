"""The autoscaler's evaluation loop: samples the broker and the registry, and computes each topic's replica count.

A topic is one major version of a service. Its latest decision is served as a scaling signal. `Sampler.run` has three
loops: the periodic evaluation, one that receives activations, and one that receives its siblings' decisions.

If a server does not respond, its statistics are unknown, never 0. An activation (a message to a topic that has no
replicas) takes effect without waiting for the next sample.

Several `meshq signals` processes (siblings) can run. Each samples independently, and replication.py keeps their
decisions consistent. Only the leader scales Deployments.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from meshq.core import names
from meshq.core.jobs.record import JobQuery, WaitingJobs, sum_by_topic
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot, select_pauses
from meshq.core.registry.load_reports import InstanceReport
from meshq.core.registry.overflows import OVERFLOW_REPORT_SECONDS, Overflow, select_allowed
from meshq.core.registry.recovery import SnapshotRecovery
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, ScalingPolicy
from meshq.core.subscriptions.routing import parse_event_activation, queues_to_activate, select_absent_subscribers
from meshq.interfaces import (
    BroadcastChannel,
    Clock,
    JobStore,
    QueueStats,
    Registry,
    RegistryUnavailableError,
    StoreUnavailableError,
)
from meshq.registry.restorer import RegistryRestorer
from meshq.runtime.tasks import run_with_timeout
from meshq.scaling.decision_table import DecisionTable
from meshq.scaling.replication import DecisionReplicator
from meshq.scaling.reservations import Reservations
from meshq.scaling.sampling.sample_builder import Observation, SampleBuilder
from meshq.scaling.sampling.workloads import SampleAggregator, Workload, list_aggregate_workloads, list_workloads
from meshq.scaling.scale_to_zero import ScaleToZeroTracker
from meshq.scaling.signals import ScalingSignal

logger = logging.getLogger(__name__)


QUERY_TIMEOUT_SECONDS = 4.0
"""The timeout for each query to the registry during an evaluation."""
QUEUES_TIMEOUT_SECONDS = 8.0
"""Longer than the sample interval, so that a broker with many queues delays the decisions instead of preventing them.

Together with that interval, it must stay below the 15 s within which an outage is reported as stale.
"""
LONG_POLL_TIMEOUT_SECONDS = 20.0
RETRY_INTERVAL_SECONDS = 1.0
"""Delay between retries while the registry is unreachable."""

ListQueues = Callable[[], Awaitable[Sequence[QueueStats]]]
"""Returns the statistics of every broker queue. Raises `OSError` if no broker node responds."""


@dataclass(eq=False)
class Sampler:
    """Samples the mesh periodically and makes a scaling decision for each topic. Implements `SignalSource`."""

    list_queues: ListQueues
    registry: Registry
    clock: Clock
    interval: float = SAMPLE_INTERVAL_SECONDS
    """Time between evaluations, in seconds."""
    fallback_policy: Callable[[Workload], ScalingPolicy | None] = lambda workload: None
    """Returns the scaling policy for a workload whose route policy has no `scale` section, or None for the default."""
    get_stats_error: Callable[[], str] = lambda: ""
    """Returns why the broker's statistics are incomplete, or an empty string if they appear complete."""
    publishes_decisions: bool = True
    """Whether this process broadcasts its decisions, so that its siblings can adopt them."""
    initially_zero: Collection[str] = ()
    """Topics whose decisions start from zero replicas, however many instances are running."""
    job_store: JobStore | None = None
    """The source of the gauges for limited and delayed jobs; None in a process that exports no metrics."""

    def __post_init__(self) -> None:
        self.evaluation_seconds: float | None = None
        """Duration of the last evaluation; None before the first."""
        self.first_snapshot_event = asyncio.Event()
        """Set once the registry has been read. Until then, this process has at most an inherited snapshot."""
        self.reservations = Reservations(self.registry, self.clock)
        self._registry_available_since: float | None = None
        self._sample_builder = SampleBuilder()
        self._aggregator = SampleAggregator()
        self._scale_to_zero_tracker = ScaleToZeroTracker()
        self._decision_table = self._create_decision_table()
        self._recovery = SnapshotRecovery()
        """Fills in data that the registry has lost from earlier snapshots. `_restorer` writes that data back."""
        self._absent_subscribers = EMPTY_SNAPSHOT
        """The part of `_absent_subscribers_source` that an event can activate. Every publisher announces its events."""
        self._absent_subscribers_source = EMPTY_SNAPSHOT
        self._restorer = RegistryRestorer(self.registry)
        self._replicator = DecisionReplicator(
            self.registry, self.clock, secrets.token_hex(4), publishes=self.publishes_decisions
        )
        self._errors: dict[str, str] = {}
        """The current error message of each failing data source."""
        self._change_callbacks: list[Callable[[str], None]] = []
        self._on_evaluation: Callable[[float], None] = lambda seconds: None

    def _create_decision_table(self) -> DecisionTable:
        return DecisionTable(self._get_policy, self.initially_zero, self.reservations.get_replicas)

    def get_fallback_policies(self, service: str) -> dict[int, ScalingPolicy]:
        """Return the result of `fallback_policy` for each of the service's major versions that has one."""
        workloads = (workload for workload in list_workloads(self.snapshot) if workload.service == service)
        return {workload.major: policy for workload in workloads if (policy := self.fallback_policy(workload))}

    def get_signal(self, topic: str) -> ScalingSignal | None:
        return self._decision_table.get_signal(topic)

    def list_service_signals(self, service: str) -> list[ScalingSignal]:
        return self._decision_table.list_signals(service)

    def list_signals(self) -> list[ScalingSignal]:
        return self._decision_table.list_signals()

    @property
    def error(self) -> str:
        if self.evaluation_seconds is None:
            return "no statistics have been collected yet: try again in a moment"
        errors = [*self._errors.values(), self.get_stats_error()]
        distinct_errors = dict.fromkeys(error for error in errors if error)
        return "; ".join(distinct_errors)

    @property
    def registry_available_seconds(self) -> float | None:
        since = self._registry_available_since
        return None if since is None else self.clock.monotonic() - since

    @property
    def snapshot(self) -> Snapshot:
        """The last snapshot of the registry, with any lost data filled in. It is kept while the registry is down."""
        return self._recovery.snapshot

    def inherit_snapshot(self, snapshot: Snapshot) -> None:
        """Start from another process's snapshot of the whole mesh, unless this one already has a snapshot."""
        if self.snapshot is EMPTY_SNAPSHOT and snapshot.scope.is_whole_mesh:
            self._recovery.on_snapshot(snapshot, self.clock.monotonic())
            self._sample_builder = SampleBuilder(snapshot)

    def on_change(self, callback: Callable[[str], None]) -> Callable[[], None]:
        self._change_callbacks.append(callback)
        return lambda: self._change_callbacks.remove(callback)

    def on_evaluation(self, callback: Callable[[float], None]) -> None:
        """Set the callback that receives each evaluation's duration in seconds, replacing any earlier one."""
        self._on_evaluation = callback

    def activate(self, topic: str) -> None:
        """Keep at least one replica of the topic for its idle timeout, as if a message had arrived."""
        self._decision_table.activate(topic, self.clock.monotonic(), self.clock.mesh_ms())

    def _notify(self, topic: str) -> None:
        for callback in tuple(self._change_callbacks):
            callback(topic)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._evaluation_loop())
            group.create_task(self._follow_activations())
            group.create_task(self._follow_sibling_decisions())

    async def _evaluation_loop(self) -> None:
        next_evaluation_at = self.clock.monotonic()
        while True:
            await self.evaluate()
            next_evaluation_at = max(next_evaluation_at + self.interval, self.clock.monotonic())
            await run_with_timeout(self.follow_overflows(), next_evaluation_at - self.clock.monotonic())

    async def follow_overflows(self) -> None:
        """Keep the signals' depths current between two evaluations, until cancelled."""
        while True:
            await asyncio.sleep(OVERFLOW_REPORT_SECONDS)
            with suppress(RegistryUnavailableError):  # the next evaluation reports it
                overflows = await self.registry.reports.get_overflows()
                self._decision_table.update_overflows(select_allowed(overflows, self.snapshot))

    async def evaluate(self) -> None:
        """Take one sample of the mesh, decide on every topic's replica count, and notify the `on_change` callbacks."""
        started_at = self.clock.monotonic()
        self._replicator.on_sample()
        queues, snapshot, reports, overflows, waiting_jobs, _ = await asyncio.gather(
            self._query("queues", self.list_queues, QUEUES_TIMEOUT_SECONDS),
            self._query("registry", self.registry.snapshot),
            self._query("reports", self.registry.reports.get_reports),
            self._query("overflows", self.registry.reports.get_overflows),
            self._count_waiting_jobs(),
            asyncio.gather(self._poll_sibling_decisions(), self._poll_reservations()),
        )
        if snapshot is None:
            self._registry_available_since = None
        else:
            self._recovery.on_snapshot(snapshot, self.clock.monotonic())
            if not self.first_snapshot_event.is_set():
                # Inherited replica counts may be too low, and would cause a scale-down once the decisions are fresh.
                self._decision_table = self._create_decision_table()
                self.first_snapshot_event.set()
            if self._registry_available_since is None:
                self._registry_available_since = self.clock.monotonic()
        if overflows is None:  # empty queues then prove nothing, and unknown reports prevent a scale-down
            reports = None
        self._compute_decisions(queues, snapshot, reports, overflows or (), waiting_jobs)
        if (broadcast := self._replicator.followed_broadcast) is not None:
            # Adopt them before any await, so that no client sees this process's own decisions.
            self._decision_table.adopt(broadcast.desired_by_topic)
        else:
            await run_with_timeout(self._publish_decisions(), QUERY_TIMEOUT_SECONDS)
        self._decision_table.record_decisions()
        self.evaluation_seconds = self.clock.monotonic() - started_at
        self._on_evaluation(self.evaluation_seconds)
        for signal in self._decision_table.list_signals():
            self._notify(signal.topic)
        if snapshot is not None:
            await self._restorer.restore(self._recovery.lost_data)
            await self._update_scaled_to_zero()

    def _compute_decisions(
        self,
        queues: Sequence[QueueStats] | None,
        snapshot: Snapshot | None,
        reports: Sequence[InstanceReport] | None,
        overflows: Sequence[Overflow],
        waiting_jobs: Sequence[WaitingJobs] | None,
    ) -> None:
        """Update the decision table. An argument is None if its query failed."""
        workloads = list_workloads(self.snapshot)
        recovered_snapshot = None if snapshot is None else self.snapshot
        observation = Observation(self.clock.monotonic(), queues, recovered_snapshot, reports, overflows)
        startup_times = {
            workload.name: self._decision_table.get_startup_seconds(workload.name) for workload in workloads
        }
        samples = self._sample_builder.build_samples(workloads, observation, startup_times)
        if waiting_jobs is not None:
            totals = sum_by_topic(waiting_jobs, self.snapshot.may_have_jobs)
            samples = {
                topic: replace(sample, limited_jobs=totals.limited[topic], delayed_jobs=totals.delayed[topic])
                for topic, sample in samples.items()
            }
        aggregates = list_aggregate_workloads(self.snapshot, workloads)
        samples |= self._aggregator.aggregate(aggregates, samples)
        workloads += [aggregate for aggregate, _ in aggregates]
        self._decision_table.update(workloads, samples, self.clock.mesh_ms())

    async def _update_scaled_to_zero(self) -> None:
        """Flag the current versions that are at zero replicas on purpose, so that calls still go to them."""
        now = self.clock.monotonic()
        for name, service in self.snapshot.services.items():
            if service.current is None:
                continue
            desired_replicas = self._decision_table.get_desired_replicas(names.topic_name(name, service.current.major))
            record = self._scale_to_zero_tracker.observe(service, self.snapshot.get_policy(name), desired_replicas, now)
            if record is not None:
                with suppress(RegistryUnavailableError):  # retried in the next evaluation
                    await self.registry.put_current_version(name, record)

    async def _query[T](
        self, source: str, request: Callable[[], Awaitable[T]], timeout: float = QUERY_TIMEOUT_SECONDS
    ) -> T | None:
        """Return the result of `request`, or record its error under the name `source` and return None."""
        try:
            async with asyncio.timeout(timeout):
                result = await request()
        except (OSError, RegistryUnavailableError) as error:
            message = str(error) or f"the {source} query timed out after {timeout:g} s"
            if self._errors.get(source) != message:
                logger.warning("failed to collect statistics: %s; treating them as unknown, not 0", message)
            self._errors[source] = message
            return None
        self._errors.pop(source, None)
        return result

    async def _count_waiting_jobs(self) -> list[WaitingJobs] | None:
        if self.job_store is not None:
            with suppress(StoreUnavailableError, TimeoutError):
                async with asyncio.timeout(QUERY_TIMEOUT_SECONDS):
                    return await self.job_store.count_waiting_jobs(JobQuery(), self.clock.mesh_ms())
        return None

    async def _publish_decisions(self) -> None:
        await self._replicator.publish(self._decision_table.get_fresh_decisions(), self._decision_table.get_demands())

    async def _poll_reservations(self) -> None:
        with suppress(RegistryUnavailableError):
            await run_with_timeout(self.reservations.refresh(), QUERY_TIMEOUT_SECONDS)

    async def _poll_sibling_decisions(self) -> None:
        with suppress(RegistryUnavailableError):
            await run_with_timeout(self._replicator.receive(timeout=0), QUERY_TIMEOUT_SECONDS)

    async def _follow_sibling_decisions(self) -> None:
        while True:
            try:
                received = await self._replicator.receive(LONG_POLL_TIMEOUT_SECONDS)
            except RegistryUnavailableError:
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
                continue
            broadcast = self._replicator.followed_broadcast
            if received and broadcast is not None:
                for topic in self._decision_table.adopt(broadcast.desired_by_topic):
                    self._notify(topic)

    async def _follow_activations(self) -> None:
        stream_position = ""  # read only new broadcasts
        while True:
            try:
                stream_position, requested_names = await self.registry.broadcasts.read_broadcasts(
                    BroadcastChannel.ACTIVATIONS, stream_position, LONG_POLL_TIMEOUT_SECONDS
                )
            except RegistryUnavailableError:
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
                continue
            for name in requested_names:
                for topic in self._find_topics_to_activate(name):
                    await self._scale_from_zero(topic)

    def _find_topics_to_activate(self, name: str) -> list[str]:
        event = parse_event_activation(name)
        if event is None:
            return [name]
        if self._absent_subscribers_source is not self.snapshot:
            self._absent_subscribers_source = self.snapshot
            self._absent_subscribers = select_absent_subscribers(self.snapshot)
        subscriptions = self._sample_builder.subscriptions
        queues = queues_to_activate(self._absent_subscribers, *event)
        return [topic for queue in queues for topic in subscriptions.topics_to_activate(queue, self.snapshot)]

    async def _scale_from_zero(self, topic: str) -> None:
        if await self._is_paused(topic):
            return
        workload_name = self._decision_table.activate(topic, self.clock.monotonic(), self.clock.mesh_ms())
        if workload_name is not None:
            logger.info("scaling %s from zero because a message arrived", names.format_topic(topic))
            self._notify(workload_name)
            await self._publish_decisions()

    async def _is_paused(self, topic: str) -> bool:
        """Query the registry, because the pause may be newer than the last sample. Return False if that fails."""
        if (signal := self._decision_table.get_signal(topic)) is not None:
            with suppress(RegistryUnavailableError):
                return bool(select_pauses(await self.registry.get_service_pauses(signal.service), [signal.major]))
        return False

    def _get_policy(self, workload: Workload) -> ScalingPolicy:
        route_policy = self.snapshot.get_policy(workload.service)
        if route_policy.check_readable("scale"):  # the real bounds are unknown, so the replica count stays
            signal = self._decision_table.get_signal(workload.name)
            replicas = max(1, len(workload.instances) if signal is None else signal.decision.desired or 0)
            return ScalingPolicy(min=replicas, max=replicas)
        policies = route_policy.scale
        if policies is None:
            policy = self.fallback_policy(workload) or ScalingPolicy()
        else:
            policy = policies.get_policy(workload.major)
        if not policy.is_min_set and workload.service in self.snapshot.selected_services:
            return replace(policy, min=1)  # a Service's clients may be outside the mesh, and then cannot activate it
        return policy
