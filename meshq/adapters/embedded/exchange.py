"""The declared exchanges, bindings, queues and logs of the embedded broker, and the clients that use them. Messages are
routed by AMQP's rules."""

import re
from collections.abc import Callable, Sequence

from meshq.adapters.embedded.delivery import Holder, QueueOrLog
from meshq.adapters.embedded.storage import MessageStore
from meshq.core.protocol.topology import Binding, ExchangeSpec, Queue, Topology

Client = object
"""The owner of a connection. Only its identity matters."""
MAX_CACHED = 10_000
"""Most cached routes. Some keys are used only once (replies, delays)."""


class Places:
    def __init__(self, make: Callable[[Queue], QueueOrLog]) -> None:
        """`make` creates a queue or a log."""
        self._make = make
        self._store: MessageStore | None = None
        self._exchanges: dict[str, _Exchange] = {}
        self.queues: dict[str, QueueOrLog] = {}
        self._owners: dict[str, Client] = {}
        """The owner of each exclusive queue."""
        self._waiting: list[tuple[str, Holder, Client]] = []
        """Consumers whose queue does not exist yet, or belongs to another client."""
        self._routes: dict[tuple[str, str], tuple[QueueOrLog, ...]] = {}
        """(exchange, key) -> the last answer of `route`. Every change of a binding clears this cache."""

    def takes(self, exchange: str) -> bool:
        """Whether clients may publish to this exchange."""
        found = self._exchanges.get(exchange)
        return exchange == "" or (found is not None and not found.spec.internal)

    def route(self, exchange: str, key: str) -> Sequence[QueueOrLog]:
        """The queues and logs that get a message."""
        if exchange == "":  # AMQP's default exchange, where the key is the name of a queue
            return [self.queues[key]] if key in self.queues else []
        found = self._routes.get((exchange, key))
        if found is None:
            if len(self._routes) >= MAX_CACHED:
                self._routes.clear()
            found = self._routes[exchange, key] = tuple(
                self.queues[name] for name in self._queues(exchange, key, set())
            )
        return found

    def _queues(self, name: str, key: str, seen: set[str]) -> dict[str, None]:
        exchange = self._exchanges.get(name)
        if exchange is None or name in seen:
            return {}
        seen.add(name)
        matching = exchange.matching(key)
        if not matching:
            return self._queues(exchange.alternate, key, seen)
        queues: dict[str, None] = {}
        for binding in matching:
            if binding.to_exchange:
                queues |= self._queues(binding.destination, key, seen)
            else:
                queues[binding.destination] = None
        return queues

    def declare(self, topology: Topology, client: Client | None) -> dict[str, str]:
        """Declare everything that does not exist. Returns name -> fault for each declaration that failed."""
        faults: dict[str, str] = {}
        for exchange in topology.exchanges:
            if fault := self._declare_exchange(exchange):
                faults[exchange.name] = fault
        for queue in topology.queues:
            if fault := self._declare_queue(queue, client):
                faults[queue.name] = fault
        for binding in topology.bindings:
            if missing := self._missing(binding):
                faults[missing] = (
                    f"{missing!r} does not exist, so {binding.source!r} is not bound to {binding.destination!r}"
                )
            else:
                self._bind(binding)
        return faults

    def withdraw(self, unwanted: Topology, client: Client) -> None:
        """Delete the bindings, and the queues that are empty and unused. Exchanges stay."""
        for binding in unwanted.bindings:
            self._unbind(binding)
        for queue in unwanted.queues:
            place = self.usable(queue.name, client)
            if place is not None and place.unused:
                self._delete(place)

    def delete(self, name: str, client: Client) -> int | None:
        """Delete a queue and its messages, and return their number. None: the queue has a consumer, or this client may
        not use it."""
        place = self.usable(name, client)
        if place is None or (figures := place.figures).consumers:
            return None
        self._delete(place)
        return (figures.ready or 0) + (figures.in_flight or 0)

    def restore(self, store: MessageStore) -> None:
        """Declare everything that an earlier process left in the store, and write later durable declarations there."""
        self.declare(store.topology(), None)
        self._store = store

    def _declare_exchange(self, spec: ExchangeSpec) -> str:
        existing = self._exchanges.get(spec.name)
        if existing is None:
            self._exchanges[spec.name] = _Exchange(spec)
            if self._store is not None:
                self._store.put_exchange(spec)
        elif existing.spec != spec:
            return (
                f"exchange {spec.name!r} is {_describe(existing.spec)}, this needs {_describe(spec)}: "
                "run the same version of meshq everywhere, or delete the exchange"
            )
        return ""

    def _declare_queue(self, spec: Queue, client: Client | None) -> str:
        existing = self.queues.get(spec.name)
        if existing is None:
            place = self.queues[spec.name] = self._make(spec)
            if spec.exclusive and client is not None:
                self._owners[spec.name] = client
            if place.lasting and self._store is not None:
                self._store.put_queue(spec)
            waiting, self._waiting = self._waiting, []
            for name, holder, consumer in waiting:
                self.consume(name, holder, consumer)
            return ""
        if existing.spec.exclusive and self._owners.get(spec.name) is not client:
            return f"queue {spec.name!r} belongs to another connection: give each instance an id of its own"
        return _difference(existing.spec, spec)

    def _missing(self, binding: Binding) -> str:
        """The end of the binding that does not exist; "" if both do."""
        if binding.destination not in (self._exchanges if binding.to_exchange else self.queues):
            return binding.destination
        return "" if binding.source in self._exchanges else binding.source

    def _bind(self, binding: Binding) -> None:
        """Both ends of the binding must exist."""
        exchange = self._exchanges[binding.source]
        if binding not in exchange.bindings:
            exchange.add(binding)
            self._routes.clear()
            if self._store is not None and self._lasts(binding):
                self._store.put_binding(binding)

    def _unbind(self, binding: Binding) -> None:
        exchange = self._exchanges.get(binding.source)
        if exchange is not None and binding in exchange.bindings:
            exchange.remove(binding)
            self._routes.clear()
            if self._store is not None and self._lasts(binding):
                self._store.delete_binding(binding)

    def _lasts(self, binding: Binding) -> bool:
        place = self.queues.get(binding.destination)
        return binding.to_exchange or place is None or place.lasting

    def _delete(self, place: QueueOrLog) -> None:
        """Delete a queue that has no consumers."""
        name = place.spec.name
        place.close()
        for exchange in self._exchanges.values():
            for binding in [b for b in exchange.bindings if b.destination == name and not b.to_exchange]:
                self._unbind(binding)
        del self.queues[name]
        self._owners.pop(name, None)
        if self._store is not None and place.lasting:
            self._store.delete_queue(name)

    def let_go(self, client: Client) -> None:
        """Delete the exclusive queues of a client that is gone. Its consumers must have ended."""
        for name in [name for name, owner in self._owners.items() if owner is client]:
            self._delete(self.queues[name])

    def consume(self, name: str, holder: Holder, client: Client) -> None:
        """Start the consumer now, or as soon as there is a queue that this client may use."""
        place = self.usable(name, client)
        if place is None:
            self._waiting.append((name, holder, client))
        else:
            place.attach(holder)

    def stop_consuming(self, holder: Holder) -> None:
        if holder.place is not None:
            holder.place.detach(holder)
        else:
            self._waiting = [w for w in self._waiting if w[1] is not holder]

    def usable(self, name: str, client: Client) -> QueueOrLog | None:
        return self.queues.get(name) if self._owners.get(name, client) is client else None


