"""Removes the registry entries, empty queues and event bindings of deleted namespaces. It never deletes a message.

The queues that have messages become orphans, which `meshq check` lists and `meshq gc` deletes. So do event logs,
because the broker cannot verify that a stream is empty. Every step can be repeated, so another leader can continue.
"""

import logging
from collections import defaultdict
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product

from meshq.broker.rabbitmq.administration import BrokerAdmin
from meshq.broker.rabbitmq.http_endpoint import run_in_daemon_thread
from meshq.core.jobs.record import DUE_GRACE_MS, JobQuery
from meshq.core.names import format_service, get_namespace
from meshq.core.protocol.declarations import QueueSpec, Topology
from meshq.core.protocol.topology import NAME_PREFIX, parse_results_service, parse_subscription_queue
from meshq.core.registry.capture import is_table_name
from meshq.core.registry.instances import InstanceState, ServiceRecord, select_pauses
from meshq.core.subscriptions.replay_spec import ReplaySpec
from meshq.interfaces import Broker, Clock, QueueStats, RegistryUnavailableError, Store, StoreUnavailableError
from meshq.kube.controller.cluster import RESYNC_INTERVAL_SECONDS, RETRY_INTERVAL_SECONDS, Cluster, ErrorLog
from meshq.kube.controller.deletions import NOT_DELETED, DeletionLog
from meshq.kube.controller.shared_snapshot import SharedSnapshot
from meshq.kube.controller.users import ServerUsers
from meshq.registry.policy_writer import replace_policy

logger = logging.getLogger(__name__)


class _PostponedError(Exception):
    """A service cannot be removed yet. The message is the reason."""


