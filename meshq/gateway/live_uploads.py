"""Limits the live uploads to each service, so that slow clients cannot occupy all of its concurrency.

A live upload is a request body that could be buffered, but is streamed because it arrives slowly. It occupies the app
for as long as its client likes. Beyond the limit, the gateway buffers such bodies, as nginx does with all of them.
"""

from collections.abc import Collection
from weakref import WeakValueDictionary

from meshq.core.registry.instances import LIVE_STATES
from meshq.core.streams import BodyStream
from meshq.gateway.slots import Slots
from meshq.messaging.sender import Sender

DEFAULT_MAX_LIVE_UPLOADS = 8


class LiveUploads:
    """Counts the live uploads per service and client."""

    def __init__(self, sender: Sender) -> None:
        self.configured_limit: int | None = None
        """The configured `limits.liveUploads`. If None, the limit follows from each service's concurrency."""
        self._sender = sender
        self._slots_by_service = WeakValueDictionary[str, Slots]()
        """A service's entry disappears when no upload refers to it."""

    def admit(self, upload: BodyStream, services: Collection[str], client_id: str) -> bool:
        """Reserve a slot at each of `services` until `upload` ends, and return whether that succeeded."""
        pools = [self._slots_by_service.setdefault(service, Slots(limit=0)) for service in services]
        for service, slots in zip(services, pools, strict=True):
            slots.limit = self._get_limit(service)
            if slots.limit == 0 or not slots.has_free_slot(client_id):
                self._sender.metrics.count("live_upload_buffered")
                return False

        def release(_: BodyStream) -> None:
            for slots in pools:
                slots.release(client_id)

        for slots in pools:
            slots.take(client_id)
        upload.add_done_callback(release)
        return True

    def _get_limit(self, service: str) -> int:
        if self.configured_limit is not None:
            return self.configured_limit
        record = self._sender.snapshots.snapshot.services.get(service)
        instances = () if record is None else record.instances
        concurrency = sum(instance.load.capacity for instance in instances if instance.state in LIVE_STATES)
        return min(DEFAULT_MAX_LIVE_UPLOADS, concurrency // 2) if concurrency else DEFAULT_MAX_LIVE_UPLOADS
