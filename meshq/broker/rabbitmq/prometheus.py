"""Reads queue statistics from the Prometheus endpoints of all RabbitMQ nodes.

This puts less load on the broker than the management API. The values are up to 5 s old.

Each node reports the gauges (ready, unacknowledged, consumers) of the queues that it leads, and the number of messages
dequeued through its own channels. Therefore:

- A queue's gauges come from its leader. If two nodes report a queue, its leader has moved, and its statistics are
  unknown for a few seconds, or for the 2 minutes until RabbitMQ removes the old leader's metrics. If no node reports a
  queue, it is listed with unknown statistics while a node is unavailable, or for `MAX_LEADERLESS_SECONDS` if all nodes
  respond. After that it is considered deleted.
- A queue's dequeue count is the sum over all nodes. It is unknown while any node times out, resets the connection or
  returns an invalid response.

RabbitMQ 3.10 counts dequeued messages per channel, and discards the count when the channel closes. Later versions count
per queue. So this module accumulates `dequeued_total` from the first scrape onwards. If a series disappears, its final
value is unknown, and the total restarts at 0. Messages on a channel that opens and closes between two scrapes are not
counted.
"""

import asyncio
import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from math import isfinite, nan
from typing import NamedTuple
from urllib.parse import quote

from meshq.broker.rabbitmq import url as amqp_url
from meshq.broker.rabbitmq.http_endpoint import BrokerHttpEndpoint, run_in_daemon_thread
from meshq.broker.rabbitmq.management import to_count
from meshq.core.scaling.counters import CounterSet
from meshq.interfaces import Clock, QueueStats
from meshq.runtime.tls import SYSTEM_TLS_FILES, ClientTlsFiles

log = logging.getLogger(__name__)

URLS_SETTING_NAME = "MESHQ_PROMETHEUS_URLS"
READY_METRIC = "queue_messages_ready"
IN_FLIGHT_METRIC = "queue_messages_unacked"
CONSUMERS_METRIC = "queue_consumers"
GAUGE_METRICS = (READY_METRIC, IN_FLIGHT_METRIC, CONSUMERS_METRIC)
DEQUEUE_METRICS = ("queue_messages_acked_total", "queue_messages_delivered_total", "queue_get_total")
"""The metrics whose sum is a queue's dequeue count: acknowledged messages and auto-acknowledged deliveries."""
CHANNEL_DEQUEUE_METRICS = ("channel_messages_acked_total", "channel_messages_delivered_total", "channel_get_total")
METRIC_FAMILIES = ("queue_coarse_metrics", "queue_consumer_count", "queue_delivery_metrics")
CHANNEL_METRIC_FAMILY = "channel_queue_metrics"
"""An additional metric family, requested from nodes that do not export `queue_delivery_metrics`."""

MAX_LEADERLESS_SECONDS = 30.0
"""Time allowed for a queue to elect a new leader and report statistics again, before it counts as deleted."""

_NODE_PATTERN = re.compile(r'^rabbitmq_identity_info\{rabbitmq_node="([^"]+)"', re.MULTILINE)
_PER_QUEUE_COUNTER_MARKER = f"# TYPE rabbitmq_detailed_{DEQUEUE_METRICS[0]} "
"""A line that a node's response contains, even without any queues, if the node counts dequeued messages per queue."""
# A standard Prometheus parser is unsuitable: RabbitMQ 3.10 does not escape label values, so one quote in a queue name
# would make the whole response unparsable.
_SAMPLE_PATTERN = re.compile(
    rf"^rabbitmq_detailed_({'|'.join((*GAUGE_METRICS, *DEQUEUE_METRICS, *CHANNEL_DEQUEUE_METRICS))})"
    r'\{(?:channel="([^"]*)",)?vhost="(.*?)",queue="(.*?)"(?:,\w+="[^"]*")*\} (\S+)$',
    re.MULTILINE,
)
_ESCAPES = {"\\\\": "\\", '\\"': '"', "\\n": "\n"}


class NodeMetrics(NamedTuple):
    """One node's metrics for the virtual host. An unparsable value is NaN."""

    node: str
    gauges: Mapping[str, Mapping[str, float]]
    """Gauge values by queue and then by metric name (see `GAUGE_METRICS`)."""
    dequeue_counts: Mapping[str, Mapping[str, float]]
    """Dequeue counts by queue and then by `<node> <channel>`. The channel is "" if the node counts per queue."""
    has_per_channel_counters: bool


