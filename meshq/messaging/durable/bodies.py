"""Stores a large body on the sender's side: it goes to the object store, and its message carries a reference.

A *layer* is a middleware function: it gets a message and `inner`, the next handler. This one deletes the object again
if the message is certain not to be delivered. See docs/internals/stored-bodies.md.
"""

import asyncio

from msgspec.structs import replace

from meshq.core.delivery.blob_keys import MIRRORED_SUFFIX, BlobKey, BlobKind
from meshq.core.errors import ProblemError
from meshq.core.http.streams import BodyStream
from meshq.core.traffic.message_size import fits_broker_limit
from meshq.messaging.durable.send import PendingLimit
from meshq.messaging.message import Acceptance, DurableMessage, SendDurable
from meshq.messaging.sender import Sender
from meshq.runtime.key_locks import KeyLocks


class StoreLargeBody:
    """A layer that moves a body to the object store if it exceeds MESHQ_MAX_BODY or the broker's limit."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._body_store = sender.body_store
        self._pending = PendingLimit("the object store")
        self._key_locks = KeyLocks()

    async def __call__(self, inner: SendDurable, message: DurableMessage) -> Acceptance:
        request = message.request
        stream = message.stream
        blob = None
        body = request.body or b""
        if not fits_broker_limit(len(body), self._sender.broker.max_message_bytes):
            stream = BodyStream.from_bytes(body)
        if stream is not None or request.key:  # a small message must not overtake an upload with its ordering key
            size_bytes = len(body) if stream is None else stream.buffered_bytes
            lock_key = (message.topic, request.key) if request.key else None
            deadline = asyncio.get_running_loop().time() + message.wait.seconds
            with self._pending.reserve(size_bytes):
                async with self._key_locks.hold(lock_key):
                    if stream is not None:
                        key = self._make_key(message)
                        blob = await self._body_store.upload(key, stream, deadline, message.wait.disconnected)
        if blob is None:
            return await inner(message)
        # The time of acceptance is reset, so that the upload is not measured as time spent in the queue.
        request = replace(request, body=None).with_delivery(blob=blob, accepted_ms=self._sender.clock.mesh_ms())
        try:
            acceptance = await inner(replace(message, request=request, stream=None))
        except ProblemError as error:
            if not error.problem.may_be_delivered:
                self._body_store.delete_soon(blob.key)
            raise
        if acceptance is Acceptance.UNROUTABLE:
            self._body_store.delete_soon(blob.key)
        return acceptance

    def _make_key(self, message: DurableMessage) -> BlobKey:
        """Return the object's key, whose last part is a secret token."""
        if message.request.event:
            return self._body_store.make_key(BlobKind.EVENT, message.topic, message.request.id)
        key = self._body_store.make_job_key(self._sender.broker.secret, message.service, message.request.id)
        # Submissions with the same idempotency key share a job ID. Each gets its own object, so that deleting one body
        # does not affect the others.
        if message.request.durable_options.submission:
            key = key._replace(token=message.request.durable_options.submission)
        # The suffix marks an object that the mirrored copy of the job needs too.
        return key._replace(token=key.token + MIRRORED_SUFFIX) if message.mirror_topic else key
