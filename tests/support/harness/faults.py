"""The fault injector, and the proxies through which it acts on a sidecar's broker and disk. redis.py has the others."""

import asyncio
import math
import random
import threading
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Literal, Self, get_args

import pytest

from meshq.interfaces import (
    BrokerState,
    Delivery,
    Publication,
    PublishOutcome,
    ReplyHandler,
)
from meshq.registry.redis.keys import RegistryKeys
from meshq.runtime import sqlite
from tests.support.harness.redis import LostPrimary

if TYPE_CHECKING:
    from tests.support.harness.mesh import Harness
    from tests.support.harness.pod import Pod

Dependency = Literal["broker", "registry", "store", "statistics"]
"""`statistics` is the broker's management API, which only the control plane uses."""
REGISTRY_KEY_PREFIX = b"mq:"
STORE_KEY_PREFIX = b"meshq:"


@dataclass(eq=False)
class HeldPublish:
    """A publish that has not reached the broker. See `FaultInjector.hold_publishes`."""

    publication: Publication
    sent_at: float
    """The event loop's time, in seconds."""
    _forward: Callable[[], None] = field(repr=False)
    _done: Callable[[PublishOutcome], None] = field(repr=False)

    def complete(self, outcome: PublishOutcome = PublishOutcome.CONFIRMED) -> None:
        """Pass the publish on to the broker or, with any other `outcome`, drop it and report that outcome."""
        if outcome is PublishOutcome.CONFIRMED:
            self._forward()
        else:
            self._done(outcome)


@dataclass(eq=False)
class InjectedFault:
    """An injected fault. It lasts until `end`, or until the end of its `with` block."""

    kind: str
    pod: Pod | None
    """The affected pod. None affects every pod and the control plane."""
    target: str | None = None
    """The affected exchange, queue, registry method or store method. None affects all of them."""
    value: Any = None
    """The error, latency or outcome to inject."""
    remaining: float = math.inf
    """The number of operations that the fault will still affect."""
    hits: int = 0
    """The number of operations affected so far."""
    on_end: list[Callable[[], object]] = field(default_factory=list)
    held: list[HeldPublish] = field(default_factory=list)
    """Only for `hold_publishes`, oldest first. The test removes those that it completes."""

    def end(self) -> None:
        self.remaining = 0
        while self.on_end:
            self.on_end.pop(0)()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


