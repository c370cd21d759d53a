"""Messages with an Idempotency-Key. Each key is handled once in its window, by any instance, and every message with the
key gets that one answer (promise 2 of docs/behaviour.md). core/delivery/idempotency.py says what a key covers, which answers end
it, and who gets them.

The first message claims the key in the store and is handled; its claim is renewed until `complete` or `release`. Later
messages ask the store again and again until there is an answer, the key is free, or the claim is no longer renewed. In
the last two cases they claim the key themselves. If the SDK generated the key and its stored response is not available,
the message continues with `derive_retry_key` in the same way.

While the store is away nobody knows which keys were handled, so no message with a key begins. A durable message waits
until the store is back, a waited call for BRIEFLY seconds. A message that had begun goes on, and its answer is stored
once the store is back. If the lease has ended by then, a later message with the key is handled again."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import NamedTuple
from uuid import uuid4

from meshq.core.delivery.decisions import get_retry_state
from meshq.core.delivery.idempotency import (
    KEY_TTL_SECONDS,
    IdempotencyKey,
    build_key,
    decode_stored_response,
    derive_retry_key,
    encode_stored_response,
    hash_credentials,
    is_success,
)
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse, RequestFailure
from meshq.core.protocol.message import DecodeError, Request
from meshq.interfaces import ClaimState, Clock, IdempotencyClaim, Metrics, Store, StoreUnavailableError
from meshq.tasks import BackgroundTasks, call_logging_errors

logger = logging.getLogger(__name__)

LEASE_MARGIN_SECONDS = 30.0
"""Seconds by which a lease exceeds the app's timeout: time for the work before and after, and for a short outage of the
store."""
RENEW_INTERVAL_SECONDS = 5.0
STALE_CLAIM_SECONDS = 15.0
"""Seconds without a renewal after which a waiting message assumes that the owner of a claim is lost. The waiting side
measures this itself, because after an outage of the store the claims of living owners look old too."""
MAX_STORE_OUTAGE_SECONDS = 3.0
"""Seconds that a waited call waits for a store that is failing over or overloaded."""
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.05, 1.0
"""Seconds between two questions to the store; they double from the first to the last."""
MAX_UNCERTAIN_CLAIMS = 1000
"""The most doubtful claims that are tracked and freed. Further ones stay until their lease ends."""
CLOSE_TIMEOUT_SECONDS = 1.0
"""Seconds to store the last answers when the sidecar stops."""


class ClaimToken(NamedTuple):
    key: IdempotencyKey
    credentials: str
    """The credentials of the request."""
    owner: str
    message_id: str
    attempt: int


class ClaimAcquired(NamedTuple):
    """The key is claimed for this message: handle it, then `complete` or `release`."""

    token: ClaimToken
    retry_state: str = ""
    """The `Meshq-Retry-State` value of an earlier attempt, perhaps at another message with the same key."""


class StoredResponse(NamedTuple):
    response: HttpResponse
    served_by: str


ClaimResult = ClaimAcquired | StoredResponse | Problem
"""A problem says why the message is neither handled nor answered as before."""
IsNeeded = Callable[[], bool]
"""Whether a message is still here."""
KEY_REUSED_PROBLEM = Problem(Code.KEY_REUSED, "this Idempotency-Key was used before with another body")


class IdempotencyGuard:
    """`owner` is this instance, <service>/<version>/<instance>. `lease` is in seconds: the app's timeout and
    LEASE_MARGIN_SECONDS."""

    def __init__(self, store: Store, clock: Clock, metrics: Metrics, owner: str, lease: float) -> None:
        self._store = store
        self._clock = clock
        self._metrics = metrics
        self._owner = owner
        self._lease = lease
        # Each message claims under its own name, because two messages of this process can have the same key.
        self._claim_owners = (f"{owner}/{uuid4().hex[:8]}-{n}" for n in count(1))
        self._active_claims: set[ClaimToken] = set()
        self._renewing = False
        self._uncertain_claims: dict[ClaimToken, float] = {}
        """Claims that may or may not exist because the store went away, each with the end of its lease."""
        self._pending_writes = 0
        self._write_finished = asyncio.Event()
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        """Wait a moment for answers that are still to be stored. No verdict comes after this."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                while self._pending_writes:
                    self._write_finished.clear()
                    await self._write_finished.wait()
        await self._tasks.close()

    def claim(
        self,
        request: Request,
        topic: str,
        caller: str,
        on_result: Callable[[ClaimResult], None],
        subscriber: str = "",
        is_needed: IsNeeded = lambda: True,
    ) -> None:
        """Ask whether `request`, whose key `counts` (core/delivery/idempotency.py), is to be handled. `topic` is the handling
        service's, even for an event; `subscriber` is the subscriber of an event.

        `on_result` is called once, later. A waited call gets it within one lease and the store's own time. If the message
        is no longer `is_needed`, `on_result` is not called and nothing stays claimed."""
        key = build_key(request, caller, topic, subscriber)
        token = ClaimToken(
            key, hash_credentials(request.headers), next(self._claim_owners), request.id, request.attempt
        )
        acquisition = self._acquire(token, on_result, is_needed, request.durable, request.key_generated)
        self._tasks.start(acquisition, f"ask about the key of {request.id}")

    def complete(
        self, token: ClaimToken, outcome: HttpResponse | RequestFailure, on_done: Callable[[], None] = lambda: None
    ) -> None:
        """The message was handled. Its answer is stored if it ends the key (only the status, if the answer is too
        large); otherwise the key is free. `on_done` is called once, later: when that is done, or when the store is found
        to be away. In the latter case this object tries again."""
        status = outcome.status
        if status is None or not is_success(status):
            self.release(token, on_done, get_retry_state(outcome) if isinstance(outcome, HttpResponse) else "")
            return
        encoded_response = b""
        if isinstance(outcome, HttpResponse):
            encoded_response = encode_stored_response(
                token.credentials, token.message_id, outcome, self._owner, token.attempt
            )
        write = partial(self._store.complete_key, token.key, token.owner, encoded_response, status, KEY_TTL_SECONDS)
        self._finish_claim(token, write, on_done)

    def release(self, token: ClaimToken, on_done: Callable[[], None] = lambda: None, retry_state: str = "") -> None:
        """The message was not handled, or nobody knows. The next message with the key is handled, and gets `retry_state` as
        its `Meshq-Retry-State`. `on_done` is as in `complete`."""
        self._finish_claim(token, partial(self._store.release_key, token.key, token.owner, retry_state), on_done)

    async def _acquire(
        self,
        token: ClaimToken,
        on_result: Callable[[ClaimResult], None],
        is_needed: IsNeeded,
        wait_indefinitely: bool,
        key_generated: bool,
    ) -> None:
        repeat_reason = ""
        try:
            result = self._to_claim_result(await self._wait_for_claim(token, is_needed, wait_indefinitely), token)
            # Each step passes one earlier repeat that succeeded without leaving a response for these credentials.
            while key_generated and isinstance(result, Problem) and result.code is Code.ANSWER_NOT_KEPT:
                repeat_reason = result.detail
                token = token._replace(key=derive_retry_key(token.key, token.credentials))
                result = self._to_claim_result(await self._wait_for_claim(token, is_needed, wait_indefinitely), token)
        except StoreUnavailableError as error:
            self._track_uncertain_claim(token)
            result = unavailable_problem(str(error))
        except Exception:  # a message must not wait for ever, whatever the error
            logger.exception("the key of message %s could not be asked about", token.message_id)
            result = unavailable_problem("the store could not be asked for its key; the log says why")
        if is_needed():
            if isinstance(result, StoredResponse) or (
                isinstance(result, Problem) and result.code is Code.ANSWER_NOT_KEPT
            ):
                self._metrics.count("deduplicated")
            elif isinstance(result, ClaimAcquired):
                if repeat_reason:
                    self._metrics.count("key_reprocessed")
                    logger.warning(
                        "processing call %s again because the SDK generated its idempotency key: %s",
                        token.message_id,
                        repeat_reason,
                    )
                self._active_claims.add(token)
                if not self._renewing:
                    self._renewing = True
                    self._tasks.start(self._renew_loop(), "renew the claims on keys")
            call_logging_errors(on_result, result)
        elif isinstance(result, ClaimAcquired):
            self.release(token)

    async def _wait_for_claim(
        self, token: ClaimToken, is_needed: IsNeeded, wait_indefinitely: bool
    ) -> IdempotencyClaim:
        """Wait until nobody else handles the key, and return its state. Returns RUNNING if that took a lease and the
        message is not `wait_indefinitely`, or if it is no longer `is_needed`. Raises StoreUnavailableError likewise."""
        now = self._clock.monotonic
        last_response_at = now()
        deadline, backoff = last_response_at + self._lease, MIN_BACKOFF_SECONDS
        claim_expiry_ms, last_renewal_at = 0, now()
        """The other owner's claim, and since when this instance has not seen it renewed."""
        while True:
            stale_expiry_ms = claim_expiry_ms if now() - last_renewal_at >= STALE_CLAIM_SECONDS else 0
            try:
                claim = await self._store.claim_key(token.key, token.owner, self._lease, stale_expiry_ms)
            except StoreUnavailableError:
                self._metrics.count("store_unavailable")
                if not is_needed() or (not wait_indefinitely and now() - last_response_at >= MAX_STORE_OUTAGE_SECONDS):
                    raise
                claim_expiry_ms = 0  # its owner could not renew it either
            else:
                last_response_at = now()
                if (
                    claim.state is not ClaimState.RUNNING
                    or not is_needed()
                    or (not wait_indefinitely and now() >= deadline)
                ):
                    return claim
                if claim.expires_at_ms != claim_expiry_ms:
                    claim_expiry_ms, last_renewal_at = claim.expires_at_ms, now()
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, MAX_BACKOFF_SECONDS)

    def _to_claim_result(self, claim: IdempotencyClaim, token: ClaimToken) -> ClaimResult:
        match claim.state:
            case ClaimState.NEW:
                return ClaimAcquired(token, claim.retry_state)
            case ClaimState.REUSED:
                return KEY_REUSED_PROBLEM
            case ClaimState.RUNNING:
                return unavailable_problem(
                    f"another message with this key has been handled for more than {self._lease:g} s"
                )
        if claim.state is ClaimState.NOT_STORED:
            return not_stored_problem(
                f"this key was processed with status {claim.status}, but the response was not stored: it exceeded "
                "MESHQ_MAX_BODY or the store's quota, or the store rejected it"
            )
        try:
            original = decode_stored_response(claim.response, token.credentials)
        except DecodeError as error:
            logger.warning(
                "the answer that is stored for the key of message %s is not used: %s", token.message_id, error
            )
            return not_stored_problem("this key was handled; the stored answer cannot be read")
        if original is None:
            return not_stored_problem(
                "this key was handled; the stored answer belongs to other credentials (Authorization, Cookie)"
            )
        return StoredResponse(HttpResponse(original.status, original.headers, original.body), original.served_by)

    async def _renew_loop(self) -> None:
        try:
            while self._active_claims:
                await asyncio.sleep(RENEW_INTERVAL_SECONDS)
                await asyncio.gather(*[self._renew_claim(token) for token in self._active_claims])
        finally:
            self._renewing = False

    async def _renew_claim(self, token: ClaimToken) -> None:
        if token not in self._active_claims:  # it was settled meanwhile, and must not be claimed again
            return
        with suppress(StoreUnavailableError):
            if (await self._store.claim_key(token.key, token.owner, self._lease)).state is not ClaimState.NEW:
                self._active_claims.discard(token)

    def _track_uncertain_claim(self, token: ClaimToken) -> None:
        if not self._uncertain_claims:
            self._tasks.start(self._release_uncertain_claims(), "free what may be claimed")
        elif len(self._uncertain_claims) >= MAX_UNCERTAIN_CLAIMS:
            return
        self._uncertain_claims[token] = self._clock.monotonic() + self._lease

    async def _release_uncertain_claims(self) -> None:
        while self._uncertain_claims:
            token, deadline = next(iter(self._uncertain_claims.items()))
            release = partial(self._store.release_key, token.key, token.owner)
            if self._clock.monotonic() >= deadline or await self._try_write(release):
                del self._uncertain_claims[token]
            else:
                await asyncio.sleep(MAX_BACKOFF_SECONDS / 2)

    def _finish_claim(
        self, token: ClaimToken, write: Callable[[], Awaitable[None]], on_done: Callable[[], None]
    ) -> None:
        self._active_claims.discard(token)
        self._pending_writes += 1
        self._tasks.start(self._write_with_retries(write, on_done), f"store what became of {token.message_id}")

    async def _write_with_retries(self, write: Callable[[], Awaitable[None]], on_done: Callable[[], None]) -> None:
        # `on_done` refers to the job, so a response that waits for the store still counts against MESHQ_MAX_MEMORY.
        deadline = self._clock.monotonic() + self._lease
        try:
            written = await self._try_write(write)
            if not written:
                self._metrics.count("store_unavailable")
            call_logging_errors(on_done)
            backoff = MIN_BACKOFF_SECONDS
            while not written and self._clock.monotonic() < deadline:
                await asyncio.sleep(backoff)
                written = await self._try_write(write)
                backoff = min(2 * backoff, MAX_BACKOFF_SECONDS)
        finally:
            self._pending_writes -= 1
            self._write_finished.set()
        if not written:
            logger.error(
                "the outcome of a message with a key was not stored in time: a repeat of it will be handled again"
            )

    async def _try_write(self, write: Callable[[], Awaitable[None]]) -> bool:
        try:
            await write()
        except StoreUnavailableError:
            return False
        except Exception:  # a second try would fail too
            logger.exception("the outcome of a message with a key could not be stored")
        return True


def not_stored_problem(detail: str) -> Problem:
    return Problem(Code.ANSWER_NOT_KEPT, detail)


def unavailable_problem(reason: str) -> Problem:
    return Problem(Code.UNAVAILABLE, f"it is unknown now whether its Idempotency-Key was handled: {reason}")
