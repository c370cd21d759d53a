"""Route lookups: a caller without a registry snapshot asks the called service for its routing data.

During a registry outage, every instance of a service replies to lookups from its last snapshot (see
`meshq_sidecar.route_responder`). The reply holds the service's record and route policy, so the caller routes
its calls like a sidecar that was running before the outage. A lookup needs only the permission to call the service.
"""

import asyncio
import logging
from contextlib import closing, suppress
from functools import partial

from meshq.aio.tasks import BackgroundTasks
from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.names import Version
from meshq.core.protocol.message import Response
from meshq.core.protocol.topology import CALLS_EXCHANGE, route_lookup_routing_key
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.registry.snapshot_codec import decode_snapshot
from meshq.core.traffic.routing import RouteTable
from meshq.interfaces import Publication, PublishOutcome
from meshq.messaging.request_reply import RequestReplyClient
from meshq.messaging.sender import Sender

logger = logging.getLogger(__name__)

LOOKUP_TIMEOUT_SECONDS = 2.0
"""How long a lookup waits for a reply from an instance that has a snapshot."""
MAX_WAITING_CALLS = 1000
STATUS_FROM_SNAPSHOT, STATUS_OWN_VERSION_ONLY = 200, 203
"""The reply status of an instance with a snapshot, and of one that also started during the outage."""


class RouteLookup:
    """Fetches a service's routing data from its instances, and adds it to `routes`."""

    def __init__(self, sender: Sender, client: RequestReplyClient, tasks: BackgroundTasks, routes: RouteTable) -> None:
        self._sender = sender
        self._client = client
        self._tasks = tasks
        self._routes = routes
        self._lookups: dict[str, asyncio.Task[Problem | None]] = {}
        self._waiting_calls = asyncio.Semaphore(MAX_WAITING_CALLS)

    async def look_up(self, service: str) -> Problem | None:
        """Return the error for the call, or None if the routing data is now known. Concurrent calls share a lookup."""
        if self._waiting_calls.locked():
            return Problem(Code.OVERLOADED, f"{MAX_WAITING_CALLS} calls are already waiting for a route lookup")
        if service not in self._lookups:
            self._lookups[service] = self._tasks.start(self._look_up(service), f"look up the routes of {service}")
            self._lookups[service].add_done_callback(lambda _: self._lookups.pop(service))
        async with self._waiting_calls:
            return await asyncio.shield(self._lookups[service])

    async def _look_up(self, service: str) -> Problem | None:
        find_denial = partial(self._sender.denials.find, CALLS_EXCHANGE, route_lookup_routing_key(service))
        snapshot, majors = (None, {}) if find_denial() else await self._collect_replies(service)
        if snapshot is None and len(majors) == 1:
            logger.warning(
                "no instance of %s has a registry snapshot, so its route policy is unknown; "
                "routing calls to v%d, the only running major version, until the registry is available",
                service,
                *majors,
            )
            snapshot = Snapshot(0, {service: ServiceRecord(service, majors)}, stale=True)
        if snapshot is None:
            reason = "its running major versions have no snapshot either" if majors else "no instance of it replied"
            return find_denial() or Problem(
                Code.UNAVAILABLE,
                f"the version for {service} is unknown: the registry has not responded yet, and {reason}; "
                f"an address with a major version ({service}@{min(majors, default=1)}) needs no registry",
            )
        self._routes.add_lookup_result(service, snapshot)
        return None

    async def _collect_replies(self, service: str) -> tuple[Snapshot | None, dict[int, Version]]:
        """Return the first snapshot that an instance sends, and the major versions of the instances without one."""
        reply_to, lookup_id = self._sender.broker.reply_to, self._sender.random_bytes(16).hex()
        majors: dict[int, Version] = {}
        routing_key, expiration_ms = route_lookup_routing_key(service), round(LOOKUP_TIMEOUT_SECONDS * 1000)
        lookup = Publication(CALLS_EXCHANGE, routing_key, b"", lookup_id, "lookup", reply_to, expiration_ms)
        with suppress(TimeoutError, ProblemError), closing(self._client.expect_replies(lookup_id, service)) as replies:
            async with asyncio.timeout(LOOKUP_TIMEOUT_SECONDS):
                if not reply_to or await self._sender.publisher.publish_once(lookup) is not PublishOutcome.CONFIRMED:
                    return None, majors
                while isinstance(reply := await replies.get(), Response):
                    try:
                        snapshot = decode_snapshot(reply.body).snapshot
                        majors.update(snapshot.services[service].majors)
                        if reply.status == STATUS_FROM_SNAPSHOT:
                            return snapshot, majors
                    except (ValueError, KeyError) as error:
                        logger.warning("ignoring an invalid route lookup reply from %s: %r", reply.served_by, error)
        return None, majors
