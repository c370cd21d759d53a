"""Interprets the management API's data on an existing queue, for `meshq migrate`: whether a sidecar can consume the
queue, and how its messages are shared between the old consumers and the sidecars."""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from meshq.core.acl.definitions import as_object
from meshq.core.diagnostics.findings import CheckStatus, Finding, good_finding
from meshq.core.names import parse_topic
from meshq.core.protocol.topology import (
    CONSUMER_TAG,
    parse_queue_name,
    parse_subscription_name,
    parse_subscription_queue,
)
from meshq.core.subscriptions.model import ExternalSource, SubscriptionMode
from meshq.core.subscriptions.parser import default_subscription_name

QueueInfo = Mapping[str, Any]
"""The response of `GET /api/queues/<vhost>/<name>`."""
CONSUMED_STATS = ("ack", "deliver_no_ack")
"""The statistics that count messages consumed for good."""


def check_queue(queue: QueueInfo) -> Iterator[Finding]:
    """Checks whether a sidecar can consume the queue."""
    consumers = queue.get("consumer_details", [])
    if queue.get("exclusive"):
        hint = 'name the exchange that it is bound to, as in from: {exchange: shop, key: "order.#"}'
        yield Finding(CheckStatus.BAD, "only the connection that declared it can take from it", hint)
        return
    yield good_finding(f"messages in it: {queue.get('messages', 'unknown')}; consumers: {len(consumers)}")
    if (destination := _get_dead_letter_destination(queue)) is not None:
        setting = f"deadLetters: {json.dumps(destination.as_json())}"
        yield good_finding(
            f"it has a dead-letter exchange; if that never leads back here, the sidecar can use it: add {setting}"
        )
    if queue.get("auto_delete"):
        hint = "have it declared without auto_delete, or name the exchange that it is bound to"
        yield Finding(CheckStatus.WARNING, "the broker deletes it, with its messages, when nobody consumes it", hint)
    if has_single_active_consumer(queue) and consumers:
        hint = "stop the old consumers: then the sidecar is the next"
        yield Finding(CheckStatus.WARNING, "one consumer gets all messages, and the others wait for its end", hint)
    elif unthrottled := [
        consumer for consumer in consumers if not consumer.get("ack_required") or not consumer.get("prefetch_count")
    ]:
        hint = (
            "give each a prefetch, and let it acknowledge: else it gets a backlog whole, and the sidecar nothing of it"
        )
        yield Finding(CheckStatus.WARNING, f"consumers that take all messages at once: {len(unthrottled)}", hint)


def check_share(queue: QueueInfo, percent: int) -> Finding:
    """How many instances on each side give the sidecars this share. The broker delivers round-robin."""
    old_consumers = sum(consumer.get("consumer_tag") != CONSUMER_TAG for consumer in queue.get("consumer_details", []))
    if has_single_active_consumer(queue) or queue.get("type") == "stream":
        return Finding(CheckStatus.BAD, "its consumers cannot share its messages", "move them all at once")
    if not old_consumers:
        return Finding(
            CheckStatus.WARNING, "it has no old consumer, so the sidecars get all messages", "start one first"
        )
    sidecars = max(1, round(old_consumers * percent / (100 - percent)))
    required_old = max(old_consumers, round(sidecars * (100 - percent) / percent)) if sidecars == 1 else old_consumers
    summary = f"for {sidecars / (sidecars + required_old):.0%} of the messages: {sidecars} with a sidecar beside {required_old} of the old consumers"
    return (
        good_finding(summary)
        if required_old == old_consumers
        else Finding(CheckStatus.WARNING, summary, f"start {required_old - old_consumers} more of the old ones")
    )


def _get_dead_letter_destination(queue: QueueInfo) -> ExternalSource | None:
    """Where the broker sends the messages that a consumer rejects. A queue argument overrides a policy."""
    arguments = dict(as_object(queue.get("effective_policy_definition")))
    arguments |= {name.removeprefix("x-"): value for name, value in as_object(queue.get("arguments")).items()}
    exchange, key = arguments.get("dead-letter-exchange"), arguments.get("dead-letter-routing-key", "")
    if queue.get("type") == "stream" or not (exchange or (exchange == "" and key not in ("", queue["name"]))):
        return None
    return ExternalSource(exchange=exchange, key=key) if exchange else ExternalSource(key)


def has_single_active_consumer(queue: QueueInfo) -> bool:
    return as_object(queue.get("arguments")).get("x-single-active-consumer") is True