def _difference(existing: Queue, wanted: Queue) -> str:
    """How the existing queue differs from the wanted one, with a remedy; "" if they are the same."""
    there, here = dict(existing.arguments), dict(wanted.arguments)
    differing = [
        f"{name} is {there.get(name, 'unset')} and should be {here.get(name, 'unset')}"
        for name in sorted(there.keys() | here.keys())
        if there.get(name) != here.get(name)
    ]
    if existing.durable != wanted.durable:
        differing.append(f"durable is {existing.durable} and should be {wanted.durable}")
    if existing.exclusive != wanted.exclusive:
        differing.append(f"exclusive is {existing.exclusive} and should be {wanted.exclusive}")
    if not differing:
        return ""
    return (
        f"queue {wanted.name!r} exists with other arguments: {', '.join(differing)}. Run the same version of meshq "
        "everywhere, or drain the queue, delete it and restart, which makes it again"
    )


class _Exchange:
    def __init__(self, spec: ExchangeSpec) -> None:
        self.spec = spec
        self.alternate = str(dict(spec.arguments).get("alternate-exchange", ""))
        self.bindings: dict[Binding, None] = {}
        self._exact: dict[str, list[Binding]] = {}
        self._patterns: list[tuple[re.Pattern[str], Binding]] = []

    def add(self, binding: Binding) -> None:
        self.bindings[binding] = None
        if self.spec.kind == "topic" and not _WILD.keys().isdisjoint(binding.key.split(".")):
            self._patterns.append((topic_pattern(binding.key), binding))
        else:
            self._exact.setdefault("" if self.spec.kind == "fanout" else binding.key, []).append(binding)

    def remove(self, gone: Binding) -> None:
        kept = [binding for binding in self.bindings if binding != gone]
        self.bindings, self._exact, self._patterns = {}, {}, []
        for binding in kept:
            self.add(binding)

    def matching(self, key: str) -> list[Binding]:
        if self.spec.kind == "fanout":
            return self._exact.get("", [])
        words = key and key + "."
        return self._exact.get(key, []) + [binding for pattern, binding in self._patterns if pattern.fullmatch(words)]


_WILD = {"*": r"[^.]*\.", "#": r"(?:[^.]*\.)*"}


def topic_pattern(key: str) -> re.Pattern[str]:
    """The pattern of a topic binding. A routing key is matched with a dot appended to it. `*` stands for one word, `#`
    for any number of words, even none."""
    return re.compile("".join(_WILD.get(word, re.escape(word) + r"\.") for word in key.split(".") if key))


def _describe(spec: ExchangeSpec) -> str:
    arguments = ", ".join(f"{name} {value}" for name, value in spec.arguments)
    return f"{'internal ' if spec.internal else ''}{spec.kind}{f' with {arguments}' if arguments else ''}"
