"""Figures of RabbitMQ's queues from the Prometheus endpoints of all its nodes. They cost the broker less than the
management API. The figures of each queue are up to 5 s old.

Each node reports the contents of the queues that it leads, and the messages taken over its own channels. So:
- The contents of a queue come from its leader. If two nodes report a queue, its leader has moved, and its figures are
  unknown: for seconds, or for the 2 min until RabbitMQ cleans up after the old leader. If no node reports a queue, it
  is listed without figures while a node is missing, or for LEADERLESS seconds if all nodes answer. After that it counts
  as deleted.
- The number of messages taken from a queue is the sum over all nodes. It is unknown while a node is missing: while one
  does not answer in time, breaks off, or answers something else.

RabbitMQ 3.10 counts taken messages by channel, and forgets the count with the channel. Later versions count by queue.
So this module sums up `done` since the first listing. If a part disappears, its last count is unknown, and the sum
begins anew. If a channel opens and closes between two listings, nobody sees its messages."""

import asyncio
import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from math import isfinite, nan
from typing import NamedTuple
from urllib.parse import quote

from meshq.adapters.amqp import url as amqp_url
from meshq.adapters.amqp.management import Endpoint, aside, count
from meshq.core.scaling.counters import Counters
from meshq.interfaces import Clock, QueueStats

log = logging.getLogger(__name__)

SETTING = "MESHQ_PROMETHEUS_URLS"
READY, IN_FLIGHT, CONSUMERS = "queue_messages_ready", "queue_messages_unacked", "queue_consumers"
IN_IT = (READY, IN_FLIGHT, CONSUMERS)
TAKEN = ("queue_messages_acked_total", "queue_messages_delivered_total", "queue_get_total")
"""Acknowledged messages, and messages that needed no acknowledgement."""
TAKEN_BY_CHANNEL = ("channel_messages_acked_total", "channel_messages_delivered_total", "channel_get_total")
FAMILIES = ("queue_coarse_metrics", "queue_consumer_count", "queue_delivery_metrics")
CHANNELS = "channel_queue_metrics"
"""Nodes without `queue_delivery_metrics` are asked for this family too."""

LEADERLESS = 30.0
"""Seconds. A new leader is elected within this time, and reports the queue with its next statistics."""

_NODE = re.compile(r'^rabbitmq_identity_info\{rabbitmq_node="([^"]+)"', re.MULTILINE)
_DELIVERIES = f"# TYPE rabbitmq_detailed_{TAKEN[0]} "
"""A node that counts by queue writes this line even without any queue."""
# A parser of the format would not do: RabbitMQ 3.10 escapes nothing in labels, so one quote in a queue's name would
# make the whole answer unreadable.
_LINE = re.compile(
    rf"^rabbitmq_detailed_({'|'.join((*IN_IT, *TAKEN, *TAKEN_BY_CHANNEL))})"
    r'\{(?:channel="([^"]*)",)?vhost="(.*?)",queue="(.*?)"(?:,\w+="[^"]*")*\} (\S+)$',
    re.MULTILINE,
)
_ESCAPES = {"\\\\": "\\", '\\"': '"', "\\n": "\n"}


class NodeFigures(NamedTuple):
    """One node's figures for the virtual host. An unreadable figure is NaN."""

    node: str
    in_it: Mapping[str, Mapping[str, float]]
    """Queue -> its contents, by the names in IN_IT."""
    taken: Mapping[str, Mapping[str, float]]
    """Queue -> `<node> <channel>` -> messages taken. The channel is "" if the node counts by queue."""
    by_channel: bool
    """The node counts by channel, not by queue."""


