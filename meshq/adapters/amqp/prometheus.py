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
from meshq.adapters.amqp.management import BrokerHttpEndpoint, run_in_daemon_thread, to_count
from meshq.core.scaling.counters import CounterSet
from meshq.interfaces import Clock, QueueStats

log = logging.getLogger(__name__)

SETTING = "MESHQ_PROMETHEUS_URLS"
READY_METRIC, IN_FLIGHT_METRIC, CONSUMERS_METRIC = "queue_messages_ready", "queue_messages_unacked", "queue_consumers"
GAUGE_METRICS = (READY_METRIC, IN_FLIGHT_METRIC, CONSUMERS_METRIC)
DEQUEUE_METRICS = ("queue_messages_acked_total", "queue_messages_delivered_total", "queue_get_total")
"""Acknowledged messages, and messages that needed no acknowledgement."""
CHANNEL_DEQUEUE_METRICS = ("channel_messages_acked_total", "channel_messages_delivered_total", "channel_get_total")
METRIC_FAMILIES = ("queue_coarse_metrics", "queue_consumer_count", "queue_delivery_metrics")
CHANNEL_METRIC_FAMILY = "channel_queue_metrics"
"""Nodes without `queue_delivery_metrics` are asked for this family too."""

MAX_LEADERLESS_SECONDS = 30.0
"""Seconds. A new leader is elected within this time, and reports the queue with its next statistics."""

_NODE_PATTERN = re.compile(r'^rabbitmq_identity_info\{rabbitmq_node="([^"]+)"', re.MULTILINE)
_PER_QUEUE_COUNTER_MARKER = f"# TYPE rabbitmq_detailed_{DEQUEUE_METRICS[0]} "
"""A node that counts by queue writes this line even without any queue."""
# A parser of the format would not do: RabbitMQ 3.10 escapes nothing in labels, so one quote in a queue's name would
# make the whole answer unreadable.
_SAMPLE_PATTERN = re.compile(
    rf"^rabbitmq_detailed_({'|'.join((*GAUGE_METRICS, *DEQUEUE_METRICS, *CHANNEL_DEQUEUE_METRICS))})"
    r'\{(?:channel="([^"]*)",)?vhost="(.*?)",queue="(.*?)"(?:,\w+="[^"]*")*\} (\S+)$',
    re.MULTILINE,
)
_ESCAPES = {"\\\\": "\\", '\\"': '"', "\\n": "\n"}


class NodeMetrics(NamedTuple):
    """One node's figures for the virtual host. An unreadable figure is NaN."""

    node: str
    gauges: Mapping[str, Mapping[str, float]]
    """Queue -> its contents, by the names in GAUGE_METRICS."""
    dequeued: Mapping[str, Mapping[str, float]]
    """Queue -> `<node> <channel>` -> messages taken. The channel is "" if the node counts by queue."""
    counts_by_channel: bool
    """The node counts by channel, not by queue."""


