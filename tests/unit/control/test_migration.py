"""`meshq migrate`: from what RabbitMQ's management API says of a queue to sentences, settings and shares."""

from typing import Any

import pytest

from meshq.control.migration import of_queue, of_share, settings, shares
from meshq.core.diagnostics.findings import Health
from meshq.core.protocol import topology
from meshq.core.subscriptions.parser import parse


def consumer(channel: str, tag: str = "ctag1", prefetch: int = 10, *, acks: bool = True) -> dict[str, Any]:
    return {
        "channel_details": {"name": channel},
        "consumer_tag": tag,
        "prefetch_count": prefetch,
        "ack_required": acks,
    }


def queue(*consumers: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"name": "invoices", "type": "classic", "messages": 7, "consumer_details": list(consumers), **more}


SINGLE = {"arguments": {"x-single-active-consumer": True}}


@pytest.mark.parametrize(
    ("found", "health", "says"),
    [
        (queue(consumer("a")), Health.GOOD, "messages in it: 7; consumers: 1"),
        (queue(exclusive=True), Health.BAD, "only the connection that declared it"),
        (queue(auto_delete=True), Health.WARNING, "the broker deletes it"),
        (queue(consumer("a"), **SINGLE), Health.WARNING, "one consumer gets all messages"),
        (queue(consumer("a"), consumer("b", prefetch=0)), Health.WARNING, "take all messages at once: 1"),
        (queue(consumer("a", acks=False)), Health.WARNING, "take all messages at once: 1"),
    ],
)
def test_whether_a_sidecar_can_take_from_it(found: dict[str, Any], health: Health, says: str) -> None:
    *_, last = of_queue(found)
    assert last.health is health
    assert says in last.what


@pytest.mark.parametrize(
    ("arguments", "policy", "place"),
    [
        ({"x-dead-letter-exchange": "dead"}, {}, '{"exchange": "dead"}'),
        ({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}, {}, '{"queue": "failed"}'),
        (
            {"x-dead-letter-exchange": "a"},
            {"dead-letter-exchange": "b", "dead-letter-routing-key": "k"},
            '{"exchange": "a", "key": "k"}',
        ),
        ({"x-dead-letter-exchange": ""}, {}, ""),
    ],
)
def test_the_setting_for_its_dead_letters_is_named(
    arguments: dict[str, str], policy: dict[str, str], place: str
) -> None:
    *_, last = of_queue(queue(arguments=arguments, effective_policy_definition=policy))
    assert last.what.partition("add deadLetters: ")[2] == place


@pytest.mark.parametrize(
    ("old", "percent", "says", "hint"),
    [
        (3, 25, "for 25% of the messages: 1 with a sidecar beside 3 of", ""),
        (3, 10, "for 10% of the messages: 1 with a sidecar beside 9 of", "start 6 more of the old ones"),
        (2, 80, "for 80% of the messages: 8 with a sidecar beside 2 of", ""),
        (0, 50, "the sidecars get all messages", "start one first"),
    ],
)
def test_how_many_instances_give_a_share(old: int, percent: int, says: str, hint: str) -> None:
    found = of_share(queue(consumer("sidecar", "meshq"), *[consumer("old")] * old), percent)
    assert (says in found.what, found.hint) == (True, hint)
    assert of_share(queue(consumer("old"), **SINGLE), percent).health is Health.BAD


def test_its_settings_are_ones_that_a_sidecar_takes() -> None:
    (shared,) = settings(queue())["subscribe"]
    assert parse(shared).as_json() == {"name": "invoices", "mode": "shared", **shared}
    assert settings(queue(**SINGLE))["subscribe"][0]["mode"] == "ordered"
    assert settings(queue(type="stream"))["subscribe"][0]["from"] == {"stream": "invoices"}


def test_who_takes_how_much_and_how_much_of_it_fails() -> None:
    def rates(name: str, **by_way: float) -> dict[str, Any]:
        return {"name": name, "message_stats": {f"{way}_details": {"rate": rate} for way, rate in by_way.items()}}

    found = queue(
        consumer("old 1"),
        consumer("old 2", acks=False),
        consumer("sidecar", "meshq"),
        **rates("invoices", ack=4.0, deliver_no_ack=4.0, redeliver=0.5),
    )
    retries = topology.subscription_queue("billing", "invoices", "queue invoices")
    own = (retries, topology.version_queue(retries, 2), "meshq.billing.v1.dead", "meshq.orders.v1.dead")
    listed = [*(rates(name, publish=0.25) for name in own), {"name": "invoices"}]
    channels = [rates("old 1", ack=100.0), rates("sidecar", ack=2.0)]
    old, sidecars = shares(found, listed, channels, {})
    assert old == {"by": "old consumers", "consumers": 2, "rate": 6.0, "share": 0.75, "failedRate": 0.5}
    assert sidecars == {"by": "sidecars", "consumers": 1, "rate": 2.0, "share": 0.25, "failedRate": 0.5}
    versions = [{"topic": "billing.v1", "failedRate": rate} for rate in (None, 0.75)]
    answered = {"billing": {"versions": versions}, "orders": {"versions": [{"topic": "orders.v1", "failedRate": 9.0}]}}
    assert shares(found, listed, channels, answered)[1]["failedRate"] == 0.75, "clients that wait got these errors"
    assert [each["share"] for each in shares(queue(), [], [], {})] == [None, None]
    assert [each["rate"] for each in shares(found, listed, [], {})] == [None, None], (
        "this user does not see the channels of others"
    )


def test_a_channel_that_opens_or_closes_has_no_details() -> None:
    """An old consumer goes while the sidecar comes: this is when people watch."""
    unknown: dict[str, Any] = {"channel_details": []}
    stats = {"ack_details": {"rate": 2.0}}
    found = queue(consumer("old") | unknown, consumer("new", "meshq") | unknown, message_stats=stats)
    old, sidecars = shares(found, [], [], {})
    assert (old["consumers"], old["rate"]) == (1, 2.0)
    assert (sidecars["consumers"], sidecars["rate"]) == (1, 0.0)


@pytest.mark.parametrize("stats", [[], {"publish_details": []}])
def test_statistics_that_rabbitmq_encodes_as_an_empty_list_are_zero(stats: Any) -> None:
    idle = queue(consumer("old"), message_stats=stats)
    old, sidecars = shares(idle, [idle], [{"name": "old", "message_stats": stats}], {})
    assert (old["rate"], sidecars["failedRate"]) == (0.0, 0.0)
