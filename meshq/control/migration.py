"""Interprets the management API's data on an existing queue, for `meshq migrate`: whether a sidecar can consume the
queue, and how its messages are shared between the old consumers and the sidecars."""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from meshq.core.acl.definitions import as_object
from meshq.core.diagnostics.findings import Finding, Health, good
from meshq.core.names import parse_topic
from meshq.core.protocol.topology import CONSUMER, parse_subscription_queue, read_name, subscription_of
from meshq.core.subscriptions.model import Existing, Mode
from meshq.core.subscriptions.parser import name_of

Queue = Mapping[str, Any]
"""The response of `GET /api/queues/<vhost>/<name>`."""
TAKEN = ("ack", "deliver_no_ack")
"""The statistics that count messages consumed for good."""


def of_queue(queue: Queue) -> Iterator[Finding]:
    """Checks whether a sidecar can consume the queue."""
    consumers = queue.get("consumer_details", [])
    if queue.get("exclusive"):
        hint = 'name the exchange that it is bound to, as in from: {exchange: shop, key: "order.#"}'
        yield Finding(Health.BAD, "only the connection that declared it can take from it", hint)
        return
    yield good(f"messages in it: {queue.get('messages', 'unknown')}; consumers: {len(consumers)}")
    if (place := _dead_letters(queue)) is not None:
        setting = f"deadLetters: {json.dumps(place.as_json())}"
        yield good(
            f"it has a dead-letter exchange; if that never leads back here, the sidecar can use it: add {setting}"
        )
    if queue.get("auto_delete"):
        hint = "have it declared without auto_delete, or name the exchange that it is bound to"
        yield Finding(Health.WARNING, "the broker deletes it, with its messages, when nobody consumes it", hint)
    if is_single(queue) and consumers:
        hint = "stop the old consumers: then the sidecar is the next"
        yield Finding(Health.WARNING, "one consumer gets all messages, and the others wait for its end", hint)
    elif greedy := [each for each in consumers if not each.get("ack_required") or not each.get("prefetch_count")]:
        hint = (
            "give each a prefetch, and let it acknowledge: else it gets a backlog whole, and the sidecar nothing of it"
        )
        yield Finding(Health.WARNING, f"consumers that take all messages at once: {len(greedy)}", hint)


def of_share(queue: Queue, percent: int) -> Finding:
    """How many instances on each side give the sidecars this share. The broker delivers round-robin."""
    old = sum(each.get("consumer_tag") != CONSUMER for each in queue.get("consumer_details", []))
    if is_single(queue) or queue.get("type") == "stream":
        return Finding(Health.BAD, "its consumers cannot share its messages", "move them all at once")
    if not old:
        return Finding(Health.WARNING, "it has no old consumer, so the sidecars get all messages", "start one first")
    sidecars = max(1, round(old * percent / (100 - percent)))
    enough = max(old, round(sidecars * (100 - percent) / percent)) if sidecars == 1 else old
    what = f"for {sidecars / (sidecars + enough):.0%} of the messages: {sidecars} with a sidecar beside {enough} of the old consumers"
    return good(what) if enough == old else Finding(Health.WARNING, what, f"start {enough - old} more of the old ones")


def _dead_letters(queue: Queue) -> Existing | None:
    """Where the broker sends the messages that a consumer rejects. A queue argument overrides a policy."""
    said = dict(as_object(queue.get("effective_policy_definition")))
    said |= {name.removeprefix("x-"): value for name, value in as_object(queue.get("arguments")).items()}
    exchange, key = said.get("dead-letter-exchange"), said.get("dead-letter-routing-key", "")
    if queue.get("type") == "stream" or not (exchange or (exchange == "" and key not in ("", queue["name"]))):
        return None
    return Existing(exchange=exchange, key=key) if exchange else Existing(key)


def is_single(queue: Queue) -> bool:
    return as_object(queue.get("arguments")).get("x-single-active-consumer") is True


def settings(queue: Queue) -> dict[str, Any]:
    """The settings of a sidecar that consumes the queue."""
    kind = "stream" if queue.get("type") == "stream" else "queue"
    existing = Existing(**{kind: queue["name"]})
    wanted: dict[str, Any] = {"from": {kind: queue["name"]}, "path": f"/{name_of(existing)}"}
    if is_single(queue):
        wanted["mode"] = Mode.ORDERED.value
    return {"subscribe": [wanted]}


def shares(
    queue: Queue, listed: Iterable[Queue], channels: Iterable[Mapping[str, Any]], services: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """The rates of the old consumers and of the sidecars, and their failure rates. `listed` and `channels`: all queues
    and channels of the virtual host, with their rates. `services`: from the control API's overview.

    By default RabbitMQ counts per queue and per channel, but not per consumer. A sidecar has one channel for each
    queue. A user without the tag `monitoring` cannot see that channel, and the rates are then unknown.

    An old consumer requeues a failed message. A sidecar moves it to a queue of its own or to its service's dead
    letters, unless a client waits: that client gets the error, and only the sidecar's reports count the failure. The
    reports omit messages that never reached the app, so the larger of the two figures is used.
    """
    consumers = queue.get("consumer_details", [])
    ours = {_channel(each) for each in consumers if each.get("consumer_tag") == CONSUMER} - {""}
    taken = {each["name"]: _taken(each) for each in channels if "name" in each}
    by_sidecars = sum(taken[each] for each in ours) if ours <= taken.keys() else None
    by_old = None if by_sidecars is None else max(0.0, _taken(queue) - by_sidecars)
    both = (by_sidecars or 0.0) + (by_old or 0.0)
    there = {each["name"]: _rate(each, "publish") for each in listed}
    name = name_of(Existing(queue["name"]))
    own = {each: of[0] for each in there if (of := subscription_of(each)) is not None and of[1] == name}
    topics = {
        version["topic"]
        for service in own.values()
        for version in services.get(service, {}).get("versions", ())
        if version["topic"]
    }
    # A version queue gets messages that were forwarded, not failed.
    retries = [each for each in own if (parsed := parse_subscription_queue(each)) and parsed.major is None]
    dead = [each for each in there if _dead_letter_service(each) in own.values()]
    moved = sum(there[each] for each in (*retries, *dead))
    versions = [version for service in services.values() for version in service["versions"]]
    reported = sum(version["failedRate"] or 0.0 for version in versions if version["topic"] in topics)
    return [
        {
            "by": by,
            "consumers": sum((each.get("consumer_tag") == CONSUMER) is sidecar for each in consumers),
            "rate": rate,
            "share": rate / both if rate is not None and both else None,
            "failedRate": wrong,
        }
        for by, sidecar, rate, wrong in (
            ("old consumers", False, by_old, _rate(queue, "redeliver")),
            ("sidecars", True, by_sidecars, max(moved, reported)),
        )
    ]


def _dead_letter_service(queue: str) -> str | None:
    """The service that owns a dead-letter queue; None for any other queue."""
    name = read_name(queue)
    return parse_topic(name.topic)[0] if name is not None and name.kind == "dead" and name.topic else None


def _channel(of: Mapping[str, Any]) -> str:
    """The channel of a consumer; "" while it opens or closes."""
    return str(as_object(of.get("channel_details")).get("name", ""))


def _taken(of: Mapping[str, Any]) -> float:
    """Messages per second that were consumed for good from a queue, or by a channel."""
    return sum(_rate(of, way) for way in TAKEN)


def _rate(of: Mapping[str, Any], what: str) -> float:
    return float(as_object(as_object(of.get("message_stats")).get(f"{what}_details")).get("rate", 0.0))
