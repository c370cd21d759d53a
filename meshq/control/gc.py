"""Queues of services that are gone: the registry does not know their version any more.

A version that the registry knows may just be scaled to zero; only `meshq retire` removes it. So nothing is deleted
while the registry may be missing services.

That cannot always be detected: a registry that lost its data learns of running services again, but never of sleeping
ones. Callers of a deleted queue get an error, but a service whose subscription was deleted misses every event silently.
So subscriptions stay unless the request says `?force=true`.
"""

from collections.abc import Sequence
from typing import Any

from meshq.control.errors import ConflictError
from meshq.control.retire import VERSION_QUEUE_KINDS, VersionRetirer
from meshq.core.names import parse_topic
from meshq.core.protocol.topology import QueueName, parse_queue_name, parse_results_service, parse_subscription_queue
from meshq.core.registry.instances import Snapshot
from meshq.core.units import pluralize
from meshq.interfaces import QueueStats


def is_orphaned(queue: str, name: QueueName, snapshot: Snapshot) -> bool:
    if (owner := parse_results_service(queue)) is not None:
        return owner not in snapshot.services
    if (parsed := parse_subscription_queue(queue)) is not None:
        record = snapshot.services.get(parsed.service)
        return record is None or (parsed.major is not None and parsed.major not in record.majors)
    if name.topic is None or name.kind not in VERSION_QUEUE_KINDS:
        return False
    service, major = parse_topic(name.topic)
    service_record = snapshot.services.get(service)
    # An app that only calls out serves no major, but there is a queue for its dead letters.
    return service_record is None or (
        major not in service_record.majors and all(i.version.major != major for i in service_record.instances)
    )


def select_orphans(all_queues: Sequence[QueueStats], snapshot: Snapshot) -> list[QueueStats]:
    """Raises ConflictError if the registry does not know all services."""
    named = [(stats, name) for stats in all_queues if (name := parse_queue_name(stats.queue)) is not None]
    orphans = [(stats, name) for stats, name in named if is_orphaned(stats.queue, name, snapshot)]
    # These consumers prove nothing: operators read dead letters, and an app that only calls out may have just ended.
    consumed_queue = next(
        (stats.queue for stats, name in orphans if stats.consumers and name.kind not in ("dead", "results")), ""
    )
    if consumed_queue or (orphans and not snapshot.services):
        reason = (
            f"does not know the service that consumes {consumed_queue}" if consumed_queue else "knows no service at all"
        )
        raise ConflictError(
            f"nothing is deleted, because the registry {reason}: look whether MESHQ_REGISTRY_URL and MESHQ_MESH are those of "
            "this broker's mesh"
        )
    # The registry forgets an app that only calls out when it stops. Results of its calls may still come.
    served_services = {
        parse_topic(name.topic)[0] for _, name in named if name.kind == "call" and name.topic is not None
    }
    return [
        stats
        for stats, name in orphans
        if name.kind != "results" or parse_results_service(stats.queue) in served_services
    ]


async def find_orphans(retirer: VersionRetirer, *, force: bool) -> list[dict[str, Any]]:
    """Return a row for each orphaned queue. Its `outcome` is the result that `delete` would have."""
    all_queues = await retirer.require_queue_list()
    orphans = select_orphans(
        all_queues, await retirer.registry_cache.fetch_complete()
    )  # read after the list, to include new services
    return [_orphan_row(stats, force) for stats in sorted(orphans, key=lambda stats: stats.queue)]


async def delete_orphans(retirer: VersionRetirer, queues: Sequence[str], *, force: bool) -> list[dict[str, Any]]:
    """Delete those of `queues` that are orphaned, empty and unused, and return the rows of the orphaned ones."""
    rows = {row["queue"]: row for row in await find_orphans(retirer, force=force) if row["queue"] in queues}
    undeleted = await retirer.delete_queues([queue for queue, row in rows.items() if not row["detail"]])
    for queue, reason in undeleted.items():
        rows[queue].update(outcome="kept", detail=reason)
    return list(rows.values())


def _orphan_row(stats: QueueStats, force: bool) -> dict[str, Any]:
    name = parse_queue_name(stats.queue)
    assert name is not None
    detail = ""
    if stats.ready is None:
        detail = "it may have messages"
    elif message_count := stats.ready + (stats.in_flight or 0):
        detail = f"it has {pluralize(message_count, 'message')}"
    elif stats.consumers:
        detail = f"it has {pluralize(stats.consumers, 'consumer')}"
    elif name.kind == "event" and not force:
        detail = "it is a subscription, and its service may only sleep: --force deletes it"
    return {
        "queue": stats.queue,
        "topic": name.topic,
        "kind": name.kind,
        "ready": stats.ready,
        "outcome": "kept" if detail else "deleted",
        "detail": detail,
    }