class PrometheusQueueStats:
    """`urls` has one URL for each node, separated by commas, such as `http://rabbit-0:15692,http://rabbit-1:15692`. An
    invalid one raises ValueError."""

    def __init__(self, broker_url: str, urls: str, clock: Clock) -> None:
        node_urls = [url.strip() for url in urls.split(",") if url.strip()]
        if not node_urls:
            raise ValueError(
                f"{SETTING} names no node: give the Prometheus endpoint of each, such as http://rabbit-0:15692"
            )
        self._vhost = amqp_url.parse_amqp_url(broker_url).vhost
        self._clock = clock
        self._nodes = [BrokerHttpEndpoint(url, "RabbitMQ's Prometheus endpoint", SETTING, clock) for url in node_urls]
        self._counts_by_channel: dict[BrokerHttpEndpoint, bool] = {}
        """Whether a node counted by channel in its last answer."""
        self._dequeue_counters: dict[str, _DequeueCounter] = {}
        self._counted_at: float | None = None
        """The time of the last complete listing."""
        self._last_seen: dict[str, float] = {}
        """Queue -> when a node last reported it."""
        self.error = ""
        """Why the last listing lacks figures, and what to do; "" if all is well."""

    async def queues(self) -> list[QueueStats]:
        """Every queue of the virtual host. Raises OSError if no node answers, or if two URLs lead to the same node."""
        now = self._clock.monotonic()
        scrapes: list[NodeMetrics] = []
        errors: list[str] = []
        requests = (run_in_daemon_thread(partial(self._scrape, node)) for node in self._nodes)
        for result in await asyncio.gather(*requests, return_exceptions=True):
            if isinstance(result, NodeMetrics):
                scrapes.append(result)
            elif isinstance(result, OSError):
                errors.append(str(result))
            else:
                raise result
        previous_error, self.error = self.error, "; ".join(errors)
        if not scrapes:
            raise OSError(self.error)
        if self.error and self.error != previous_error:
            log.warning(
                "%s. Until it answers, the contents of the queues that it leads, and the messages taken from all queues, are unknown",
                self.error,
            )
        _check_distinct_nodes([scrape.node for scrape in scrapes])
        return list(self._build_stats(now, scrapes, complete=not errors))

    def _scrape(self, node: BrokerHttpEndpoint) -> NodeMetrics:
        """Blocks. Raises OSError."""
        with_channels = self._counts_by_channel.get(node, False)
        query = "&".join(
            f"family={family}"
            for family in ((*METRIC_FAMILIES, CHANNEL_METRIC_FAMILY) if with_channels else METRIC_FAMILIES)
        )
        scrape = parse_node_metrics(
            node.request(f"/metrics/detailed?{query}&vhost={quote(self._vhost, safe='')}"), self._vhost
        )
        if scrape is None:
            raise node.wrong_server_error()
        self._counts_by_channel[node] = scrape.counts_by_channel
        return self._scrape(node) if scrape.counts_by_channel and not with_channels else scrape

    def _build_stats(self, now: float, scrapes: list[NodeMetrics], *, complete: bool) -> Iterator[QueueStats]:
        leaders: dict[str, list[Mapping[str, float]]] = defaultdict(list)
        for scrape in scrapes:
            for queue, gauges in scrape.gauges.items():
                leaders[queue].append(gauges)
        self._last_seen.update(dict.fromkeys(leaders, now))
        dequeued = self._count_dequeued(now, scrapes) if complete else {}
        if not any(scrape.dequeued for scrape in scrapes):
            dequeued = {}  # with `management.rates_mode = none` the broker counts for no queue
        if complete:
            self._forget_deleted_queues(now)
        for queue in sorted(self._last_seen):
            leader_gauges = leaders.get(queue, [])
            gauges = leader_gauges[0] if len(leader_gauges) == 1 else {}
            yield QueueStats(
                queue,
                ready=to_count(gauges.get(READY_METRIC)),
                in_flight=to_count(gauges.get(IN_FLIGHT_METRIC)),
                consumers=to_count(gauges.get(CONSUMERS_METRIC)),
                dequeued_total=dequeued.get(queue) if gauges else None,
            )

    def _count_dequeued(self, now: float, scrapes: list[NodeMetrics]) -> dict[str, float | None]:
        """Queues without a leader are counted too. Otherwise their old counts would look new later."""
        previous_scrape_at, self._counted_at = self._counted_at, now
        totals: dict[str, float | None] = {}
        for queue in {*self._last_seen, *(queue for scrape in scrapes for queue in scrape.dequeued)}:
            counter = self._dequeue_counters.get(queue)
            if counter is None:
                counter = self._dequeue_counters[queue] = _DequeueCounter(previous_scrape_at)
            totals[queue] = counter.update(now, _get_dequeue_counts(queue, scrapes))
        return totals

    def _forget_deleted_queues(self, now: float) -> None:
        for queue in [
            queue for queue, last_seen in self._last_seen.items() if now - last_seen > MAX_LEADERLESS_SECONDS
        ]:
            del self._last_seen[queue]
        for queue in [
            queue
            for queue, counter in self._dequeue_counters.items()
            if queue not in self._last_seen and counter.counts == {}
        ]:
            del self._dequeue_counters[queue]


class _DequeueCounter:
    """The messages taken from one queue, as one counter."""

    def __init__(self, previous_scrape_at: float | None) -> None:
        """`before` is the time of the last listing. Nothing had been taken from the queue then."""
        self.counts: Mapping[str, float] | None = None
        """The latest counts."""
        self._counters = CounterSet()
        self._total = 0.0
        if previous_scrape_at is not None:
            self._counters.update(previous_scrape_at, {})

    def update(self, now: float, counts: Mapping[str, float] | None) -> float | None:
        self.counts = counts
        added = self._counters.update(now, counts)
        if counts is None:
            return None
        if added is not None:
            self._total = self._total + added.amount if added.is_exact else 0.0
        return self._total


def parse_node_metrics(body: bytes, vhost: str) -> NodeMetrics | None:
    """Read a node's answer; None if it is not RabbitMQ's."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return None
    node = _NODE_PATTERN.search(text)
    if node is None:
        return None
    gauges: dict[str, dict[str, float]] = defaultdict(dict)
    dequeued: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    counts_by_channel = _PER_QUEUE_COUNTER_MARKER not in text
    for name, channel, labelled_vhost, queue, raw_value in _SAMPLE_PATTERN.findall(text):
        if vhost not in (labelled_vhost, _unescape_label(labelled_vhost)):
            continue
        if name in (CHANNEL_DEQUEUE_METRICS if counts_by_channel else DEQUEUE_METRICS):
            dequeued[_unescape_label(queue)][f"{node[1]} {channel}"] += _parse_float(raw_value)
        elif name in GAUGE_METRICS:
            gauges[_unescape_label(queue)][name] = _parse_float(raw_value)
    return NodeMetrics(node[1], gauges, dequeued, counts_by_channel)


def _check_distinct_nodes(nodes: list[str]) -> None:
    duplicates = sorted({node for node in nodes if nodes.count(node) > 1})
    if duplicates:
        raise OSError(
            f"two of the URLs lead to the node {duplicates[0]}, so another node may be missing; set {SETTING} to each node's own address"
        )


def _get_dequeue_counts(queue: str, scrapes: Iterable[NodeMetrics]) -> dict[str, float] | None:
    """The messages taken from the queue, by node and channel. None if a part is unknown."""
    counts = {source: value for scrape in scrapes for source, value in scrape.dequeued.get(queue, {}).items()}
    return counts if all(map(isfinite, counts.values())) else None


def _unescape_label(label: str) -> str:
    return re.sub(r'\\[\\"n]', lambda escape: _ESCAPES[escape[0]], label) if "\\" in label else label


def _parse_float(raw_value: str) -> float:
    try:
        return float(raw_value)
    except ValueError:
        return nan