class RabbitPrometheus:
    """`urls` has one URL for each node, separated by commas, such as `http://rabbit-0:15692,http://rabbit-1:15692`. An
    invalid one raises ValueError."""

    def __init__(self, broker_url: str, urls: str, clock: Clock) -> None:
        given = [url.strip() for url in urls.split(",") if url.strip()]
        if not given:
            raise ValueError(
                f"{SETTING} names no node: give the Prometheus endpoint of each, such as http://rabbit-0:15692"
            )
        self._vhost = amqp_url.parse(broker_url).vhost
        self._clock = clock
        self._nodes = [Endpoint(url, "RabbitMQ's Prometheus endpoint", SETTING, clock) for url in given]
        self._by_channel: dict[Endpoint, bool] = {}
        """Whether a node counted by channel in its last answer."""
        self._taken: dict[str, _Taken] = {}
        self._counted_at: float | None = None
        """The time of the last complete listing."""
        self._known: dict[str, float] = {}
        """Queue -> when a node last reported it."""
        self.fault = ""
        """Why the last listing lacks figures, and what to do; "" if all is well."""

    async def queues(self) -> list[QueueStats]:
        """Every queue of the virtual host. Raises OSError if no node answers, or if two URLs lead to the same node."""
        now = self._clock.monotonic()
        answers: list[NodeFigures] = []
        faults: list[str] = []
        asks = (aside(partial(self._ask, node)) for node in self._nodes)
        for found in await asyncio.gather(*asks, return_exceptions=True):
            if isinstance(found, NodeFigures):
                answers.append(found)
            elif isinstance(found, OSError):
                faults.append(str(found))
            else:
                raise found
        before, self.fault = self.fault, "; ".join(faults)
        if not answers:
            raise OSError(self.fault)
        if self.fault and self.fault != before:
            log.warning(
                "%s. Until it answers, the contents of the queues that it leads, and the messages taken from all queues, are unknown",
                self.fault,
            )
        _check_different([answer.node for answer in answers])
        return list(self._list(now, answers, complete=not faults))

    def _ask(self, node: Endpoint) -> NodeFigures:
        """Blocks. Raises OSError."""
        with_channels = self._by_channel.get(node, False)
        query = "&".join(f"family={family}" for family in ((*FAMILIES, CHANNELS) if with_channels else FAMILIES))
        answer = read(node.ask(f"/metrics/detailed?{query}&vhost={quote(self._vhost, safe='')}"), self._vhost)
        if answer is None:
            raise node.other()
        self._by_channel[node] = answer.by_channel
        return self._ask(node) if answer.by_channel and not with_channels else answer

    def _list(self, now: float, answers: list[NodeFigures], *, complete: bool) -> Iterator[QueueStats]:
        leaders: dict[str, list[Mapping[str, float]]] = defaultdict(list)
        for answer in answers:
            for queue, figures in answer.in_it.items():
                leaders[queue].append(figures)
        self._known.update(dict.fromkeys(leaders, now))
        done = self._count_taken(now, answers) if complete else {}
        if not any(answer.taken for answer in answers):
            done = {}  # with `management.rates_mode = none` the broker counts for no queue
        if complete:
            self._forget(now)
        for queue in sorted(self._known):
            told = leaders.get(queue, [])
            figures = told[0] if len(told) == 1 else {}
            yield QueueStats(
                queue,
                ready=count(figures.get(READY)),
                in_flight=count(figures.get(IN_FLIGHT)),
                consumers=count(figures.get(CONSUMERS)),
                done=done.get(queue) if figures else None,
            )

    def _count_taken(self, now: float, answers: list[NodeFigures]) -> dict[str, float | None]:
        """Queues without a leader are counted too. Otherwise their old counts would look new later."""
        before, self._counted_at = self._counted_at, now
        found: dict[str, float | None] = {}
        for queue in {*self._known, *(queue for answer in answers for queue in answer.taken)}:
            taken = self._taken.get(queue)
            if taken is None:
                taken = self._taken[queue] = _Taken(before)
            found[queue] = taken.read(now, _parts(queue, answers))
        return found

    def _forget(self, now: float) -> None:
        for queue in [queue for queue, seen in self._known.items() if now - seen > LEADERLESS]:
            del self._known[queue]
        for queue in [queue for queue, taken in self._taken.items() if queue not in self._known and taken.parts == {}]:
            del self._taken[queue]


class _Taken:
    """The messages taken from one queue, as one counter."""

    def __init__(self, before: float | None) -> None:
        """`before` is the time of the last listing. Nothing had been taken from the queue then."""
        self.parts: Mapping[str, float] | None = None
        """The latest counts."""
        self._counters = Counters()
        self._total = 0.0
        if before is not None:
            self._counters.read(before, {})

    def read(self, now: float, parts: Mapping[str, float] | None) -> float | None:
        self.parts = parts
        added = self._counters.read(now, parts)
        if parts is None:
            return None
        if added is not None:
            self._total = self._total + added.amount if added.whole else 0.0
        return self._total


def read(body: bytes, vhost: str) -> NodeFigures | None:
    """Read a node's answer; None if it is not RabbitMQ's."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return None
    node = _NODE.search(text)
    if node is None:
        return None
    in_it: dict[str, dict[str, float]] = defaultdict(dict)
    taken: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    by_channel = _DELIVERIES not in text
    for name, channel, labelled_vhost, queue, written in _LINE.findall(text):
        if vhost not in (labelled_vhost, _unescaped(labelled_vhost)):
            continue
        if name in (TAKEN_BY_CHANNEL if by_channel else TAKEN):
            taken[_unescaped(queue)][f"{node[1]} {channel}"] += _number(written)
        elif name in IN_IT:
            in_it[_unescaped(queue)][name] = _number(written)
    return NodeFigures(node[1], in_it, taken, by_channel)


def _check_different(nodes: list[str]) -> None:
    twice = sorted({node for node in nodes if nodes.count(node) > 1})
    if twice:
        raise OSError(
            f"two of the URLs lead to the node {twice[0]}, so another node may be missing; set {SETTING} to each node's own address"
        )


def _parts(queue: str, answers: Iterable[NodeFigures]) -> dict[str, float] | None:
    """The messages taken from the queue, by node and channel. None if a part is unknown."""
    parts = {part: value for answer in answers for part, value in answer.taken.get(queue, {}).items()}
    return parts if all(map(isfinite, parts.values())) else None


def _unescaped(label: str) -> str:
    return re.sub(r'\\[\\"n]', lambda found: _ESCAPES[found[0]], label) if "\\" in label else label


def _number(written: str) -> float:
    try:
        return float(written)
    except ValueError:
        return nan
