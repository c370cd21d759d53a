"""Route lookups: a caller without a registry snapshot asks the called service for its routing data.

During a registry outage, every instance of a service replies to lookups from its last snapshot (see
`meshq_sidecar.route_responder`). The reply holds the service's record and route policy, so the caller routes
its calls like a sidecar that was running before the outage. A lookup needs only the permission to call the service.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from meshq.core.errors import Code, Problem
from meshq.core.names import Version
from meshq.core.protocol.message import ErrorReply, Response
from meshq.core.protocol.topology import CALLS_EXCHANGE, route_lookup_routing_key
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.registry.snapshot_codec import decode_snapshot
from meshq.interfaces import Publication, PublishOutcome
from meshq.messaging.pending_calls import CallTableFullError
from meshq.messaging.request_reply import RequestReplyClient
from meshq.messaging.sender import Sender
from meshq.tasks import BackgroundTasks, call_logging_errors, wait_for_event

logger = logging.getLogger(__name__)

LOOKUP_TIMEOUT_SECONDS = 2.0
"""How long a lookup waits for a reply from an instance that has a snapshot."""
MAX_WAITING_CALLS = 1000
STATUS_FROM_SNAPSHOT, STATUS_OWN_VERSION_ONLY = 200, 203
"""The reply status of an instance with a snapshot, and of one that also started during the outage."""

LookupCallback = Callable[[Problem | None], None]
"""Receives the error for the waiting call, or None if the service's routing data is now known."""


class RouteLookup:
    """Fetches a service's routing data from its instances. Concurrent calls to a service share one lookup.

    Args:
        sender: The identity and connections of this instance.
        client: Receives and authenticates the replies.
        tasks: Runs the lookups.
        on_found: Called with the service's name and a snapshot that describes it.
    """

    def __init__(
        self,
        sender: Sender,
        client: RequestReplyClient,
        tasks: BackgroundTasks,
        on_found: Callable[[str, Snapshot], None],
    ) -> None:
        self._sender = sender
        self._client = client
        self._tasks = tasks
        self._on_found = on_found
        self._callbacks_by_service: dict[str, list[LookupCallback]] = {}

    def start(self, service: str, on_done: LookupCallback) -> None:
        """Look up `service`, and call `on_done` exactly once, possibly before this method returns."""
        if sum(map(len, self._callbacks_by_service.values())) >= MAX_WAITING_CALLS:
            on_done(Problem(Code.OVERLOADED, f"{MAX_WAITING_CALLS} calls are already waiting for a route lookup"))
        elif service in self._callbacks_by_service:
            self._callbacks_by_service[service].append(on_done)
        else:
            self._callbacks_by_service[service] = [on_done]
            self._tasks.start(self._look_up(service), f"look up the routes of {service}")

    async def _look_up(self, service: str) -> None:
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
        problem = None
        if snapshot is None:
            reason = "its running major versions have no snapshot either" if majors else "no instance of it replied"
            problem = find_denial() or Problem(
                Code.UNAVAILABLE,
                f"the version for {service} is unknown: the registry has not responded yet, and {reason}; "
                f"an address with a major version ({service}@{min(majors, default=1)}) needs no registry",
            )
        else:
            self._on_found(service, snapshot)
        for on_done in self._callbacks_by_service.pop(service):
            call_logging_errors(on_done, problem)

    async def _collect_replies(self, service: str) -> tuple[Snapshot | None, dict[int, Version]]:
        """Return the first snapshot that an instance sends, and the major versions of the instances without one."""
        broker, lookup_id = self._sender.broker, self._sender.random_bytes(16).hex()
        snapshot: Snapshot | None = None
        majors: dict[int, Version] = {}
        done_event = asyncio.Event()

        def on_reply(reply: Response | ErrorReply | None) -> None:
            nonlocal snapshot
            if not isinstance(reply, Response):
                return
            try:
                received_snapshot = decode_snapshot(reply.body).snapshot
                record = received_snapshot.services[service]
            except (ValueError, KeyError) as error:
                logger.warning("ignoring an invalid route lookup reply from %s: %r", reply.served_by, error)
            else:
                if reply.status == STATUS_FROM_SNAPSHOT:
                    snapshot = received_snapshot
                    done_event.set()
                    return
                majors.update(record.majors)
            self._client.expect_reply(lookup_id, service, LOOKUP_TIMEOUT_SECONDS, on_reply)

        def on_outcome(outcome: PublishOutcome) -> None:
            if outcome is not PublishOutcome.CONFIRMED:
                done_event.set()

        if not broker.reply_to:
            return None, {}
        try:
            self._client.expect_reply(lookup_id, service, LOOKUP_TIMEOUT_SECONDS, on_reply)
        except CallTableFullError:
            return None, {}
        routing_key, expiration_ms = route_lookup_routing_key(service), round(LOOKUP_TIMEOUT_SECONDS * 1000)
        broker.publish(
            Publication(CALLS_EXCHANGE, routing_key, b"", lookup_id, "lookup", broker.reply_to, expiration_ms),
            on_outcome,
        )
        await wait_for_event(done_event, LOOKUP_TIMEOUT_SECONDS)
        self._client.cancel_expected_reply(lookup_id)
        return snapshot, majors