@dataclass(eq=False)
class Crash:
    """A crash that `FaultInjector.crash` has armed. It is disarmed at the end of its `with` block."""

    pods: Sequence[Pod]
    at: float
    on_crash: Callable[[], object]
    operations: list[str] = field(default_factory=list)
    """The pods' operations so far. After the crash, the last entry is the operation that it prevented."""
    exits: list[asyncio.Task[None]] = field(default_factory=list)
    """Empty until the crash. Then it has one task per pod, which ends when that pod has stopped."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.at = math.inf


class FaultInjector:
    """Injects faults into one pod or, without `pod`, into all. Application faults are methods of App and AppRequest."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        self._faults: dict[str, list[InjectedFault]] = {}
        self._crash: Crash | None = None
        self._crashed: set[Pod] = set()
        self.redis_restart_count = 0
        self.lookups: dict[str, Publication] = {}
        """The route lookups of all sidecars, by message ID."""

    def outage(self, dependency: Dependency, pod: Pod | None = None, *, method: str | None = None) -> InjectedFault:
        """Make a dependency unavailable. `method` limits a registry or store outage to one of its operations.

        A real RabbitMQ connection is cut, and reconnects by itself without waiting for the end of the fault.
        """
        if dependency not in get_args(Dependency):
            raise ValueError(f"unknown dependency {dependency!r}: expected one of {get_args(Dependency)}")
        if method is not None:
            return self._add(f"{dependency} error", pod, method)
        fault = self._add(f"{dependency} outage", pod)
        if dependency == "broker":
            for affected_pod in [pod] if pod else self._harness.pods:
                affected_pod.broker.disconnect(fault)
        return fault

    def raise_error(self, dependency: Literal["registry", "store"], method: str, error: Exception) -> InjectedFault:
        """Make one registry or store operation raise `error`, such as a permission error, in every pod."""
        return self._add(f"{dependency} error", None, method, value=error)

    def latency(
        self, dependency: Literal["registry", "store", "redis"], seconds: float, pod: Pod | None = None
    ) -> InjectedFault:
        """Delay the result of each registry or store operation, or of each round trip to Redis, but not its effect."""
        return self._add(f"{dependency} latency", pod, value=seconds)

    def partition_redis(self, pod: Pod | None = None) -> InjectedFault:
        """Drop all packets to and from Redis, so that requests time out. Needs `Harness.simulates_remote_redis`."""
        return self._add("redis partition", pod)

    def pause_redis(self) -> InjectedFault:
        """Hold all round trips, and reset the connections when the fault ends, as a primary does in a planned handover."""
        return self._add("redis pause", None, on_end=[self.restart_redis])

    def lose_redis_primary(
        self, rng: random.Random, *, election_seconds: float, max_lag_seconds: float, is_silent: bool
    ) -> InjectedFault:
        """Fail a replicated Redis over. Acknowledged writes survive, and any other write may or may not.

        Args:
            rng: Decides each process's lag, and which unacknowledged writes survive.
            election_seconds: The time until a replica is promoted.
            max_lag_seconds: The longest time for which a process uses the old primary after that.
            is_silent: Whether the old primary still runs commands, without responding, instead of refusing connections.
                That needs `Harness.simulates_remote_redis`.
        """
        primary = LostPrimary(
            self._harness, rng, election_seconds=election_seconds, max_lag_seconds=max_lag_seconds, is_silent=is_silent
        )
        return self._add("lost primary", None, value=primary)

    def reset_redis_connections(self, pod: Pod, rng: random.Random) -> InjectedFault:
        """Fail a third of the round trips, after Redis has run none, some or all of their commands."""
        return self._add("redis resets", pod, value=rng)

    def fail_publishes(
        self, outcome: PublishOutcome, pod: Pod | None = None, *, exchange: str | None = None, times: float = math.inf
    ) -> InjectedFault:
        """Drop publishes that wait for a confirm, and report `outcome` for them."""
        return self._add("publish", pod, exchange, value=outcome, remaining=times)

    def deny(self, exchange: str, key: str, pod: Pod | None = None) -> InjectedFault:
        """Reject publishes with this exchange and routing key, as RabbitMQ does if a permission is missing."""
        return self._add("denial", pod, f"{exchange} {key}")

    def hold_confirms(self, pod: Pod | None = None, *, exchange: str | None = None) -> InjectedFault:
        """Let publishes reach the broker, but withhold their confirms until the fault ends."""
        return self._add("confirm", pod, exchange)

    def lose_confirms(self, *, times: float = math.inf) -> InjectedFault:
        """Let publishes reach the broker, but report that their outcome is unknown, as after a leader change."""
        return self._add("lost confirm", None, remaining=times)

    def hold_publishes(self, pod: Pod | None = None, *, exchange: str | None = None) -> InjectedFault:
        """Keep publishes in `InjectedFault.held` for the test to complete. When the fault ends, the rest are sent."""
        fault = self._add("hold", pod, exchange)

        def forward_rest() -> None:
            while fault.held:
                fault.held.pop(0).complete()

        fault.on_end.append(forward_rest)
        return fault

    def broker_alarm(self) -> InjectedFault:
        """Block all publishing, as RabbitMQ does when it is short of memory or disk space."""

        def notify_sidecars() -> None:
            for pod in self._harness.pods:
                if pod.running:
                    pod.broker.notify_state()

        fault = self._add("alarm", None)
        fault.on_end.append(notify_sidecars)
        notify_sidecars()
        return fault

    def block_sends(self, pod: Pod | None = None) -> InjectedFault:
        """Apply backpressure to unconfirmed publishes: request-reply calls and their replies."""
        return self._add("send", pod)

    def delay_messages(self, pod: Pod | None = None) -> InjectedFault:
        """Keep all that the sidecar publishes in transit until the fault ends, as a frozen broker node does."""
        return self._add("transit", pod)

    def lose_messages(self, pod: Pod | None = None) -> InjectedFault:
        """Drop all that the sidecar publishes, while its connection appears to work."""
        return self._add("loss", pod)

    def hold_deliveries(self, pod: Pod | None = None, *, queue: str | None = None) -> InjectedFault:
        """Keep messages in transit from the broker to the sidecar until the fault ends."""
        return self._add("delivery", pod, queue)

    async def crash_consumer(self, queue: str) -> None:
        """Let another consumer take the next message of `queue` and crash, so that the broker redelivers it."""
        consumer, deliveries = self._harness.hub.connect("crashing-consumer"), list[Delivery]()
        await consumer.open()
        consumer.subscribe(queue, 1, deliveries.append)
        await self._harness.until(lambda: deliveries)
        consumer.disconnect("injected crash")

    def report_lost_sends(self, pod: Pod, message_id: str | None = None) -> None:
        """Notify the sidecar that a request-reply call, or any recent one, may not have reached its queue.

        RabbitMQ causes this with a nack, or when only the publishing connection is lost. Replies still arrive.
        """
        if message_id is None:
            pod.broker._reply_handler.on_sends_lost()
            pod.broker.notify_state()
        else:
            pod.broker._reply_handler.on_unconfirmed(message_id)

    def crash(self, *pods: Pod, at: int, on_crash: Callable[[], object] = lambda: None) -> Crash:
        """Kill the pods together, just before their operation number `at`, counted from 1.

        Operations are publishes, confirms, deliveries, settlements, and both ends of store requests and disk commits.
        `on_crash` runs at that moment, when the files are as a killed process would leave them.
        """
        self._crash = Crash(pods, at, on_crash)
        return self._crash

    def survives(self, pod: Pod | None, operation: str) -> bool:
        """Count an operation towards the armed crash, and return whether it takes place. None stands for any pod."""
        crash = self._crash
        if crash is not None and not crash.exits and (pod is None or pod in crash.pods):
            crash.operations.append(operation)
            if len(crash.operations) >= crash.at:
                self._crashed.update(crash.pods)
                crash.on_crash()
                crash.exits = [self._harness.spawn(victim.kill()) for victim in crash.pods]
        return pod not in self._crashed

    def stall_disk(self) -> InjectedFault:
        """Commit nothing to any spool until the fault ends."""
        return self._add("disk", None)

    def lose_registry_data(self, *, same_epoch: bool = False) -> None:
        """Empty the registry, like a Redis without persistence that restarts.

        Args:
            same_epoch: The registry keeps its identity, like a Redis that restarts from a very old backup.
        """
        keyspace = self._harness.redis.keyspace
        state_key = RegistryKeys("default").state_key.encode()
        epoch = keyspace.hget(state_key, b"epoch")
        self._delete_keys(REGISTRY_KEY_PREFIX)
        self.restart_redis()
        if same_epoch and epoch:
            keyspace.hset(state_key, b"epoch", epoch)

    def fill_redis(self, fraction: float) -> InjectedFault:
        """Make Redis report that this fraction of a `maxmemory` of 512 MiB is in use. It still accepts every write."""
        fault = self._add("full redis", None, value=fraction, on_end=[self._report_redis_memory])
        self._report_redis_memory()
        return fault

    def _report_redis_memory(self) -> None:
        fraction = max([fault.value for fault in self._faults["full redis"] if fault.remaining], default=0)
        max_bytes = 512 * 2**20 if fraction else 0
        fields = (f"maxmemory:{max_bytes}", f"used_memory:{round(fraction * max_bytes)}", "maxmemory_policy:noeviction")
        self._harness.redis.keyspace.memory_info = "\r\n".join(fields)

    def lose_store_data(self) -> None:
        """Empty the store, like a Redis without persistence that restarts."""
        self._delete_keys(STORE_KEY_PREFIX)

    def _delete_keys(self, prefix: bytes) -> None:
        keyspace = self._harness.redis.keyspace
        keyspace.del_(*[key for key in keyspace.values if key.startswith(prefix)])

    def restart_redis(self) -> None:
        """Fail the Redis requests in progress. The data stays."""
        self.redis_restart_count += 1

    def stop_replication(self) -> InjectedFault:
        """When the fault ends, undo all writes to Redis since now, like a failover to a replica that lacks them."""
        keyspace = self._harness.redis.keyspace
        values = {key: copy(value) for key, value in keyspace.values.items()}
        expiries_ms = copy(keyspace.expiries_ms)

        def fail_over() -> None:
            self._delete_keys(prefix=b"")
            keyspace.values = values
            keyspace.expiries_ms = expiries_ms
            self.restart_redis()

        return self._add("replication", None, on_end=[fail_over])

    def hit(self, kind: str, pod: Pod | None, target: str | None = None) -> InjectedFault | None:
        """Return the active fault that affects this operation, and count the hit."""
        for fault in self._faults.get(kind, ()):
            if fault.remaining and fault.pod in (None, pod) and fault.target in (None, target):
                fault.remaining -= 1
                fault.hits += 1
                return fault
        return None

    def get_latency(self, dependency: str, pod: Pod | None) -> float:
        faults = self._faults.get(f"{dependency} latency", ())
        return max([fault.value for fault in faults if fault.remaining and fault.pod in (None, pod)], default=0.0)

    def _add(self, kind: str, pod: Pod | None, target: str | None = None, **options: Any) -> InjectedFault:
        fault = InjectedFault(kind, pod, target, **options)
        self._faults.setdefault(kind, []).append(fault)
        return fault


