"""Route lookups: a sidecar without a registry snapshot requests a service's record, route policy and pauses.

During a registry outage, that service's instances and the control plane reply from their last snapshots. A sidecar
looks up the services that it calls, and its own. A lookup needs only the permission to call the service.
Instances also reply while they hold a route policy that the registry has lost.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable
from contextlib import closing, suppress

from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.protocol.declarations import route_lookup_topology
from meshq.core.protocol.message import Response
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import CALLS_EXCHANGE, REPLIES_EXCHANGE, parse_reply_service, route_lookup_routing_key
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.snapshot_codec import decode_snapshot, encode_snapshot
from meshq.core.traffic.routing import RouteTable
from meshq.interfaces import Delivery, Publication, PublishOutcome
from meshq.messaging.calls.client import RequestReplyClient
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks, wait_for_event

logger = logging.getLogger(__name__)

LOOKUP_TIMEOUT_SECONDS = 2.0
MAX_WAITING_CALLS = 1000
MIN_OUTAGE_SECONDS = 10.0
"""How long the registry must be unavailable before the lookup queue is declared.

If the registry failed together with a broker node, a declaration would stall until the queues have new leaders. The
delay is below the 20 s for which a new pod's app waits for the registry.
"""
PREFETCH = 16


class RouteLookup:
    """Fetches a service's routing data, and adds it to `routes`."""

    def __init__(self, sender: Sender, client: RequestReplyClient, tasks: BackgroundTasks, routes: RouteTable) -> None:
        self._sender = sender
        self._client = client
        self._tasks = tasks
        self._routes = routes
        self._lookups: dict[str, asyncio.Task[Problem | None]] = {}
        self._waiting_call_limit = asyncio.Semaphore(MAX_WAITING_CALLS)

    async def look_up(self, service: str) -> Problem | None:
        """Return the error for the call, or None if the routing data is now known. Concurrent calls share a lookup."""
        if self._waiting_call_limit.locked():
            return Problem(Code.OVERLOADED, f"{MAX_WAITING_CALLS} calls are already waiting for a route lookup")
        if service not in self._lookups:
            self._lookups[service] = self._tasks.start(self._fetch_routes(service), f"look up the routes of {service}")
            self._lookups[service].add_done_callback(lambda _: self._lookups.pop(service))
        async with self._waiting_call_limit:
            return await asyncio.shield(self._lookups[service])

    async def _fetch_routes(self, service: str) -> Problem | None:
        snapshot = await fetch_snapshot(self._sender, self._client, service)
        if snapshot is None or service not in snapshot.services:
            if denial := self._sender.denials.find(CALLS_EXCHANGE, route_lookup_routing_key(service)):
                return denial
            return Problem(
                Code.UNAVAILABLE,
                f"the version for {service} is unknown: the registry has not responded yet, and neither its instances "
                f"nor the control plane sent its routes; an address with a major version ({service}@1) needs no registry",
            )
        self._routes.add_lookup_result(service, snapshot)
        return None


async def fetch_snapshot(sender: Sender, client: RequestReplyClient, service: str) -> Snapshot | None:
    """Send a route lookup, and return the first reply: a snapshot that is limited to `service`."""
    reply_to = sender.broker.reply_to
    lookup_id = sender.random_bytes(16).hex()
    routing_key = route_lookup_routing_key(service)
    expiration_ms = round(LOOKUP_TIMEOUT_SECONDS * 1000)
    lookup = Publication(
        exchange=CALLS_EXCHANGE,
        routing_key=routing_key,
        body=b"",
        message_id=lookup_id,
        kind="lookup",
        reply_to=reply_to,
        expiration_ms=expiration_ms,
    )
    with suppress(TimeoutError, ProblemError), closing(client.inbox.expect_replies(lookup_id, service)) as replies:
        async with asyncio.timeout(LOOKUP_TIMEOUT_SECONDS):
            if not reply_to or await sender.publisher.publish_once(lookup) is not PublishOutcome.CONFIRMED:
                return None
            while isinstance(reply := await replies.get(), Response):
                try:
                    return decode_snapshot(reply.body).snapshot
                except ValueError as error:
                    logger.warning("ignoring an invalid route lookup reply from %s: %r", reply.served_by, error)
    return None


async def reply_to_lookups(
    sender: Sender, get_snapshot: Callable[[], Snapshot], available: asyncio.Event, unavailable: asyncio.Event
) -> None:
    """Reply to route lookups while the registry is unavailable. The queue for them exists only during that time."""
    broker = sender.broker
    while True:
        await unavailable.wait()
        if await wait_for_event(available, MIN_OUTAGE_SECONDS):
            continue  # the outage was short
        topology = route_lookup_topology(sender.service, sender.instance, secrets.token_hex(4))
        await broker.declare(topology)
        consumer = broker.subscribe(
            topology.queues[0].name, PREFETCH, lambda lookup: _reply(sender, get_snapshot(), lookup)
        )
        await available.wait()
        consumer.cancel()
        await broker.undeclare(topology)


def _reply(sender: Sender, snapshot: Snapshot, lookup: Delivery) -> None:
    lookup.ack()
    _, routing_key = lookup.published_to
    service, _, _ = routing_key.partition(".")
    reply_to = lookup.reply_to
    caller = parse_reply_service(reply_to)
    # The reply address must belong to the authenticated sender. Otherwise a caller could use this service's broker
    # permissions to publish to another service. That can be checked only if broker users are named after services.
    can_authenticate = sender.broker.user == sender.service
    is_own_address = caller == lookup.user_id or not can_authenticate
    may_reply = caller and is_own_address and sender.denials.find(REPLIES_EXCHANGE, reply_to) is None
    if snapshot is EMPTY_SNAPSHOT or not may_reply:
        return
    body = encode_snapshot(snapshot.select_service(service), sender.clock.mesh_ms())
    reply = encode(
        Response(
            id=lookup.message_id, status=200, headers=[], body=body, served_by=f"{sender.service}/{sender.instance}"
        )
    )
    sender.broker.send(
        Publication(
            exchange=REPLIES_EXCHANGE, routing_key=reply_to, body=reply, message_id=lookup.message_id, kind="reply"
        )
    )