class PrometheusQueueStats:
    """A source of queue statistics that scrapes every RabbitMQ node.

    Args:
        broker_url: The AMQP URL, which determines the virtual host.
        urls: One URL per node, separated by commas, such as `http://rabbit-0:15692,http://rabbit-1:15692`.
        clock: The clock for timeouts and scrape times.
        tls_files: The certificate files for an https URL.

    Raises:
        ValueError: `urls` is empty or a URL is invalid.
    """

    def __init__(self, broker_url: str, urls: str, clock: Clock, tls_files: ClientTlsFiles = SYSTEM_TLS_FILES) -> None:
        node_urls = [url.strip() for url in urls.split(",") if url.strip()]
        if not node_urls:
            raise ValueError(
                f"{URLS_SETTING_NAME} is empty: list the Prometheus endpoint of each node, such as http://rabbit-0:15692"
            )
        self._vhost = amqp_url.parse_amqp_url(broker_url).vhost
        self._clock = clock
        self._node_endpoints = [
            BrokerHttpEndpoint(url, "RabbitMQ's Prometheus endpoint", URLS_SETTING_NAME, clock, tls_files=tls_files)
            for url in node_urls
        ]
        self._needs_channel_metrics: dict[BrokerHttpEndpoint, bool] = {}
        """For each node, whether its latest response counted dequeued messages per channel instead of per queue."""
        self._dequeue_counters: dict[str, _DequeueCounter] = {}
        self._last_complete_scrape_at: float | None = None
        """The monotonic time of the latest scrape to which all nodes responded."""
        self._last_seen_by_queue: dict[str, float] = {}
        """The monotonic time at which any node last reported each queue."""
        self.error = ""
        """An error message that explains why the latest scrape was incomplete and how to fix it; "" if it was complete.
        """

    async def queues(self) -> list[QueueStats]:
        """Return the statistics of every queue in the virtual host.

        Raises:
            OSError: No node responded, or two URLs point to the same node.
        """
        now = self._clock.monotonic()
        scrapes: list[NodeMetrics] = []
        errors: list[str] = []
        requests = (run_in_daemon_thread(partial(self._scrape, endpoint)) for endpoint in self._node_endpoints)
        for result in await asyncio.gather(*requests, return_exceptions=True):
            if isinstance(result, NodeMetrics):
                scrapes.append(result)
            elif isinstance(result, OSError):
                errors.append(str(result))
            else:
                raise result
        previous_error = self.error
        self.error = "; ".join(errors)
        if not scrapes:
            raise OSError(self.error)
        if self.error and self.error != previous_error:
            log.warning(
                "%s. Until the node responds, the depth of the queues that it leads and the dequeue counts of all "
                "queues are unknown",
                self.error,
            )
        _check_distinct_nodes([scrape.node for scrape in scrapes])
        return list(self._build_stats(now, scrapes, have_all_responded=not errors))

    def _scrape(self, endpoint: BrokerHttpEndpoint) -> NodeMetrics:
        """Fetch one node's metrics. This call blocks, and raises `OSError` on failure."""
        with_channels = self._needs_channel_metrics.get(endpoint, False)
        families = list(METRIC_FAMILIES)
        if with_channels:
            families.append(CHANNEL_METRIC_FAMILY)
        query = "&".join(f"family={family}" for family in families)
        body = endpoint.request(f"/metrics/detailed?{query}&vhost={quote(self._vhost, safe='')}")
        scrape = parse_node_metrics(body, self._vhost)
        if scrape is None:
            raise endpoint.wrong_server_error()
        self._needs_channel_metrics[endpoint] = scrape.has_per_channel_counters
        if scrape.has_per_channel_counters and not with_channels:
            return self._scrape(endpoint)  # this time with the channel metrics
        return scrape

    def _build_stats(self, now: float, scrapes: list[NodeMetrics], *, have_all_responded: bool) -> Iterator[QueueStats]:
        """Record one round of scrapes, and yield each known queue's statistics."""
        gauges_by_queue: dict[str, list[Mapping[str, float]]] = defaultdict(list)
        for scrape in scrapes:
            for queue, gauges in scrape.gauges.items():
                gauges_by_queue[queue].append(gauges)
        self._last_seen_by_queue.update(dict.fromkeys(gauges_by_queue, now))
        dequeued_totals = self._update_dequeued_totals(now, scrapes) if have_all_responded else {}
        if not any(scrape.dequeue_counts for scrape in scrapes):
            dequeued_totals = {}  # with `management.rates_mode = none`, the broker has no dequeue counters
        if have_all_responded:
            self._forget_deleted_queues(now)
        for queue in sorted(self._last_seen_by_queue):
            leader_gauges = gauges_by_queue.get(queue, [])
            has_one_leader = len(leader_gauges) == 1
            gauges = leader_gauges[0] if has_one_leader else {}
            yield QueueStats(
                queue,
                ready=to_count(gauges.get(READY_METRIC)),
                in_flight=to_count(gauges.get(IN_FLIGHT_METRIC)),
                consumers=to_count(gauges.get(CONSUMERS_METRIC)),
                dequeued_total=dequeued_totals.get(queue) if gauges else None,
            )

    def _update_dequeued_totals(self, now: float, scrapes: list[NodeMetrics]) -> dict[str, float | None]:
        """Update and return the dequeue total of each queue.

        Queues without a leader are included. Otherwise their existing counts would later be mistaken for new messages.
        """
        previous_scrape_at = self._last_complete_scrape_at
        self._last_complete_scrape_at = now
        totals: dict[str, float | None] = {}
        queues = set(self._last_seen_by_queue)
        for scrape in scrapes:
            queues.update(scrape.dequeue_counts)
        for queue in queues:
            counter = self._dequeue_counters.get(queue)
            if counter is None:
                counter = _DequeueCounter(previous_scrape_at)
                self._dequeue_counters[queue] = counter
            totals[queue] = counter.update(now, _get_dequeue_counts(queue, scrapes))
        return totals

    def _forget_deleted_queues(self, now: float) -> None:
        for queue, last_seen in list(self._last_seen_by_queue.items()):
            if now - last_seen > MAX_LEADERLESS_SECONDS:
                del self._last_seen_by_queue[queue]
        for queue, counter in list(self._dequeue_counters.items()):
            if queue not in self._last_seen_by_queue and counter.counts == {}:
                del self._dequeue_counters[queue]


