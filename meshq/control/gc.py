"""Queues of services that are gone: the registry does not know their version any more.

A version that the registry knows may just be scaled to zero; only `meshq retire` removes it. So nothing is deleted
while the registry may be missing services.

That cannot always be detected: a registry that lost its data learns of running services again, but never of sleeping
ones. Callers of a deleted queue get an error, but a service whose subscription was deleted misses every event silently.
So subscriptions stay unless the request says `?force=true`.
"""

from collections.abc import Sequence
from typing import Any

from meshq.control.errors import InTheWay
from meshq.control.retire import OWN, Retiring
from meshq.core.names import parse_topic
from meshq.core.protocol.topology import QueueName, parse_subscription_queue, read_name, results_service
from meshq.core.registry.instances import Snapshot
from meshq.core.units import counted
from meshq.interfaces import QueueStats


def is_gone(queue: str, name: QueueName, picture: Snapshot) -> bool:
    if (owner := results_service(queue)) is not None:
        return owner not in picture.services
    if (parsed := parse_subscription_queue(queue)) is not None:
        record = picture.services.get(parsed.service)
        return record is None or (parsed.major is not None and parsed.major not in record.majors)
    if name.topic is None or name.kind not in OWN:
        return False
    service, major = parse_topic(name.topic)
    known = picture.services.get(service)
    # An app that only calls out serves no major, but there is a queue for its dead letters.
    return known is None or (major not in known.majors and all(i.version.major != major for i in known.instances))


def find_gone(listed: Sequence[QueueStats], picture: Snapshot) -> list[QueueStats]:
    """Raises InTheWay if the registry does not know all services."""
    named = [(each, name) for each in listed if (name := read_name(each.queue)) is not None]
    gone = [(each, name) for each, name in named if is_gone(each.queue, name, picture)]
    # These consumers prove nothing: operators read dead letters, and an app that only calls out may have just ended.
    used = next((each.queue for each, name in gone if each.consumers and name.kind not in ("dead", "results")), "")
    if used or (gone and not picture.services):
        what = f"does not know the service that consumes {used}" if used else "knows no service at all"
        raise InTheWay(
            f"nothing is deleted, because the registry {what}: look whether MESHQ_REGISTRY_URL and MESHQ_MESH are those of "
            "this broker's mesh"
        )
    # The registry forgets an app that only calls out when it stops. Results of its calls may still come.
    served = {parse_topic(name.topic)[0] for _, name in named if name.kind == "call" and name.topic is not None}
    return [each for each, name in gone if name.kind != "results" or results_service(each.queue) in served]


async def find(retiring: Retiring, *, force: bool) -> list[dict[str, Any]]:
    """Return a row for each orphaned queue. Its `outcome` is the result that `delete` would have."""
    listed = await retiring.every_queue()
    gone = find_gone(listed, await retiring.pictures.complete())  # read after the list, to include new services
    return [_row(each, force) for each in sorted(gone, key=lambda each: each.queue)]


async def delete(retiring: Retiring, queues: Sequence[str], *, force: bool) -> list[dict[str, Any]]:
    """Delete those of `queues` that are orphaned, empty and unused, and return the rows of the orphaned ones."""
    rows = {row["queue"]: row for row in await find(retiring, force=force) if row["queue"] in queues}
    left = await retiring.delete([queue for queue, row in rows.items() if not row["detail"]])
    for queue, reason in left.items():
        rows[queue].update(outcome="kept", detail=reason)
    return list(rows.values())


def _row(figures: QueueStats, force: bool) -> dict[str, Any]:
    name = read_name(figures.queue)
    assert name is not None
    detail = ""
    if figures.ready is None:
        detail = "it may have messages"
    elif there := figures.ready + (figures.in_flight or 0):
        detail = f"it has {counted(there, 'message')}"
    elif figures.consumers:
        detail = f"it has {counted(figures.consumers, 'consumer')}"
    elif name.kind == "event" and not force:
        detail = "it is a subscription, and its service may only sleep: --force deletes it"
    return {
        "queue": figures.queue,
        "topic": name.topic,
        "kind": name.kind,
        "ready": figures.ready,
        "outcome": "kept" if detail else "deleted",
        "detail": detail,
    }
