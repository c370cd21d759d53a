"""Deduplicates messages that carry an `Idempotency-Key`.

Each key is processed once within its retention window, across all instances, and every message with that key receives
the same response (invariant 2 in docs/concepts/delivery-guarantees.md). `meshq.core.delivery.idempotency` defines the
scope of a key, which responses complete it, and who may read them.

The first message acquires a lease on the key in the store (Redis) and runs. The lease is renewed until `complete` or
`release` is called. Later messages poll the store until a response is stored, the key is released, or the lease is no
longer renewed. In the last two cases they acquire the key themselves.

A job with a record only claims its key, and stores no response (`meshq.core.jobs.keys`). Other messages with that key
wait while its record shows it running, and then get its result.

A completed key may have no usable response: it is missing, or it belongs to other credentials. That is an error if
the app chose the key. If the SDK generated the key, the request runs again instead. The completed record must stay
unchanged, so the new run acquires a key that is derived from the first. An earlier retry may have completed the derived
key in the same way, so derived keys form a chain. Retries follow it to the first key that is free or has a usable
response.

While the store is unavailable, no message with a key starts. A message that has already started continues, and its
response is stored after the recovery. If its lease has expired by then, a later message with the same key is processed
again.
"""

import asyncio
import logging
from collections.abc import Callable
from itertools import count
from typing import NamedTuple
from uuid import uuid4

from msgspec import Struct

from meshq.core.delivery.decisions import get_retry_state
from meshq.core.delivery.idempotency import (
    KEY_TTL_SECONDS,
    IdempotencyKey,
    build_key,
    completes_key,
    decode_stored_response,
    derive_retry_key,
    encode_stored_response,
    get_scope_sender,
    may_repeat_without_response,
)
from meshq.core.delivery.principal import hash_credentials
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse, RequestFailure
from meshq.core.jobs.keys import CLAIM_PREFIX, CLAIM_TTL_SECONDS
from meshq.core.jobs.updates import JOB_LEASE_MS, MAX_OUTAGE_SECONDS
from meshq.core.protocol.message import Request, Response
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import (
    Clock,
    Delivery,
    IdempotencyStore,
    JobStore,
    KeyLookup,
    KeyState,
    Metrics,
    StoreUnavailableError,
)
from meshq.runtime.tasks import BackgroundTasks, noop, resolve_future, run_with_timeout
from meshq_sidecar.inbound.idempotency.job_keys import JobKeys

logger = logging.getLogger(__name__)

LEASE_MARGIN_SECONDS = MAX_OUTAGE_SECONDS
"""Time by which the lease on an idempotency key exceeds the app's timeout.

It covers a store outage, in which the lease can be neither renewed nor completed.
"""
RENEW_INTERVAL_SECONDS = 5.0
STALE_LEASE_SECONDS = 15.0
"""Time without a renewal after which the instance that acquired an idempotency key is presumed dead.

Only time in which some instance polls the key counts, because after a store outage the leases of live instances appear
old too.
"""
MIN_BACKOFF_SECONDS = 0.05
"""The first delay of the exponential backoff between store requests."""
MAX_BACKOFF_SECONDS = 1.0
MAX_UNCONFIRMED_LEASES = 1000
"""Maximum number of unconfirmed leases (see `_track_unconfirmed_lease`) that are tracked, to be released later.

Leases beyond this number are not released, and remain until they expire.
"""
CLOSE_TIMEOUT_SECONDS = 1.0
"""Time allowed at shutdown to write the remaining responses for idempotency keys to the store."""


class LeaseToken(NamedTuple):
    """Identifies one message's lease on an idempotency key."""

    key: IdempotencyKey
    credentials_hash: str
    owner: str
    """The name under which this one delivery holds the lease, or under which all messages of a job claim the key."""
    caller: str
    message_id: str
    attempt: int
    is_durable: bool
    is_long_job: bool = False
    """Whether the message's configured timeout exceeds `LONG_JOB_SECONDS`."""

    @property
    def is_claim(self) -> bool:
        return self.owner.startswith(CLAIM_PREFIX)