class _DequeueCounter:
    """Combines a queue's per-node and per-channel dequeue counts into one counter.

    Args:
        previous_scrape_at: The time of the previous scrape, at which the queue's count was still 0; None if this is the
            first scrape.
    """

    def __init__(self, previous_scrape_at: float | None) -> None:
        self.counts: Mapping[str, float] | None = None
        """The queue's dequeue counts from the latest scrape, by node and channel; None if they are unknown."""
        self._counters = CounterSet()
        self._total = 0.0
        if previous_scrape_at is not None:
            self._counters.update(previous_scrape_at, {})

    def update(self, now: float, counts: Mapping[str, float] | None) -> float | None:
        """Add a scrape's counts and return the queue's total, or None if `counts` is unknown.

        The total restarts at 0 if the increase is not known exactly, as when a channel's series has disappeared.
        """
        self.counts = counts
        increase = self._counters.update(now, counts)
        if counts is None:
            return None
        if increase is not None:
            self._total = self._total + increase.amount if increase.is_exact else 0.0
        return self._total


def parse_node_metrics(body: bytes, vhost: str) -> NodeMetrics | None:
    """Parse a node's Prometheus response. Return None if it is not from RabbitMQ."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return None
    node_match = _NODE_PATTERN.search(text)
    if node_match is None:
        return None
    gauges: dict[str, dict[str, float]] = defaultdict(dict)
    dequeue_counts: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    has_per_channel_counters = _PER_QUEUE_COUNTER_MARKER not in text
    for name, channel, labelled_vhost, queue, raw_value in _SAMPLE_PATTERN.findall(text):
        if vhost not in (labelled_vhost, _unescape_label(labelled_vhost)):
            continue
        if name in (CHANNEL_DEQUEUE_METRICS if has_per_channel_counters else DEQUEUE_METRICS):
            dequeue_counts[_unescape_label(queue)][f"{node_match[1]} {channel}"] += _parse_float(raw_value)
        elif name in GAUGE_METRICS:
            gauges[_unescape_label(queue)][name] = _parse_float(raw_value)
    return NodeMetrics(node_match[1], gauges, dequeue_counts, has_per_channel_counters)


def _check_distinct_nodes(nodes: list[str]) -> None:
    duplicates = sorted({node for node in nodes if nodes.count(node) > 1})
    if duplicates:
        raise OSError(
            f"two Prometheus URLs point to the node {duplicates[0]}, so another node may be missing; "
            f"set {URLS_SETTING_NAME} to each node's own address"
        )


def _get_dequeue_counts(queue: str, scrapes: Iterable[NodeMetrics]) -> dict[str, float] | None:
    """Return the queue's dequeue counts by node and channel, or None if any of them is unknown."""
    counts = {source: value for scrape in scrapes for source, value in scrape.dequeue_counts.get(queue, {}).items()}
    return counts if all(map(isfinite, counts.values())) else None


def _unescape_label(label: str) -> str:
    return re.sub(r'\\[\\"n]', lambda escape: _ESCAPES[escape[0]], label) if "\\" in label else label


def _parse_float(raw_value: str) -> float:
    try:
        return float(raw_value)
    except ValueError:
        return nan