class DeliveryProxy:
    """A delivery that a crashed sidecar can no longer settle."""

    def __init__(self, delivery: Delivery, faults: FaultInjector, pod: Pod) -> None:
        self._delivery = delivery
        self._faults = faults
        self._pod = pod

    def __getattr__(self, name: str) -> Any:
        return getattr(self._delivery, name)

    def ack(self, *, is_urgent: bool = False) -> None:
        if self._faults.survives(self._pod, "ack"):
            self._delivery.ack(is_urgent=is_urgent)

    def requeue(self) -> None:
        if self._faults.survives(self._pod, "requeue"):
            self._delivery.requeue()

    def hold(self) -> None:
        # The sidecar's assignments are stored on the proxy.
        self.body = b""
        self.attachment = None
        self._delivery.hold()


class BrokerProxy:
    """One sidecar's connection to the broker."""

    def __init__(self, client: Any, faults: FaultInjector, pod: Pod) -> None:
        self.published: list[Publication] = []
        """Every message that the sidecar has sent to the broker, except for route lookups and their replies."""
        self._client = client
        self._faults = faults
        self._pod = pod
        self._reconnecting: asyncio.Future[None] | None = None  # a reference, so that the task is not collected

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    @property
    def state(self) -> BrokerState:
        state: BrokerState = self._client.state
        return state._replace(can_publish=False) if self._faults.hit("alarm", self._pod) else state

    def on_state_change(self, callback: Callable[[BrokerState], None]) -> None:
        self._client.on_state_change(lambda _: callback(self.state))

    async def open(self) -> None:
        if outage := self._faults.hit("broker outage", self._pod):
            self.disconnect(outage)
        else:
            await self._client.open()

    def disconnect(self, outage: InjectedFault) -> None:
        if hasattr(self._client, "abort_connections"):  # the AMQP adapter, which reconnects by itself
            self._client.abort_connections()
        else:
            self._client.disconnect("injected broker outage")
            outage.on_end.append(self._reconnect)

    def _reconnect(self) -> None:
        if self._pod.running:
            self._reconnecting = asyncio.ensure_future(self.open())

    def open_reply_queue(
        self, service: str, instance: str, handler: ReplyHandler, call_keys: Sequence[str] = ()
    ) -> None:
        self._reply_handler = handler
        self._client.open_reply_queue(service, instance, handler, call_keys)

    def _is_denied(self, publication: Publication) -> bool:
        exchange, key = publication.exchange, publication.routing_key
        if not self._faults.hit("denial", self._pod, f"{exchange} {key}"):
            return False
        # RabbitMQ gives the reason a moment later, when it closes the channel.
        asyncio.get_running_loop().call_soon(self._reply_handler.on_rejected, exchange, key, "injected denial")
        return True

    def subscribe(self, queue: str, prefetch: int, on_delivery: Callable[[Delivery], None], **options: Any) -> Any:
        def deliver(original: Delivery) -> None:
            if not self._faults.survives(self._pod, f"delivery from {queue}"):
                return
            delivery: Any = DeliveryProxy(original, self._faults, self._pod)
            if held := self._faults.hit("delivery", self._pod, queue):
                held.on_end.append(lambda: on_delivery(delivery))
            else:
                on_delivery(delivery)

        return self._client.subscribe(queue, prefetch, deliver, **options)

    def send(self, publication: Publication) -> bool:
        if not self._faults.survives(self._pod, f"send {publication.kind}") or self._faults.hit("alarm", self._pod):
            return False
        if self._is_denied(publication):
            return True
        if blocked := self._faults.hit("send", self._pod):
            if self._client.notify_state not in blocked.on_end:
                blocked.on_end.append(self._client.notify_state)
            return False
        if self._faults.hit("loss", self._pod):
            return True
        if transit := self._faults.hit("transit", self._pod):
            transit.on_end.append(lambda: self.send(publication))
            return True
        if sent := self._client.send(publication):
            self._record(publication)
        return sent

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        if not self._faults.survives(self._pod, f"publish {publication.kind}") or self._faults.hit("alarm", self._pod):
            on_done(PublishOutcome.UNAVAILABLE)
            return
        if self._is_denied(publication):
            on_done(PublishOutcome.REJECTED)
            return
        if failure := self._faults.hit("publish", self._pod, publication.exchange):
            on_done(failure.value)
            return
        if self._faults.hit("loss", self._pod):
            on_done(PublishOutcome.UNKNOWN)
        elif transit := self._faults.hit("transit", self._pod):
            transit.on_end.append(lambda: self.publish(publication, on_done))
        elif self._client.state.can_publish and (hold := self._faults.hit("hold", self._pod, publication.exchange)):
            now = asyncio.get_running_loop().time()
            hold.held.append(HeldPublish(publication, now, lambda: self._forward(publication, on_done), on_done))
        else:
            self._forward(publication, on_done)

    def _forward(self, publication: Publication, done: Callable[[PublishOutcome], None]) -> None:
        def confirm(outcome: PublishOutcome) -> None:
            if not self._faults.survives(self._pod, f"confirm {publication.kind}") or self._faults.hit(
                "lost confirm", self._pod
            ):
                done(PublishOutcome.UNKNOWN)
            elif outcome is PublishOutcome.UNAVAILABLE:  # nothing was sent, so there is no confirm to withhold
                done(outcome)
            elif held := self._faults.hit("confirm", self._pod, publication.exchange):
                held.on_end.append(lambda: done(outcome))
            else:
                done(outcome)

        if self._client.state.can_publish:
            self._record(publication)
        self._client.publish(publication, confirm)

    def _record(self, publication: Publication) -> None:
        if publication.kind == "lookup":
            self._faults.lookups[publication.message_id] = publication
        elif publication.message_id not in self._faults.lookups:
            self.published.append(publication)


class Disk:
    """Runs SQLite commits when the event loop is idle instead of in a thread, which virtual time cannot wait for."""

    def __init__(self, patch: pytest.MonkeyPatch, faults: FaultInjector) -> None:
        self._faults = faults
        self._committers: list[sqlite.GroupCommitter[Any]] = []
        patch.setattr(sqlite, "threading", SimpleNamespace(Thread=self._thread, Condition=threading.Condition))

    def _thread(self, target: Any, **_: object) -> SimpleNamespace:
        committer = target.__self__

        def join() -> None:
            self._committers.remove(committer)
            target()  # commits what is left, and returns because the committer is closing

        return SimpleNamespace(start=lambda: self._committers.append(committer), join=join)

    def commit(self) -> bool:
        """Commit all pending changes. Returns whether there were any."""
        pending = [committer for committer in self._committers if committer._changes and not committer.last_error]
        if not pending or self._faults.hit("disk", None):
            return False
        for committer in pending:
            self._faults.survives(None, "commit")
            committer._write(committer._wait_for_changes())
            self._faults.survives(None, "committed")
        return True