def build_sidecar_settings(queue: QueueInfo) -> dict[str, Any]:
    """The settings of a sidecar that consumes the queue."""
    kind = "stream" if queue.get("type") == "stream" else "queue"
    source = ExternalSource(**{kind: queue["name"]})
    subscription: dict[str, Any] = {"from": {kind: queue["name"]}, "path": f"/{default_subscription_name(source)}"}
    if has_single_active_consumer(queue):
        subscription["mode"] = SubscriptionMode.ORDERED.value
    return {"subscribe": [subscription]}


def compute_shares(
    queue: QueueInfo,
    all_queues: Iterable[QueueInfo],
    channels: Iterable[Mapping[str, Any]],
    services: Mapping[str, Any],
) -> list[dict[str, Any]]:
    """The rates of the old consumers and of the sidecars, and their failure rates. `all_queues` and `channels`: all queues
    and channels of the virtual host, with their rates. `services`: from the control API's overview.

    By default RabbitMQ counts per queue and per channel, but not per consumer. A sidecar has one channel for each
    queue. A user without the tag `monitoring` cannot see that channel, and the rates are then unknown.

    An old consumer requeues a failed message. A sidecar moves it to a queue of its own or to its service's dead
    letters, unless a client waits: that client gets the error, and only the sidecar's reports count the failure. The
    reports omit messages that never reached the app, so the larger of the two figures is used.
    """
    consumers = queue.get("consumer_details", [])
    sidecar_channels = {_get_channel_name(item) for item in consumers if item.get("consumer_tag") == CONSUMER_TAG} - {
        ""
    }
    rate_by_channel = {item["name"]: _get_consume_rate(item) for item in channels if "name" in item}
    sidecar_rate = (
        sum(rate_by_channel[item] for item in sidecar_channels) if sidecar_channels <= rate_by_channel.keys() else None
    )
    old_rate = None if sidecar_rate is None else max(0.0, _get_consume_rate(queue) - sidecar_rate)
    total_rate = (sidecar_rate or 0.0) + (old_rate or 0.0)
    publish_rates = {item["name"]: _get_rate(item, "publish") for item in all_queues}
    name = default_subscription_name(ExternalSource(queue["name"]))
    service_by_queue = {
        item: subscription[0]
        for item in publish_rates
        if (subscription := parse_subscription_name(item)) is not None and subscription[1] == name
    }
    topics = {
        version["topic"]
        for service in service_by_queue.values()
        for version in services.get(service, {}).get("versions", ())
        if version["topic"]
    }
    # A version queue gets messages that were forwarded, not failed.
    retry_queues = [
        item for item in service_by_queue if (parsed := parse_subscription_queue(item)) and parsed.major is None
    ]
    dead_letter_queues = [item for item in publish_rates if _get_dead_letter_owner(item) in service_by_queue.values()]
    moved_rate = sum(publish_rates[item] for item in (*retry_queues, *dead_letter_queues))
    versions = [version for service in services.values() for version in service["versions"]]
    reported_rate = sum(version["failedRate"] or 0.0 for version in versions if version["topic"] in topics)
    return [
        {
            "by": label,
            "consumers": sum((item.get("consumer_tag") == CONSUMER_TAG) is is_sidecar for item in consumers),
            "rate": rate,
            "share": rate / total_rate if rate is not None and total_rate else None,
            "failedRate": failed_rate,
        }
        for label, is_sidecar, rate, failed_rate in (
            ("old consumers", False, old_rate, _get_rate(queue, "redeliver")),
            ("sidecars", True, sidecar_rate, max(moved_rate, reported_rate)),
        )
    ]


def _get_dead_letter_owner(queue: str) -> str | None:
    """The service that owns a dead-letter queue; None for any other queue."""
    name = parse_queue_name(queue)
    return parse_topic(name.topic)[0] if name is not None and name.kind == "dead" and name.topic else None


def _get_channel_name(consumer: Mapping[str, Any]) -> str:
    """The channel of a consumer; "" while it opens or closes."""
    return str(as_object(consumer.get("channel_details")).get("name", ""))


def _get_consume_rate(resource: Mapping[str, Any]) -> float:
    """Messages per second that were consumed for good from a queue, or by a channel."""
    return sum(_get_rate(resource, stat) for stat in CONSUMED_STATS)


def _get_rate(resource: Mapping[str, Any], stat: str) -> float:
    return float(as_object(as_object(resource.get("message_stats")).get(f"{stat}_details")).get("rate", 0.0))
