"""The embedded broker's topology (exchanges, bindings, queues and streams) and its AMQP routing rules.

Declarations are idempotent, as in AMQP. One that conflicts with the existing topology does not raise: the `_declare_*`
methods return an error message, or None on success. A `client` of None is the broker itself. Dictionaries with
None values serve as ordered sets.
"""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from meshq.broker.embedded.delivery import BaseQueue, ConsumerState
from meshq.broker.embedded.storage import MessageStore
from meshq.core.protocol.declarations import Binding, ExchangeSpec, QueueSpec, Topology
from meshq.core.protocol.existing_queues import ArgumentValue, find_broken_guarantee

Client = object
"""The type of a broker client as the owner of exclusive queues. Clients are compared only by identity."""
MAX_CACHED_ROUTES = 10_000
"""Maximum size of the route cache. Some routing keys, such as those of replies and delays, are used only once."""


class _PendingConsumer(NamedTuple):
    queue: str
    consumer: ConsumerState
    client: Client


class MessageRouter:
    """Holds the declared topology, routes messages and attaches consumers.

    Args:
        create_queue: Creates the queue or stream for a declaration.
    """

    def __init__(self, create_queue: Callable[[QueueSpec], BaseQueue]) -> None:
        self._create_queue = create_queue
        self._store: MessageStore | None = None
        self._exchanges: dict[str, _Exchange] = {}
        self.queues: dict[str, BaseQueue] = {}
        self._exclusive_queue_owners: dict[str, Client] = {}
        self._pending_consumers: list[_PendingConsumer] = []
        """Consumers whose queue does not exist yet, or belongs to another client."""
        self._route_cache: dict[tuple[str, str], tuple[BaseQueue, ...]] = {}
        """The results of `route` by (exchange, routing key). Every binding change clears this cache."""

    def can_publish_to(self, exchange: str) -> bool:
        """Return whether the exchange exists and is not internal."""
        declared_exchange = self._exchanges.get(exchange)
        return exchange == "" or (declared_exchange is not None and not declared_exchange.spec.internal)

    def list_bindings(self, exchange: str) -> list[Binding]:
        declared_exchange = self._exchanges.get(exchange)
        return [] if declared_exchange is None else list(declared_exchange.bindings)

    def route(self, exchange: str, key: str) -> Sequence[BaseQueue]:
        """Return the queues and streams that receive a message with this exchange and routing key."""
        if exchange == "":  # AMQP's default exchange, where the key is the name of a queue
            return [self.queues[key]] if key in self.queues else []
        target_queues = self._route_cache.get((exchange, key))
        if target_queues is None:
            if len(self._route_cache) >= MAX_CACHED_ROUTES:
                self._route_cache.clear()
            names = self._resolve_queue_names(exchange, key, visited_exchanges=set())
            target_queues = tuple(self.queues[name] for name in names)
            self._route_cache[exchange, key] = target_queues
        return target_queues

    def _resolve_queue_names(self, name: str, key: str, visited_exchanges: set[str]) -> dict[str, None]:
        """Return the queues that `key` reaches from the exchange `name`, also through bound and alternate exchanges."""
        exchange = self._exchanges.get(name)
        if exchange is None or name in visited_exchanges:
            return {}
        visited_exchanges.add(name)
        matching_bindings = exchange.find_bindings(key)
        if not matching_bindings:
            return self._resolve_queue_names(exchange.alternate_exchange, key, visited_exchanges)
        queues: dict[str, None] = {}
        for binding in matching_bindings:
            if binding.to_exchange:
                queues |= self._resolve_queue_names(binding.destination, key, visited_exchanges)
            else:
                queues[binding.destination] = None
        return queues

    def declare(self, topology: Topology, client: Client | None) -> dict[str, str]:
        """Declare the missing parts of a topology. Return the errors by queue or exchange name."""
        errors: dict[str, str] = {}
        for exchange in topology.exchanges:
            if error := self._declare_exchange(exchange):
                errors[exchange.name] = error
        for queue in topology.queues:
            if error := self._declare_queue(queue, client):
                errors[queue.name] = error
        rejected_names = set(errors)
        for binding in topology.bindings:
            if binding.destination in rejected_names:
                continue
            if missing_name := self._find_missing_endpoint(binding):
                errors[missing_name] = (
                    f"{missing_name!r} does not exist, so {binding.source!r} is not bound to {binding.destination!r}"
                )
            else:
                self._bind(binding)
        return errors

    def undeclare(self, topology: Topology, client: Client) -> None:
        """Delete the bindings, and the queues that are empty and unused. Exchanges are not deleted."""
        for binding in topology.bindings:
            self._unbind(binding)
        for queue in topology.queues:
            existing_queue = self.get_accessible_queue(queue.name, client)
            if existing_queue is not None and existing_queue.is_unused:
                self._delete(existing_queue)

    def delete(self, name: str, client: Client) -> int | None:
        """Delete a queue and its messages.

        Returns:
            The number of deleted messages, or None if the queue does not exist, has a consumer or is exclusive to
            another client.
        """
        queue = self.get_accessible_queue(name, client)
        if queue is None:
            return None
        stats = queue.current_stats
        if stats.consumers:
            return None
        self._delete(queue)
        return (stats.ready or 0) + (stats.in_flight or 0)

    def restore(self, store: MessageStore) -> None:
        """Restore the topology from `store`, and persist later durable declarations in it."""
        self.declare(store.load_topology(), client=None)
        self._store = store

    def _declare_exchange(self, spec: ExchangeSpec) -> str | None:
        existing_exchange = self._exchanges.get(spec.name)
        if existing_exchange is None:
            self._exchanges[spec.name] = _Exchange(spec)
            if self._store is not None:
                self._store.put_exchange(spec)
        elif existing_exchange.spec.kind != spec.kind:
            return f"exchange {spec.name!r} is {existing_exchange.spec.kind} and should be {spec.kind}: delete it"
        return None

    def _declare_queue(self, spec: QueueSpec, client: Client | None) -> str | None:
        existing_queue = self.queues.get(spec.name)
        if existing_queue is None:
            queue = self._create_queue(spec)
            self.queues[spec.name] = queue
            if spec.exclusive and client is not None:
                self._exclusive_queue_owners[spec.name] = client
            if queue.is_persistent and self._store is not None:
                self._store.put_queue(spec)
            self._retry_pending_consumers()
            return None
        if existing_queue.spec.exclusive and self._exclusive_queue_owners.get(spec.name) is not client:
            return f"queue {spec.name!r} belongs to another connection: give each instance a unique ID"
        return _describe_queue_mismatch(existing_queue.spec, spec)

    def _retry_pending_consumers(self) -> None:
        """Start the consumers whose queue now exists. `consume` puts the others back on the list."""
        pending_consumers = self._pending_consumers
        self._pending_consumers = []
        for pending in pending_consumers:
            self.consume(pending.queue, pending.consumer, pending.client)

    def _find_missing_endpoint(self, binding: Binding) -> str | None:
        """Return the name of the binding's missing source or destination, or None if both exist."""
        if binding.destination not in (self._exchanges if binding.to_exchange else self.queues):
            return binding.destination
        return None if binding.source in self._exchanges else binding.source

    def _bind(self, binding: Binding) -> None:
        """Add a binding whose source and destination both exist."""
        exchange = self._exchanges[binding.source]
        if binding not in exchange.bindings:
            exchange.add(binding)
            self._route_cache.clear()
            if self._store is not None and self._is_persistent(binding):
                self._store.put_binding(binding)

    def _unbind(self, binding: Binding) -> None:
        exchange = self._exchanges.get(binding.source)
        if exchange is not None and binding in exchange.bindings:
            exchange.remove(binding)
            self._route_cache.clear()
            if self._store is not None and self._is_persistent(binding):
                self._store.delete_binding(binding)

    def _is_persistent(self, binding: Binding) -> bool:
        queue = self.queues.get(binding.destination)
        return binding.to_exchange or queue is None or queue.is_persistent

    def _delete(self, queue: BaseQueue) -> None:
        """Delete a queue that has no consumers."""
        name = queue.spec.name
        queue.close()
        for exchange in self._exchanges.values():
            for binding in [b for b in exchange.bindings if b.destination == name and not b.to_exchange]:
                self._unbind(binding)
        del self.queues[name]
        self._exclusive_queue_owners.pop(name, None)
        if self._store is not None and queue.is_persistent:
            self._store.delete_queue(name)

    def delete_exclusive_queues(self, client: Client) -> None:
        """Delete the exclusive queues of a disconnected client. Its consumers must already be cancelled."""
        for name in [name for name, owner in self._exclusive_queue_owners.items() if owner is client]:
            self._delete(self.queues[name])

    def consume(self, name: str, consumer: ConsumerState, client: Client) -> None:
        """Start the consumer now, or as soon as the queue `name` exists and this client may use it."""
        queue = self.get_accessible_queue(name, client)
        if queue is None:
            self._pending_consumers.append(_PendingConsumer(name, consumer, client))
        else:
            queue.attach(consumer)

    def stop_consuming(self, consumer: ConsumerState) -> None:
        if consumer.queue is not None:
            consumer.queue.detach(consumer)
        else:
            self._pending_consumers = [
                pending for pending in self._pending_consumers if pending.consumer is not consumer
            ]

    def get_accessible_queue(self, name: str, client: Client) -> BaseQueue | None:
        """Return the queue, or None if it does not exist or is exclusive to another client."""
        owner = self._exclusive_queue_owners.get(name)
        if owner is not None and owner is not client:
            return None
        return self.queues.get(name)


