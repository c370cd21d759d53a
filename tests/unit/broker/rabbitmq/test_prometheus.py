"""Tests the Prometheus queue statistics: requests, aggregation across nodes, and unavailable nodes."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from meshq.broker.rabbitmq import http_endpoint
from meshq.broker.rabbitmq.prometheus import MAX_LEADERLESS_SECONDS, PrometheusQueueStats
from meshq.interfaces import Clock, QueueStats
from meshq.runtime.clock import ManualClock, SystemClock
from tests.support.fakes.http_node import RecordedRequest, ScriptedResponse, scripted_http_server

WORK, CALL = "meshq.orders.v1.work", "meshq.orders.v1.call"
PER_QUEUE_COUNTER_HEADER = "# TYPE rabbitmq_detailed_queue_messages_acked_total counter\n"
"""The line by which a node shows that it counts per queue, even before it has any samples."""


class FakeNode:
    """A fake node that serves the test's values in RabbitMQ's metrics format."""

    def __init__(self, name: str, vhost: str = "shop") -> None:
        self.name = name
        self.vhost = vhost
        self.by_queue = True
        self.lines: list[str] = []
        self.response_override: ScriptedResponse | None = None
        """A response to send instead of the metrics."""
        self.requests: list[RecordedRequest] = []

    def add_queue_gauges(self, queue: str, ready: object, unacked: object, consumers: object) -> None:
        gauges = {"queue_messages_ready": ready, "queue_messages_unacked": unacked, "queue_consumers": consumers}
        for name, value in gauges.items():
            self.add_line(f'{name}{{vhost="{self.vhost}",queue="{queue}"}} {value}')

    def add_ack_count(self, queue: str, value: object, channel: str = "") -> None:
        if self.by_queue:
            self.add_line(f'queue_messages_acked_total{{vhost="{self.vhost}",queue="{queue}"}} {value}')
        else:
            labels = f'channel="{channel}",vhost="{self.vhost}",queue="{queue}"'
            self.add_line(f"channel_messages_acked_total{{{labels}}} {value}")

    def add_line(self, line: str) -> None:
        self.lines.append(f"rabbitmq_detailed_{line}\n")

    def respond(self, asked: RecordedRequest) -> ScriptedResponse:
        self.requests.append(asked)
        if self.response_override is not None:
            return self.response_override
        families = asked.query["family"]
        lines = [line for line in self.lines if "_channel_" not in line or "channel_queue_metrics" in families]
        identity = f'rabbitmq_identity_info{{rabbitmq_node="{self.name}",rabbitmq_cluster="c"}} 1\n'
        return ScriptedResponse(
            ((PER_QUEUE_COUNTER_HEADER if self.by_queue else "") + "".join(lines) + identity).encode()
        )


class FakeCluster:
    def __init__(self, stack: ExitStack, *names: str) -> None:
        self.nodes = [FakeNode(name) for name in names]
        self.ports = [stack.enter_context(scripted_http_server(node.respond))[0] for node in self.nodes]
        self.clock = ManualClock()
        self.stats = self.create_reader(self.clock)

    def create_reader(self, clock: Clock) -> PrometheusQueueStats:
        urls = ", ".join(f"http://127.0.0.1:{port}" for port in self.ports)
        return PrometheusQueueStats("amqp://u:p@h1,h2/shop", urls, clock)

    def scrape(self) -> dict[str, QueueStats]:
        self.clock.advance(5.0)
        return {found.queue: found for found in asyncio.run(self.stats.queues())}

    def clear(self) -> None:
        for node in self.nodes:
            node.lines.clear()


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with ExitStack() as stack:
        yield FakeCluster(stack, "rabbit@a", "rabbit@b", "rabbit@c")


def test_every_node_is_scraped_for_required_metric_families(cluster: FakeCluster) -> None:
    assert cluster.scrape() == {}
    for node in cluster.nodes:
        (asked,) = node.requests
        assert asked.path == "/metrics/detailed"
        assert asked.query["vhost"] == ["shop"]
        assert set(asked.query["family"]) == {"queue_coarse_metrics", "queue_consumer_count", "queue_delivery_metrics"}
        assert asked.credentials == ""


async def test_endpoint_credentials_and_path_prefix_are_used() -> None:
    node = FakeNode("rabbit@a", "a/b")
    node.add_queue_gauges(WORK, 1, 0, 0)
    with scripted_http_server(node.respond) as (port, asked):
        stats = PrometheusQueueStats("amqp://h/a%2Fb", f"http://ops:w%40rd@127.0.0.1:{port}/rabbit/", ManualClock())
        assert await stats.queues() == [QueueStats(WORK, 1, 0, 0)]
    assert (asked[0].path, asked[0].credentials, asked[0].query["vhost"]) == (
        "/rabbit/metrics/detailed",
        "ops:w@rd",
        ["a/b"],
    )


def test_queue_depth_comes_from_leader_and_dequeued_total_is_summed_over_nodes(cluster: FakeCluster) -> None:
    a, b, c = cluster.nodes
    a.add_queue_gauges(WORK, 7, 2, 3)
    b.add_queue_gauges(CALL, 0, 0, 1)
    nothing = cluster.scrape()
    assert nothing == {WORK: QueueStats(WORK, 7, 2, 3), CALL: QueueStats(CALL, 0, 0, 1)}, "counting may be disabled"
    b.add_ack_count(WORK, 40)
    c.add_ack_count(WORK, 2)
    assert cluster.scrape()[WORK].dequeued_total == 42.0
    c.add_line(f'queue_get_total{{vhost="shop",queue="{WORK}"}} 1')
    c.add_line(f'queue_messages_delivered_total{{vhost="shop",queue="{WORK}"}} 4')
    assert cluster.scrape()[WORK].dequeued_total == 47.0
    assert cluster.stats.error == ""


def test_dequeued_total_excludes_messages_from_before_first_scrape(cluster: FakeCluster) -> None:
    a, b, _ = cluster.nodes
    a.add_queue_gauges(WORK, 0, 0, 1)
    b.add_ack_count(WORK, 5_000)
    assert cluster.scrape()[WORK].dequeued_total == 0.0
    b.lines.clear()
    b.add_ack_count(WORK, 5_003)
    assert cluster.scrape()[WORK].dequeued_total == 3.0


def test_dequeued_total_starts_at_zero_for_new_queue(cluster: FakeCluster) -> None:
    a, b, _ = cluster.nodes
    cluster.scrape()
    a.add_queue_gauges(WORK, 0, 1, 1)
    b.add_ack_count(WORK, 7)
    assert cluster.scrape()[WORK].dequeued_total == 7.0


def test_acks_from_before_a_queue_is_first_reported_are_excluded_from_dequeued_total(cluster: FakeCluster) -> None:
    a, b, _ = cluster.nodes
    b.add_ack_count(WORK, 5_000)
    assert cluster.scrape() == {}
    a.add_queue_gauges(WORK, 0, 1, 1)
    b.add_ack_count(WORK, 2)
    assert cluster.scrape()[WORK].dequeued_total == 2.0


def test_channel_metrics_are_scraped_from_nodes_that_count_by_channel(cluster: FakeCluster) -> None:
    """RabbitMQ 3.10 counts per channel."""
    a, b, c = cluster.nodes
    for node in cluster.nodes:
        node.by_queue = False
    a.add_queue_gauges(WORK, 0, 0, 3)
    b.add_ack_count(WORK, 10, "<0.1.0>")
    c.add_ack_count(WORK, 1, "<0.1.0>")
    assert cluster.scrape()[WORK].dequeued_total == 0.0
    b.add_ack_count(WORK, 5, "<0.2.0>")
    assert cluster.scrape()[WORK].dequeued_total == 5.0, "a channel that is new has counted from 0"
    assert [len(node.requests) for node in cluster.nodes] == [3, 3, 3]
    b.lines = b.lines[1:]
    assert cluster.scrape()[WORK].dequeued_total == 0.0, (
        "the count restarts, because the closed channel's last value is unknown"
    )
    c.add_ack_count(WORK, 4, "<0.9.0>")
    assert cluster.scrape()[WORK].dequeued_total == 4.0


def test_channel_metrics_are_no_longer_scraped_once_node_reports_per_queue_counters(cluster: FakeCluster) -> None:
    a, b, _ = cluster.nodes
    b.by_queue = False
    a.add_queue_gauges(WORK, 0, 0, 1)
    b.add_ack_count(WORK, 10, "<0.1.0>")
    cluster.scrape()
    b.by_queue, b.lines = True, b.lines[:1]
    b.add_ack_count(WORK, 3)
    assert cluster.scrape()[WORK].dequeued_total == 0.0, "the channel is gone"
    cluster.scrape()
    assert "channel_queue_metrics" not in b.requests[-1].query["family"]


def test_other_vhosts_are_ignored_and_unusual_queue_names_are_parsed(cluster: FakeCluster) -> None:
    """RabbitMQ 3.10 does not escape label values, but later versions do."""
    a, b, _ = cluster.nodes
    a.add_queue_gauges(WORK, 1, 0, 0)
    a.add_queue_gauges(r"a\"b\\c", 2, 0, 0)
    a.add_queue_gauges('x"y', 3, 0, 0)
    a.add_line('queue_messages_ready{vhost="shop",queue="more",membership="leader"} 4')
    b.vhost = "other"
    b.add_queue_gauges(WORK, 99, 0, 0)
    found = cluster.scrape()
    assert {queue: each.ready for queue, each in found.items()} == {WORK: 1, 'a"b\\c': 2, 'x"y': 3, "more": 4}


# --- KEDA issue 7180: a missing value is unknown, not 0 ---------------------------------------------------------------


FAILURE_CASES = [
    (ScriptedResponse(b"", 503), "returned 503"),
    (ScriptedResponse(b"", 401), "rejected the credentials"),
    (ScriptedResponse(b"<html>"), "is not RabbitMQ's Prometheus endpoint"),
    (ScriptedResponse(b"\xff\xfe"), "is not RabbitMQ's Prometheus endpoint"),
    (ScriptedResponse(b"", missing_bytes=10), "truncated"),
    (ScriptedResponse(b"", chunked=True), "gives no answer|is not RabbitMQ's"),
    (ScriptedResponse(raw=b"SSH-2.0-OpenSSH_9.6\r\n"), "truncated or is not HTTP"),
]


@pytest.mark.parametrize(("response", "message"), FAILURE_CASES)
def test_dequeued_total_is_unknown_while_one_node_fails_keda_7180(
    cluster: FakeCluster, response: ScriptedResponse, message: str
) -> None:
    a, b, c = cluster.nodes
    a.add_queue_gauges(WORK, 7, 2, 3)
    b.add_queue_gauges(CALL, 1, 1, 1)
    c.add_ack_count(WORK, 100)
    cluster.scrape()
    b.response_override = response
    assert cluster.scrape() == {WORK: QueueStats(WORK, 7, 2, 3), CALL: QueueStats(CALL)}
    assert cluster.stats.error.count("set MESHQ_PROMETHEUS_URLS") == 1
    assert f"127.0.0.1:{cluster.ports[1]}" in cluster.stats.error
    b.response_override = None
    c.add_ack_count(WORK, 1)  # adds a second series, for a total of 101
    found = cluster.scrape()
    assert (found[WORK].dequeued_total, found[CALL].ready, cluster.stats.error) == (1.0, 1, "")


@pytest.mark.parametrize(("response", "message"), FAILURE_CASES)
def test_scrape_error_names_setting_when_all_nodes_fail_keda_7180(
    cluster: FakeCluster, response: ScriptedResponse, message: str
) -> None:
    for node in cluster.nodes:
        node.response_override = response
    with pytest.raises(OSError, match=message) as error:
        cluster.scrape()
    assert str(error.value).count("set MESHQ_PROMETHEUS_URLS") == 3


def test_unresponsive_nodes_time_out(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_endpoint, "REQUEST_TIMEOUT_SECONDS", 0.2)
    for node in cluster.nodes:
        node.response_override = ScriptedResponse(silent=True)
    with pytest.raises(OSError, match="timed out") as error:
        cluster.scrape()
    assert str(error.value).count("set MESHQ_PROMETHEUS_URLS") == 3


async def test_truncated_scrape_response_is_an_error_keda_7180() -> None:
    node = FakeNode("rabbit@a")
    node.add_queue_gauges(WORK, 7, 2, 3)
    whole = node.respond(RecordedRequest("", {"family": []}, "")).body
    with scripted_http_server(lambda _: ScriptedResponse(whole[:-30], missing_bytes=30)) as (port, _):
        stats = PrometheusQueueStats("amqp://h/shop", f"http://127.0.0.1:{port}", SystemClock())
        with pytest.raises(OSError, match="truncated"):
            await stats.queues()


def test_missing_or_non_numeric_metric_values_are_unknown_keda_7180(cluster: FakeCluster) -> None:
    a, b, _ = cluster.nodes
    a.add_line(f'queue_messages_ready{{vhost="shop",queue="{WORK}"}} 7')
    a.add_queue_gauges(CALL, "NaN", "+Inf", "many")
    b.add_ack_count(CALL, "NaN")
    assert cluster.scrape() == {WORK: QueueStats(WORK, 7, dequeued_total=0.0), CALL: QueueStats(CALL)}


def test_queue_stats_are_unknown_during_leader_change_keda_7180(cluster: FakeCluster) -> None:
    a, b, c = cluster.nodes
    a.add_queue_gauges(WORK, 7, 2, 3)
    c.add_ack_count(WORK, 10)
    cluster.scrape()
    b.add_queue_gauges(WORK, 7, 2, 3)
    assert cluster.scrape()[WORK] == QueueStats(WORK), "two nodes report the queue"
    a.lines.clear()
    b.lines.clear()
    assert cluster.scrape()[WORK] == QueueStats(WORK), "no node reports the queue"
    b.add_queue_gauges(WORK, 6, 2, 3)
    c.add_ack_count(WORK, 1)
    assert cluster.scrape()[WORK] == QueueStats(WORK, 6, 2, 3, dequeued_total=1.0)


def test_queue_that_no_node_reports_counts_as_deleted_after_timeout(cluster: FakeCluster) -> None:
    cluster.nodes[0].add_queue_gauges(WORK, 7, 2, 3)
    cluster.scrape()
    cluster.clear()
    cluster.clock.advance(MAX_LEADERLESS_SECONDS - 5.0)
    assert cluster.scrape() == {WORK: QueueStats(WORK)}
    assert cluster.scrape() == {}


def test_queue_of_unavailable_node_does_not_count_as_deleted(cluster: FakeCluster) -> None:
    cluster.nodes[0].add_queue_gauges(WORK, 7, 2, 3)
    cluster.scrape()
    cluster.nodes[0].response_override = ScriptedResponse(b"", 503)
    cluster.clock.advance(10 * MAX_LEADERLESS_SECONDS)
    assert cluster.scrape() == {WORK: QueueStats(WORK)}


def test_two_urls_for_same_node_are_rejected(cluster: FakeCluster) -> None:
    cluster.nodes[1].name = "rabbit@a"
    with pytest.raises(OSError, match=r"two Prometheus URLs point to the node rabbit@a, .* set MESHQ_PROMETHEUS_URLS"):
        cluster.scrape()


@pytest.mark.parametrize("urls", ["", " , ", "h:15692", "http://h:15692,ftp://i"])
def test_invalid_prometheus_urls_are_rejected(urls: str) -> None:
    with pytest.raises(ValueError, match=r"http://"):
        PrometheusQueueStats("amqp://h/v", urls, ManualClock())