class KeyWrite(Struct, frozen=True, kw_only=True):
    """The write that ends a lease."""

    key: IdempotencyKey
    owner: str
    status: int | None = None
    """The status that completes the key. None releases it."""
    response: bytes = b""
    retry_state: str = ""

    async def apply(self, key_store: IdempotencyStore) -> None:
        if self.status is None:
            await key_store.release_key(self.key, self.owner, self.retry_state)
        else:
            await key_store.complete_key(self.key, self.owner, self.response, self.status, KEY_TTL_SECONDS)


class LeaseAcquired(NamedTuple):
    """An acquired lease on an idempotency key. It must be ended with `complete` or `release`."""

    token: LeaseToken
    retry_state: str = ""
    """The `Meshq-Retry-State` value from an earlier attempt, possibly of another message with the same key."""


class StoredResponse(NamedTuple):
    """The response stored for an idempotency key, and the instance that produced it."""

    response: HttpResponse
    served_by: str

    @classmethod
    def from_message(cls, message: Response) -> StoredResponse:
        return cls(
            HttpResponse(message.status, message.headers, message.body, trailers=message.trailers), message.served_by
        )


AcquireResult = LeaseAcquired | StoredResponse | Problem
"""Result of trying to acquire an idempotency key: the lease, the key's stored response, or an error."""
KEY_REUSED_PROBLEM = Problem(Code.KEY_REUSED, "this Idempotency-Key was used before with another body")