def _describe_queue_mismatch(existing_spec: QueueSpec, desired_spec: QueueSpec) -> str | None:
    """Describe why the existing queue cannot be used in place of the desired one, and the fix. Return None if it can."""
    existing = _list_settings(existing_spec)
    desired = _list_settings(desired_spec)
    for name in desired | existing:
        value = existing.get(name)
        if value != desired.get(name) and (consequence := find_broken_guarantee(desired_spec, name, value)):
            return (
                f"queue {desired_spec.name!r} exists with {name} {'unset' if value is None else value}, so "
                f"{consequence}. Drain the queue, delete it and restart to recreate it"
            )
    return None


def _list_settings(spec: QueueSpec) -> dict[str, ArgumentValue]:
    return {"durable": spec.durable, "exclusive": spec.exclusive, **dict(spec.arguments)}


class _Exchange:
    """An exchange and its bindings, indexed by key. A fanout exchange ignores keys, so it indexes all under ""."""

    def __init__(self, spec: ExchangeSpec) -> None:
        self.spec = spec
        self.alternate_exchange = str(dict(spec.arguments).get("alternate-exchange", ""))
        self.bindings: dict[Binding, None] = {}
        self._exact_bindings: dict[str, list[Binding]] = {}
        self._pattern_bindings: list[tuple[re.Pattern[str], Binding]] = []
        self._uncompiled_bindings: list[Binding] = []
        """Patterns are compiled for the first message, because the delay exchanges have hundreds and often get none."""

    def add(self, binding: Binding) -> None:
        self.bindings[binding] = None
        has_wildcard = not _WILDCARD_PATTERNS.keys().isdisjoint(binding.key.split("."))
        if self.spec.kind == "topic" and has_wildcard:
            self._uncompiled_bindings.append(binding)
        else:
            self._exact_bindings.setdefault("" if self.spec.kind == "fanout" else binding.key, []).append(binding)

    def remove(self, removed_binding: Binding) -> None:
        remaining_bindings = [binding for binding in self.bindings if binding != removed_binding]
        self.bindings = {}
        self._exact_bindings = {}
        self._pattern_bindings = []
        self._uncompiled_bindings = []
        for binding in remaining_bindings:
            self.add(binding)

    def find_bindings(self, key: str) -> list[Binding]:
        if self.spec.kind == "fanout":
            return self._exact_bindings.get("", [])
        self._pattern_bindings += [(compile_topic_pattern(each.key), each) for each in self._uncompiled_bindings]
        self._uncompiled_bindings.clear()
        terminated_key = f"{key}." if key else ""
        matches = [binding for pattern, binding in self._pattern_bindings if pattern.fullmatch(terminated_key)]
        return self._exact_bindings.get(key, []) + matches


_WILDCARD_PATTERNS = {"*": r"[^.]*\.", "#": r"(?:[^.]*\.)*"}


def compile_topic_pattern(key: str) -> re.Pattern[str]:
    """Compile the key of a topic binding to a regular expression.

    `*` matches exactly one word, and `#` matches zero or more. Append a dot to a non-empty routing key before matching
    it.
    """
    words = key.split(".") if key else []
    return re.compile("".join(_WILDCARD_PATTERNS.get(word, re.escape(word) + r"\.") for word in words))
