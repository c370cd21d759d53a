"""The interface of the service registry."""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum
from typing import Protocol

from meshq.core.registry.capture import CaptureTable
from meshq.core.registry.instances import (
    ConsumerStatus,
    CurrentVersionRecord,
    HeartbeatAck,
    Instance,
    InstanceLoad,
    InstanceState,
    ServicePause,
    Snapshot,
)
from meshq.core.registry.load_reports import InstanceReport, LoadReport
from meshq.core.registry.overflows import Overflow
from meshq.core.registry.recovery import LostServiceData
from meshq.core.registry.retries import RetryBatch, RetryBucket
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.scope import Scope
from meshq.core.subscriptions.filters import DeclaredFilter
from meshq.core.subscriptions.records import SubscriptionRecord


class RegistryUnavailableError(Exception):
    """The registry is unreachable or did not respond."""


class RegistryPermissionError(RegistryUnavailableError):
    """The registry's ACL denies the operation to this user."""


class FencedError(Exception):
    """Another process has registered with the same instance ID, so this process must stop using it."""


class BroadcastChannel(Enum):
    """A channel on which the registry relays messages to any number of readers."""

    ACTIVATIONS = "activations"  # called topics that have no instance, and published events
    SCALING_DECISIONS = "decisions"  # the decisions of one replica of `meshq signals`, for the other replicas
    RESERVATIONS = "reservations"  # replicas for traffic that is about to move (registry/prescaler.py)
    TAP_PERMITS = "permits"  # operators' authorisations to tap traffic, for all sidecars (core/diagnostics/tap.py)


MAX_RETAINED_BROADCASTS = {
    BroadcastChannel.ACTIVATIONS: 1000,
    BroadcastChannel.SCALING_DECISIONS: 1,
    BroadcastChannel.RESERVATIONS: 1000,
    BroadcastChannel.TAP_PERMITS: 20,
}
"""The number of recent broadcasts that the registry retains on each channel."""
BROADCAST_START = "0"
"""The read position before the first broadcast. Pass it to `read_broadcasts` to read all retained broadcasts."""


class RegistryWatch(Protocol):
    """Follows a part of the registry. Both methods may raise `RegistryUnavailableError`, and lose no change if so."""

    async def snapshot(self, scope: Scope, *, refresh_load: bool = False) -> Snapshot:
        """Return a current snapshot of `scope`. Calls must not overlap, but one may overlap `wait_for_change`.

        A heartbeat is not a change, so load values and heartbeat times can be old unless `refresh_load` is set.
        """

    async def wait_for_change(self, timeout: float) -> bool:
        """Return True once the last snapshot may be out of date, or False after about `timeout` seconds."""


class RegistrySubscriptions(Protocol):
    """The records of the services' event subscriptions. Every method may raise `RegistryUnavailableError`."""

    async def sync_subscriptions(
        self, service: str, reported: Sequence[SubscriptionRecord] = (), *, instance: str = ""
    ) -> Sequence[SubscriptionRecord]:
        """Record an instance's subscriptions, and return all recorded subscriptions of its service.

        A record persists until `remove_subscription`. A new record increases the revision, because snapshots include
        subscription declarations.

        Args:
            service: The subscribing service.
            reported: The current subscriptions of one instance. If it is empty, the call only reads.
            instance: The ID of that instance, or "" if the records are being restored.
        """

    async def list_subscriptions(self, services: Sequence[str]) -> Sequence[Sequence[SubscriptionRecord]]:
        """Return the recorded subscriptions of several services in one request, in the given order."""

    async def withdraw_subscription(self, service: str, record: SubscriptionRecord, *, instance: str) -> bool:
        """Withdraw an instance's report of a subscription. Of several concurrent calls, the last sees all withdrawn.

        Returns:
            Whether another instance has reported it within `ORPHANED_AFTER_MS`, or before its lease expired.
        """

    async def remove_subscription(self, service: str, record: SubscriptionRecord) -> bool:
        """Remove the record that one major version has a subscription, and increase the registry's revision.

        Its filters are deleted, or marked as removed if another major version has the subscription.

        Returns:
            False if there is no such record.
        """

    async def change_filter(self, service: str, before: DeclaredFilter | None, after: DeclaredFilter | None) -> None:
        """Replace a filter's record if it still equals `before`, and increase the registry's revision.

        None stands for no record. Otherwise, `before` and `after` may differ only in `is_removed`.
        """