@dataclass(kw_only=True)
class NamespaceCleaner:
    """Cleans up after each namespace in `deletions`, once `retention_ms` has passed."""

    cluster: Cluster
    deletions: DeletionLog
    retention_ms: int
    shared_snapshot: SharedSnapshot
    store: Store
    broker_admin: BrokerAdmin
    vhost: str
    create_broker: Callable[[], Broker]
    users: ServerUsers
    clock: Clock
    _errors: ErrorLog = field(default_factory=ErrorLog, init=False)

    async def reconcile(self) -> float:
        """Run once, and return the time in seconds after which to run again."""
        if self.cluster.name_failure or not self.users.has_read_broker_users:
            return RETRY_INTERVAL_SECONDS
        delay = RESYNC_INTERVAL_SECONDS
        for namespace, deleted_ms in (await self.deletions.read()).items():
            remaining_seconds = (deleted_ms + self.retention_ms - self.clock.mesh_ms()) / 1000
            with self._errors.isolate(f"the clean-up of the deleted namespace {namespace}"):
                if self.cluster.is_deleted(namespace):
                    await self._stop_schedules(namespace)
                if self.cluster.get_namespace_uid(namespace):
                    await self.deletions.add({namespace: NOT_DELETED})  # it may be deleted again without having users
                elif deleted_ms == NOT_DELETED:
                    await self.deletions.add({namespace: self.clock.mesh_ms()})
                elif remaining_seconds > 0:
                    delay = min(delay, remaining_seconds)
                elif namespace in map(get_namespace, self.users.list_local_services()):  # the provisioner goes first
                    delay = min(delay, RETRY_INTERVAL_SECONDS)
                elif await self._clean(namespace):
                    await self.deletions.remove(namespace, deleted_ms)
                    logger.info("cleaned up after the deleted namespace %s", namespace)
        self._errors.flush()
        return delay

    async def _stop_schedules(self, namespace: str) -> None:
        """Remove the schedules that no MeshService defines. Their jobs would accumulate during the retention."""
        with suppress(RegistryUnavailableError):  # the next run tries again
            snapshot = await self.shared_snapshot.read()
            for service, policy in snapshot.policies.items():
                if get_namespace(service) != namespace or not policy.schedules or policy.owners:
                    continue
                # A service that still has a user may belong to another cluster.
                if service not in await run_in_daemon_thread(self.broker_admin.list_user_tags):
                    registry = self.shared_snapshot.registry
                    await replace_policy(registry, snapshot, service, replace(policy, schedules=()), sets_allow=False)

    async def _clean(self, namespace: str) -> bool:
        """Remove the services that can be removed, and return whether none remains to be tried again."""
        is_complete = True
        async with AsyncExitStack() as stack:
            broker = self.create_broker()
            stack.push_async_callback(broker.close)
            await broker.open()
            try:
                for service, queues in (await self._list_services(namespace)).items():
                    is_complete &= await self._try_remove(service, queues, broker)
            except (RegistryUnavailableError, StoreUnavailableError) as error:
                self._errors.add(f"waiting for the registry to clean up after deleted namespaces: {error}")
                return False
        return is_complete

    async def _list_services(self, namespace: str) -> dict[str, list[str]]:
        """Return the queues of each service of the namespace that the broker or the registry knows."""
        queues = defaultdict[str, list[str]](list)
        for queue in await run_in_daemon_thread(partial(self.broker_admin.list_queue_names, self.vhost)):
            if queue.startswith(NAME_PREFIX):
                service, _, _ = queue.removeprefix(NAME_PREFIX).partition(".")
                queues[service].append(queue)
        snapshot = await self.shared_snapshot.read()
        names = sorted({*queues, *snapshot.services, *snapshot.policies, *snapshot.pauses})
        return {name: queues[name] for name in names if get_namespace(name) == namespace and not is_table_name(name)}

    async def _try_remove(self, service: str, queues: list[str], broker: Broker) -> bool:
        """Remove a service, unless it belongs to someone else now. Return False if that must be tried again."""
        if service in await run_in_daemon_thread(self.broker_admin.list_user_tags):
            return True  # it has moved to another cluster, or `meshq policy` manages it
        if not self.cluster.is_deleted(get_namespace(service)):
            return False
        try:
            all_stats = await _require_unused(queues, broker)
            record = await self._require_stopped(service)
            # Each step needs the names that the later ones remove, and callers stop sending before the queues go.
            await self._delete_replay_positions(record, queues)
            if not any(stats.ready and parse_results_service(stats.queue) for stats in all_stats):
                await self.store.signing_keys.delete_signing_keys(
                    service
                )  # without them, a waiting result would count as forged
            await self._deregister(record)
            await self._remove_queues(queues, broker)
        except _PostponedError as error:
            self._errors.add(f"postponing the removal of {format_service(service)}: {error}")
            return False
        return True

    async def _require_stopped(self, service: str) -> ServiceRecord:
        waiting = await self.store.jobs.count_waiting_jobs(
            JobQuery(service=service), self.clock.mesh_ms() - DUE_GRACE_MS
        )
        if any(jobs.delayed for jobs in waiting):
            raise _PostponedError("it has delayed jobs")
        snapshot = await self.shared_snapshot.read()
        record = snapshot.services.get(service) or ServiceRecord(service, majors={})
        if any(instance.state is not InstanceState.DOWN for instance in record.instances):
            raise _PostponedError("it has instances")
        return record

    async def _delete_replay_positions(self, record: ServiceRecord, queues: list[str]) -> None:
        """Delete the positions, from which a later namespace of the same name would otherwise continue."""
        majors = {*record.majors, *(subscription.major for subscription in record.subscriptions)}
        for queue, major in product(filter(parse_subscription_queue, queues), majors):
            spec = ReplaySpec(log_stream="", queue=queue, event_topic="", start_position="first", major=major)
            for key in spec.position_keys:
                await self.store.named_values.delete_offset(key)

    async def _deregister(self, record: ServiceRecord) -> None:
        service = record.name
        snapshot = await self.shared_snapshot.read()
        registry = self.shared_snapshot.registry
        # Even without a policy, this leaves a tombstone, with whose expiry all remaining keys of the service go.
        await registry.put_policy(service, policy=None)
        for selector in select_pauses(snapshot.pauses.get(service, ())):
            await registry.resume_service(service, selector)
        for subscription in await registry.subscriptions.sync_subscriptions(service):
            await registry.subscriptions.remove_subscription(service, subscription)
        for major in record.majors:
            if not await registry.retire(service, major):
                raise _PostponedError("it has instances")

    async def _remove_queues(self, queues: list[str], broker: Broker) -> None:
        for queue in filter(parse_subscription_queue, queues):
            await run_in_daemon_thread(partial(self.broker_admin.unbind_from_events, self.vhost, queue))
        await broker.undeclare(Topology(queues=tuple(QueueSpec(queue, arguments=()) for queue in queues)))
        for stats in await _require_unused(queues, broker):
            if not stats.ready:
                raise _PostponedError(f"the queue {stats.queue} is not verifiably empty")


async def _require_unused(queues: list[str], broker: Broker) -> list[QueueStats]:
    """Return the statistics of the existing queues. A consumer reveals an instance that the registry has lost."""
    all_stats = await broker.stats(queues)
    if not broker.state.can_consume:  # `stats` has then listed nothing
        raise _PostponedError(broker.state.error)
    for stats in all_stats:
        if stats.consumers != 0:
            raise _PostponedError(f"the queue {stats.queue} has a consumer, or does not respond")
    return all_stats