class IdempotencyGuard:
    """Acquires leases on idempotency keys in the store, renews them, and stores the responses.

    Args:
        store: Holds the leases and responses.
        job_keys: Reads the outcome of a key that a job has claimed or completed.
        clock: Clock used for leases and timeouts.
        metrics: Records deduplication metrics.
        served_by: This instance, as `<service>/<version>/<instance>`.
        lease_seconds: Duration of a lease in seconds: the app's timeout plus `LEASE_MARGIN_SECONDS`.
    """

    def __init__(
        self,
        key_store: IdempotencyStore,
        job_store: JobStore,
        job_keys: JobKeys,
        clock: Clock,
        metrics: Metrics,
        *,
        served_by: str,
        lease_seconds: float,
    ) -> None:
        self._key_store = key_store
        self._job_store = job_store
        self._clock = clock
        self.job_keys = job_keys
        self._metrics = metrics
        self._served_by = served_by
        self._lease_seconds = lease_seconds
        # Each message gets its own owner name, because two messages in this process can have the same key.
        self._owner_name_generator = (f"{served_by}/{uuid4().hex[:8]}-{n}" for n in count(1))
        self._active_leases: set[LeaseToken] = set()
        self._is_renewing_leases = False
        self._unconfirmed_leases: dict[LeaseToken, float] = {}
        """The leases that are to be released as a precaution, each with its expiry in monotonic seconds."""
        self._write_tasks = BackgroundTasks()
        self._renewal_tasks = BackgroundTasks()

    async def wait_until_written(self) -> None:
        await self._write_tasks.join()

    async def close(self) -> None:
        """Wait up to `CLOSE_TIMEOUT_SECONDS` for pending responses to be stored, then cancel all tasks."""
        await run_with_timeout(self._write_tasks.join(), CLOSE_TIMEOUT_SECONDS)
        await self._write_tasks.close()
        await self._renewal_tasks.close()

    async def acquire(
        self,
        request: Request,
        topic: str,
        caller: str,
        subscriber: str = "",
        is_long_job: bool = False,
        on_wait: Callable[[], None] = noop,
        *,
        has_record: bool = False,
    ) -> AcquireResult:
        """Acquire the request's idempotency key. For a request-reply call, this takes at most one lease period.

        Args:
            request: A request for which `should_deduplicate` is true.
            topic: Topic of the receiving service, even if the request is an event.
            caller: The sender's idempotency scope.
            subscriber: The subscriber, if the request is an event.
            is_long_job: Whether to give up, with `unavailable`, once the key's current owner is known to be alive.
                Otherwise the message would occupy the prefetch for as long as that job runs.
            on_wait: Called before each wait for another message that has the key.
            has_record: Whether the request is a job with a record. It then gets a claim, which `end_claim` ends.

        Raises:
            StoreUnavailableError: The store is unavailable or full.
        """
        key = build_key(request, caller, topic, subscriber)
        token = LeaseToken(
            key=key,
            credentials_hash=hash_credentials(request.headers),
            owner=CLAIM_PREFIX + request.id if has_record else next(self._owner_name_generator),
            caller=get_scope_sender(caller),
            message_id=request.id,
            attempt=request.attempt,
            is_durable=request.is_durable,
            is_long_job=is_long_job,
        )
        reprocess_reason = ""
        try:
            result = self._to_acquire_result(await self._wait_for_key(token, on_wait), token)
            may_repeat = may_repeat_without_response(request)
            # A job that will not run again looks for the result later, beginning with its own record.
            if _lacks_response(result) and not request.event and (may_repeat or not has_record):
                result = await self._find_job_result(token) or result
            # Follow the chain of derived keys, past each one that was completed without a usable response.
            while may_repeat and isinstance(result, Problem) and _lacks_response(result):
                reprocess_reason = result.detail
                token = token._replace(key=derive_retry_key(token.key, token.credentials_hash))
                result = self._to_acquire_result(await self._wait_for_key(token, on_wait), token)
        except asyncio.CancelledError, StoreUnavailableError:
            if not token.is_claim:
                self._track_unconfirmed_lease(token)
            raise
        except Exception:  # no error may leave a message waiting forever
            logger.exception("idempotency key lookup failed for message %s", token.message_id)
            return unavailable_problem("the key lookup failed; see the sidecar's log")
        if isinstance(result, LeaseAcquired):
            if reprocess_reason:
                self._metrics.count("key_reprocessed")
                logger.warning(
                    "processing message %s again because its replayed or SDK-generated idempotency key "
                    "has no usable stored response: %s",
                    token.message_id,
                    reprocess_reason,
                )
            if not token.is_claim:
                self._keep_renewing(token)
        elif not has_record and (isinstance(result, StoredResponse) or _lacks_response(result)):
            self._metrics.count("deduplicated")
            if isinstance(result, Problem) and request.key_generated and not request.is_durable:
                return not_stored_problem(
                    f'{result.detail}. If this nested call is safe to repeat, pass idempotency_key=""'
                )
        return result

    async def _find_job_result(self, token: LeaseToken) -> StoredResponse | None:
        success = await self._job_store.get_key_success(token.caller, token.key)
        result = await self.job_keys.read_shared_result(token.key, token.caller, success, token.credentials_hash)
        return None if result is None else StoredResponse.from_message(result)

    def complete(
        self, token: LeaseToken, outcome: HttpResponse | RequestFailure, delivery: Delivery
    ) -> asyncio.Future[None]:
        """Record the outcome of a processed message.

        A successful response is stored (only its status, if it is too large). Any other outcome releases the key.

        Args:
            token: The message's lease.
            outcome: The app's response, or the transport failure.
            delivery: Kept until the response is stored, which therefore counts against MESHQ_MAX_MEMORY.

        Returns:
            A future for the first write attempt. If the store is unavailable, the write is retried in the background.
        """
        status = outcome.effective_status if isinstance(outcome, HttpResponse) else outcome.status
        if status is None or not completes_key(status, durable=token.is_durable):
            return self.release(token, get_retry_state(outcome) if isinstance(outcome, HttpResponse) else "")
        encoded_response = b""
        if isinstance(outcome, HttpResponse) and outcome.stream is None:
            encoded_response = encode_stored_response(
                token.credentials_hash, token.message_id, outcome, self._served_by, token.attempt
            )
        write = KeyWrite(key=token.key, owner=token.owner, status=status, response=encoded_response)
        return self._finish_lease(token, write, delivery)

    def release(self, token: LeaseToken, retry_state: str = "") -> asyncio.Future[None]:
        """Release the key of a message that did not complete. The next message with this key gets `retry_state`."""
        write = KeyWrite(key=token.key, owner=token.owner, retry_state=retry_state)
        return self._finish_lease(token, write, delivery=None)

    def end_claim(self, key: IdempotencyKey, job_id: str, status: int | None = None, retry_state: str = "") -> None:
        """Complete the key of a finished job with its status, or release it without one, in the background."""
        write = KeyWrite(key=key, owner=CLAIM_PREFIX + job_id, status=status, retry_state=retry_state)
        self._start_write(write, job_id, delivery=None)

    async def _wait_for_key(self, token: LeaseToken, on_wait: Callable[[], None]) -> KeyLookup:
        """Poll the store until the key is acquired for `token`, or another message has completed it.

        Each poll tries to acquire the key. Once the other message's lease has gone without a renewal for
        `STALE_LEASE_SECONDS`, the poll replaces that lease.

        Returns:
            The key's state. It is RUNNING or CLAIMED if the message has given up (see `_should_give_up`).

        Raises:
            StoreUnavailableError: The store is unavailable or full.
        """
        started_at = self._clock.monotonic()
        lease_seconds = CLAIM_TTL_SECONDS if token.is_claim else self._lease_seconds
        backoff_seconds = MIN_BACKOFF_SECONDS
        previous: KeyLookup | None = None
        while True:
            lookup = await self._poll_key(token, lease_seconds)
            if lookup.state is KeyState.CLAIMED:
                if await self.job_keys.try_end_abandoned_claim(token.key, token.caller, lookup):
                    continue
                if lookup.digest != token.key.digest:
                    return KeyLookup(KeyState.REUSED)
            elif lookup.state is not KeyState.RUNNING:
                return lookup
            if self._should_give_up(token, self._clock.monotonic() - started_at, lookup, previous):
                return lookup
            previous = lookup
            on_wait()
            await asyncio.sleep(backoff_seconds)
            backoff_seconds = min(2 * backoff_seconds, MAX_BACKOFF_SECONDS)

    async def _poll_key(self, token: LeaseToken, lease_seconds: float) -> KeyLookup:
        """Try to acquire a key. That of a nested call can also be complete because an earlier attempt has sent a job."""
        acquiring = self._key_store.acquire_key(token.key, token.owner, lease_seconds, STALE_LEASE_SECONDS)
        if token.is_durable or not token.key.origin:
            return await acquiring
        lookup, success = await asyncio.gather(acquiring, self._job_store.get_key_success(token.caller, token.key))
        if lookup.state is not KeyState.NEW or success is None or success.expires_ms <= self._clock.mesh_ms():
            return lookup
        await self._key_store.release_key(token.key, token.owner)
        return KeyLookup(KeyState.NOT_STORED, status=success.status)

    def _should_give_up(
        self, token: LeaseToken, waited_seconds: float, lookup: KeyLookup, previous: KeyLookup | None
    ) -> bool:
        """Return whether a message stops waiting for a key that another message still holds.

        A request-reply call waits for one lease period. A long job stops once the key's owner is known to be alive. Any
        job stops waiting for a claim, because the message of the job that has made it may be behind this one.
        """
        if not token.is_durable:
            return waited_seconds >= self._lease_seconds
        if lookup.state is KeyState.CLAIMED:
            return token.is_long_job or waited_seconds >= JOB_LEASE_MS / 1000
        return token.is_long_job and previous is not None and previous.expires_at_ms != lookup.expires_at_ms

    def _to_acquire_result(self, lookup: KeyLookup, token: LeaseToken) -> AcquireResult:
        match lookup.state:
            case KeyState.NEW:
                return LeaseAcquired(token, lookup.retry_state)
            case KeyState.REUSED:
                return KEY_REUSED_PROBLEM
            case KeyState.RUNNING | KeyState.CLAIMED if token.is_durable:
                return unavailable_problem("another message with this idempotency key is still in progress")
            case KeyState.RUNNING | KeyState.CLAIMED:
                return unavailable_problem(
                    "another message with this idempotency key has been in progress "
                    f"for more than {self._lease_seconds:g} s"
                )
            case KeyState.NOT_STORED:
                return not_stored_problem(
                    f"this idempotency key was processed with status {lookup.status}, but the response was not stored: "
                    "it exceeded MESHQ_MAX_BODY or the store's quota, or was evicted to make room"
                )
            case _:  # DONE
                return self._decode_response(lookup, token)

    def _decode_response(self, lookup: KeyLookup, token: LeaseToken) -> StoredResponse | Problem:
        try:
            original_response = decode_stored_response(lookup.response, token.credentials_hash)
        except DecodeError as error:
            logger.warning(
                "cannot decode the stored response for the idempotency key of message %s: %s", token.message_id, error
            )
            return not_stored_problem("this idempotency key was processed, but the stored response cannot be decoded")
        if original_response is None:
            return not_stored_problem(
                "this idempotency key was processed, "
                "but the stored response belongs to other credentials (Authorization, Cookie)"
            )
        return StoredResponse.from_message(original_response)

    def _keep_renewing(self, token: LeaseToken) -> None:
        self._active_leases.add(token)
        if not self._is_renewing_leases:
            self._is_renewing_leases = True
            self._renewal_tasks.start(self._renew_loop(), "renew idempotency leases")

    async def _renew_loop(self) -> None:
        try:
            are_renewed = True
            while self._active_leases:
                # After an outage, the renewals must reach the store before the waiters presume this instance dead.
                await asyncio.sleep(RENEW_INTERVAL_SECONDS if are_renewed else MAX_BACKOFF_SECONDS)
                are_renewed = all(await asyncio.gather(*[self._renew_lease(token) for token in self._active_leases]))
        finally:
            self._is_renewing_leases = False

    async def _renew_lease(self, token: LeaseToken) -> bool:
        """Return False if the store is unavailable."""
        if token not in self._active_leases:  # settled in the meantime; renewing would acquire the key again
            return True
        try:
            lookup = await self._key_store.acquire_key(token.key, token.owner, self._lease_seconds)
        except StoreUnavailableError:
            return False
        # Acquiring the key again as the same owner renews the lease. NEW means that this owner holds it.
        is_still_owner = lookup.state is KeyState.NEW
        if not is_still_owner:  # another message has taken the key over
            self._active_leases.discard(token)
        return True

    def _track_unconfirmed_lease(self, token: LeaseToken) -> None:
        """Release, in the background, a lease whose request to the store failed or was cancelled.

        Such a lease is unconfirmed: the store may have granted it, and it would then hold up the message's retry.
        """
        if not self._unconfirmed_leases:
            self._write_tasks.start(self._release_unconfirmed_leases(), "release unconfirmed leases")
        elif len(self._unconfirmed_leases) >= MAX_UNCONFIRMED_LEASES:
            return
        self._unconfirmed_leases[token] = self._clock.monotonic() + self._lease_seconds

    async def _release_unconfirmed_leases(self) -> None:
        while self._unconfirmed_leases:
            token, deadline = next(iter(self._unconfirmed_leases.items()))
            release_key = KeyWrite(key=token.key, owner=token.owner)
            if self._clock.monotonic() >= deadline or await self._try_write(release_key):
                del self._unconfirmed_leases[token]
            else:
                await asyncio.sleep(MAX_BACKOFF_SECONDS / 2)

    def _finish_lease(self, token: LeaseToken, write: KeyWrite, delivery: Delivery | None) -> asyncio.Future[None]:
        self._active_leases.discard(token)
        return self._start_write(write, token.message_id, delivery)

    def _start_write(self, write: KeyWrite, message_id: str, delivery: Delivery | None) -> asyncio.Future[None]:
        first_write_future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._write_tasks.start(
            self._write_with_retries(write, first_write_future, delivery), f"store the outcome of {message_id}"
        )
        return first_write_future

    async def _write_with_retries(
        self, write: KeyWrite, first_write_future: asyncio.Future[None], delivery: Delivery | None
    ) -> None:
        """Retry a write for one lease period. `delivery` is only kept alive, together with its memory reservation."""
        deadline = self._clock.monotonic() + self._lease_seconds
        backoff_seconds = MIN_BACKOFF_SECONDS
        written = await self._try_write(write)
        if not written:
            self._metrics.count("store_unavailable")
        resolve_future(first_write_future, result=None)
        while not written and self._clock.monotonic() < deadline:
            await asyncio.sleep(backoff_seconds)
            written = await self._try_write(write)
            backoff_seconds = min(2 * backoff_seconds, MAX_BACKOFF_SECONDS)
        if not written:
            logger.error(
                "the lease of an idempotency key expired before its outcome was stored; a retry will be processed again"
            )

    async def _try_write(self, write: KeyWrite) -> bool:
        """Return False if the write should be retried."""
        try:
            await write.apply(self._key_store)
        except StoreUnavailableError:
            return False
        except Exception:  # a retry would fail too
            logger.exception("failed to store the outcome for an idempotency key")
        return True


def _lacks_response(result: AcquireResult) -> bool:
    return isinstance(result, Problem) and result.code is Code.RESPONSE_NOT_STORED


def not_stored_problem(detail: str) -> Problem:
    return Problem(Code.RESPONSE_NOT_STORED, detail)


def unavailable_problem(reason: str) -> Problem:
    return Problem(Code.UNAVAILABLE, f"cannot determine whether this Idempotency-Key was processed: {reason}")