class RegistryReports(Protocol):
    """What sidecars report about their work: load, replay progress, queue depths, overflows, retries and callers.

    Reports are not part of the snapshot, and do not change the revision. Every method may raise
    `RegistryUnavailableError`.
    """

    async def get_reports(self, service: str | None = None) -> Sequence[InstanceReport]:
        """Return the latest load report of each instance that is not down, and the progress of each stream replay.

        A `service` of None reads the whole mesh, which only the control plane should do.
        """

    async def put_replay_progress(self, service: str, queue: str, progress: Mapping[str, int] | None) -> None:
        """Record how far a subscription that replays a stream has read it (see `LoadReport.replay_progress`).

        A `progress` of None deletes the record.
        """

    async def put_queue_depths(self, scope: str, depths: Mapping[str, int | None], ttl_seconds: float) -> None:
        """Replace the report of `scope`, a service or one of its topics (see `meshq.messaging.backpressure.queue_depths`)."""

    async def get_queue_depths(self, scope: str) -> Mapping[str, int | None] | None:
        """Return the report that `put_queue_depths` stored, or None if it is absent, expired or unreadable."""

    async def put_overflows(self, caller: str, instance: str, overflows: Sequence[Overflow]) -> None:
        """Replace the reports of one process, which need not be registered. They expire after `OVERFLOW_TTL_MS`."""

    async def get_overflows(self, callees: Collection[str] | None = None) -> Sequence[Overflow]:
        """Return the current reports of calls that wait for these services or, with None, for any service."""

    async def add_retries(self, service: str, batch: RetryBatch) -> None:
        """Add to the numbers of a service's messages that await a retry. Each count expires when it is due."""

    async def get_retries(self, services: Collection[str]) -> Mapping[RetryBucket, int]:
        """Return the unexpired counts of `add_retries`, except those that name another service's topic."""

    async def record_calls(self, caller: str, topics: Sequence[str]) -> None:
        """Record that the service `caller` calls these topics, which need not exist."""

    async def get_callers(self, service: str) -> Mapping[tuple[int, str], int]:
        """Return the callers of a service in the last day.

        Returns:
            A mapping from (major version, caller) to the time of the latest `record_calls`, in Unix milliseconds by the
            registry's clock.
        """


class RegistryBroadcasts(Protocol):
    """Relays messages to any number of readers. Both methods may raise `RegistryUnavailableError`."""

    async def broadcast(self, channel: BroadcastChannel, messages: Sequence[str]) -> None:
        """Send messages to all readers of a channel.

        Messages must not contain spaces. The ACL allows services to broadcast only on `ACTIVATIONS`.
        """

    async def read_broadcasts(self, channel: BroadcastChannel, after: str, timeout: float) -> tuple[str, Sequence[str]]:
        """Wait for broadcasts on a channel.

        Args:
            channel: The channel to read.
            after: The position returned by the previous call. `BROADCAST_START` reads all retained broadcasts, and ""
                only new ones.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The position for the next call, and the messages without duplicates.
        """


