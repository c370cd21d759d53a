"""Replies to route lookups during a registry outage (see `meshq.messaging.route_lookup`)."""

import asyncio
import secrets

from meshq.aio.tasks import wait_for_event
from meshq.core.protocol.declarations import route_lookup_topology
from meshq.core.protocol.message import Response
from meshq.core.protocol.message_codec import encode_response
from meshq.core.protocol.topology import REPLIES_EXCHANGE, parse_reply_service
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.registry.snapshot_codec import encode_snapshot
from meshq.interfaces import Delivery, Publication
from meshq.messaging.route_lookup import STATUS_FROM_SNAPSHOT, STATUS_OWN_VERSION_ONLY
from meshq.messaging.sender import Sender
from meshq_sidecar.inbound.identity import InstanceIdentity
from meshq_sidecar.membership.watcher import RegistryWatcher

MIN_OUTAGE_SECONDS = 10.0
"""How long the registry must be unavailable before the lookup queue is declared.

If the registry failed together with a broker node, a declaration would stall until the queues have new leaders. The
delay is below the 20 s for which a new pod's app waits for the registry.
"""
PREFETCH = 16


class RouteResponder:
    """Sends this service's record and route policy to callers that have no registry snapshot.

    The queue for lookups exists only during an outage, so it costs nothing otherwise.
    """

    def __init__(self, sender: Sender, watcher: RegistryWatcher, identity: InstanceIdentity) -> None:
        self._sender = sender
        self._watcher = watcher
        self._identity = identity

    async def run(self, serving_event: asyncio.Event) -> None:
        """Reply to lookups during each outage, once `serving_event` shows that the app receives calls."""
        await serving_event.wait()
        broker = self._sender.broker
        while True:
            await self._watcher.unavailable_event.wait()
            if await wait_for_event(self._watcher.available_event, MIN_OUTAGE_SECONDS):
                continue
            topology = route_lookup_topology(self._identity.service, self._identity.instance, secrets.token_hex(4))
            await broker.declare(topology)
            consumer = broker.subscribe(topology.queues[0].name, PREFETCH, self._on_lookup)
            await self._watcher.available_event.wait()
            consumer.cancel()
            await broker.undeclare(topology)

    def _on_lookup(self, delivery: Delivery) -> None:
        delivery.ack()
        sender, service, reply_to = self._sender, self._identity.service, delivery.reply_to
        caller = parse_reply_service(reply_to)
        # Otherwise a caller could use this service's broker permissions to publish to another service.
        is_own_address = caller == delivery.user_id or sender.broker.user != service
        if not (caller and is_own_address) or sender.denials.find(REPLIES_EXCHANGE, reply_to):
            return
        snapshot, version = self._watcher.snapshot, self._identity.version
        status, record = STATUS_FROM_SNAPSHOT, snapshot.services.get(service)
        if record is None or not record.majors:
            status, record = STATUS_OWN_VERSION_ONLY, ServiceRecord(service, {version.major: version})
        policies = {name: policy for name, policy in snapshot.policies.items() if name == service}
        body = encode_snapshot(Snapshot(0, {service: record}, policies=policies), sender.clock.mesh_ms())
        reply = encode_response(Response(delivery.message_id, status, [], body, str(self._identity)))
        sender.broker.send(Publication(REPLIES_EXCHANGE, reply_to, reply, delivery.message_id, "reply"))