class Registry(Protocol):
    """The service registry: instances, versions, route policies, subscriptions and operator commands.

    A change that appears in the snapshot increases the registry's revision, which ends `wait_for_change`. The registry
    is never on the per-message path, and it connects on demand. Every method except `close` may raise
    `RegistryUnavailableError`.
    """

    @property
    def subscriptions(self) -> RegistrySubscriptions:
        """The records of event subscriptions."""

    @property
    def reports(self) -> RegistryReports:
        """The reports of sidecars, which are not part of the snapshot."""

    @property
    def broadcasts(self) -> RegistryBroadcasts:
        """The broadcast channels."""

    async def close(self) -> None:
        """Close the connections to the registry."""

    async def get_server_info(self) -> Mapping[str, int]:
        """Return the integer fields of Redis's INFO, from one shard of a cluster. An embedded registry has none."""

    async def sync_installation_ids(self, candidate: str, known_ids: Collection[str]) -> Collection[str]:
        """Add `known_ids` to the installation's IDs, or `candidate` if it would have none, and return all of them."""

    # Registration. An instance calls these methods with the `generation` that `register` returned. They raise
    # FencedError if the registration generation is stale, and do nothing for an unknown instance.

    async def register(self, instance: Instance) -> int:
        """Register an instance, replacing any earlier instance with the same ID.

        This clears the instance's own pause and any drain command. An operator's pause persists while the registry has
        a record of the ID. If the registry may have lost that record, the pause is restored from `instance.commands`.

        Returns:
            The registration generation, which is the fencing token for later calls.
        """

    async def heartbeat(
        self, service: str, instance: str, generation: int, load: InstanceLoad, report: LoadReport | None = None
    ) -> HeartbeatAck | None:
        """Renew an instance's lease, even if the instance has been evicted.

        Args:
            service: The service name.
            instance: The instance ID.
            generation: The fencing token from `register`.
            load: The instance's current load.
            report: Replaces the instance's latest load report, if given. Reports are not part of the snapshot.

        Returns:
            The registry's time and revision, or None if the instance is unknown and must register again.
        """

    async def set_state(self, service: str, instance: str, generation: int, state: InstanceState) -> None:
        """Set the state that the instance reports for itself."""

    async def set_metadata(self, service: str, instance: str, generation: int, metadata: Mapping[str, str]) -> None:
        """Replace the instance's metadata. The revision increases if the metadata differs."""

    async def set_consumer_status(self, service: str, instance: str, generation: int, status: ConsumerStatus) -> None:
        """Replace the instance's consumer status. The revision increases if the status differs."""

    async def deregister(self, service: str, instance: str, generation: int) -> None:
        """Remove the instance immediately.

        If an operator has paused the instance, that pause is retained for `PAUSE_RETENTION_MS`, in case the same
        instance ID registers again.
        """

    # Pausing and draining. The instance and the operator each have a separate pause.

    async def pause(
        self, service: str, instance: str, reason: str, duration_ms: int | None, generation: int | None
    ) -> bool:
        """Start or replace a pause. The revision increases now, and again when the pause expires.

        Args:
            service: The service name.
            instance: The instance ID.
            reason: A human-readable reason.
            duration_ms: The length of the pause; None pauses until `resume`.
            generation: The fencing token for the instance's own pause; None for the operator's pause.

        Returns:
            False if the instance is unknown.
        """

    async def resume(self, service: str, instance: str, generation: int | None) -> bool:
        """End the instance's own pause or, if `generation` is None, the operator's pause.

        Returns:
            False if the instance is unknown.
        """

    async def pause_service(self, service: str, selector: str, reason: str, duration_ms: int | None) -> None:
        """Start or replace the pause of a major version (`1`), a release (`1.4.3`) or the whole service ("").

        It is independent of all other pauses, and applies to every instance, including those that register later. The
        revision increases now, and again when the pause expires. A `duration_ms` of None lasts until `resume_service`.
        """

    async def resume_service(self, service: str, selector: str) -> None:
        """End the pause that `pause_service` started with the same `selector`."""

    async def get_service_pauses(self, service: str) -> Sequence[ServicePause]:
        """Return one service's entry of `Snapshot.pauses`, without the cost of a snapshot."""

    async def put_purge(self, service: str, queues: Collection[str], purged_ms: int) -> None:
        """Raise the queues' `ServiceRecord.purge_watermarks`, and delete their retry counts. Only operators may.

        A `purged_ms` in the future counts as the present. The watermarks last for at least `PURGE_RETENTION_MS`.
        """

    async def request_drain(self, service: str, instance: str) -> bool:
        """Send a drain command to the process that is currently registered with this instance ID.

        Returns:
            False if the instance is unknown.
        """

    # Snapshots.

    def open_watch(self) -> RegistryWatch:
        """Return a new watch. Sidecars use it instead of `snapshot`, whose cost grows with the mesh."""

    async def snapshot(self) -> Snapshot:
        """Return a snapshot of the registry, with every service that has a major version or an instance."""

    async def wait_for_change(self, revision: int, timeout: float) -> int:
        """Wait up to `timeout` seconds for the registry's revision to differ from `revision`.

        Returns:
            The current revision. A lower value means that the registry has lost data, which also requires a new
            snapshot.
        """

    # Versions and route policies.

    async def put_policy(
        self,
        service: str,
        policy: Policy | None,
        unchanged_since_ms: int | None = None,
        kept_allow_ms: int | None = None,
    ) -> bool:
        """Set the route policy of a service, or remove it if `policy` is None.

        The service need not be registered. The revision always increases, because readers may hold a newer policy that
        the registry has lost. `kept_allow_ms` becomes the service's entry in `Snapshot.kept_allow_ms`. Without it, the
        write overrides every earlier `allow` list, so use `meshq.registry.policy_writer` for an edit.

        Returns:
            False if nothing was written, because the policy has changed after `unchanged_since_ms`. That argument is the
            service's entry in `Snapshot.policy_updated_ms`, or 0 if it has none.
        """

    async def put_capture_table(self, name: str, table: CaptureTable | None) -> None:
        """Store a capture table, or remove it if `table` is None. `name` must start with `capture.TABLE_PREFIX`."""

    async def restore(self, service: str, lost_data: LostServiceData) -> None:
        """Write back data that the registry has lost, without overwriting existing data or newer records."""

    async def put_current_version(self, service: str, current: CurrentVersionRecord) -> None:
        """Store the service's current major version and increase the revision, unless a newer record exists."""

    async def retire(self, service: str, major: int) -> bool:
        """Remove a major version whose instances are all down. Removing the last one also removes the service.

        Returns:
            False if an instance still serves the version; otherwise True, even if the version is unknown.
        """

    async def expire_tombstones(self, name: str) -> None:
        """Forget a service or capture table, provided that only expired tombstones remain of it (see `tombstones`)."""
