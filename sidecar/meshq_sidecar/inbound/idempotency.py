"""Messages with an Idempotency-Key. Each key is handled once in its window, by any instance, and every message with the
key gets that one answer (promise 2 of docs/behaviour.md). core/delivery/idempotency.py says what a key covers, which answers end
it, and who gets them.

The first message claims the key in the store and is handled; its claim is renewed until `finish` or `release`. Later
messages ask the store again and again until there is an answer, the key is free, or the claim is no longer renewed. In
the last two cases they claim the key themselves. If the SDK generated the key and its stored response is not available,
the message continues with `repeat_key` in the same way.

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

from meshq.core.delivery.decisions import left_by
from meshq.core.delivery.idempotency import (
    WINDOW,
    Key,
    credentials,
    decode_answer,
    encode_answer,
    final,
    key_of,
    repeat_key,
)
from meshq.core.errors import Code, Problem
from meshq.core.http import Failed, HttpResponse
from meshq.core.protocol.message import DecodeError, Request
from meshq.interfaces import Clock, Metrics, Once, OnceState, Store, StoreAway
from meshq.tasks import Tasks, guarded

logger = logging.getLogger(__name__)

LEASE_MARGIN = 30.0
"""Seconds by which a lease exceeds the app's timeout: time for the work before and after, and for a short outage of the
store."""
RENEW_EVERY = 5.0
SILENT = 15.0
"""Seconds without a renewal after which a waiting message assumes that the owner of a claim is lost. The waiting side
measures this itself, because after an outage of the store the claims of living owners look old too."""
BRIEFLY = 3.0
"""Seconds that a waited call waits for a store that is failing over or overloaded."""
FIRST_PAUSE, LAST_PAUSE = 0.05, 1.0
"""Seconds between two questions to the store; they double from the first to the last."""
MAX_DOUBTFUL = 1000
"""The most doubtful claims that are tracked and freed. Further ones stay until their lease ends."""
CLOSE_SECONDS = 1.0
"""Seconds to store the last answers when the sidecar stops."""


class Token(NamedTuple):
    key: Key
    asked_with: str
    """The credentials of the request."""
    owner: str
    ident: str
    attempt: int


class Handle(NamedTuple):
    """The key is claimed for this message: handle it, then `finish` or `release`."""

    token: Token
    left: str = ""
    """The `Meshq-Again` value of an earlier attempt, perhaps at another message with the same key."""


class Answer(NamedTuple):
    response: HttpResponse
    served_by: str


Verdict = Handle | Answer | Problem
"""A problem says why the message is neither handled nor answered as before."""
Wanted = Callable[[], bool]
"""Whether a message is still here."""
REUSED = Problem(Code.KEY_REUSED, "this Idempotency-Key was used before with another body")


class OncePerKey:
    """`owner` is this instance, <service>/<version>/<instance>. `lease` is in seconds: the app's timeout and
    LEASE_MARGIN."""

    def __init__(self, store: Store, clock: Clock, metrics: Metrics, owner: str, lease: float) -> None:
        self._store = store
        self._clock = clock
        self._metrics = metrics
        self._owner = owner
        self._lease = lease
        # Each message claims under its own name, because two messages of this process can have the same key.
        self._claims = (f"{owner}/{uuid4().hex[:8]}-{n}" for n in count(1))
        self._held: set[Token] = set()
        self._renewing = False
        self._doubtful: dict[Token, float] = {}
        """Claims that may or may not exist because the store went away, each with the end of its lease."""
        self._unsettled = 0
        self._settled = asyncio.Event()
        self._tasks = Tasks()

    async def close(self) -> None:
        """Wait a moment for answers that are still to be stored. No verdict comes after this."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                while self._unsettled:
                    self._settled.clear()
                    await self._settled.wait()
        await self._tasks.close()

    def begin(
        self,
        request: Request,
        topic: str,
        caller: str,
        verdict: Callable[[Verdict], None],
        reader: str = "",
        wanted: Wanted = lambda: True,
    ) -> None:
        """Ask whether `request`, whose key `counts` (core/delivery/idempotency.py), is to be handled. `topic` is the handling
        service's, even for an event; `reader` is the subscriber of an event.

        `verdict` is called once, later. A waited call gets it within one lease and the store's own time. If the message
        is no longer `wanted`, `verdict` is not called and nothing stays claimed."""
        key = key_of(request, caller, topic, reader)
        token = Token(key, credentials(request.headers), next(self._claims), request.id, request.attempt)
        ask = self._ask(token, verdict, wanted, request.durable, request.key_generated)
        self._tasks.start(ask, f"ask about the key of {request.id}")

    def finish(self, token: Token, outcome: HttpResponse | Failed, then: Callable[[], None] = lambda: None) -> None:
        """The message was handled. Its answer is stored if it ends the key (only the status, if the answer is too
        large); otherwise the key is free. `then` is called once, later: when that is done, or when the store is found
        to be away. In the latter case this object tries again."""
        status = outcome.status
        if status is None or not final(status):
            self.release(token, then, left_by(outcome) if isinstance(outcome, HttpResponse) else "")
            return
        answer = b""
        if isinstance(outcome, HttpResponse):
            answer = encode_answer(token.asked_with, token.ident, outcome, self._owner, token.attempt)
        done = partial(self._store.done, token.key, token.owner, answer, status, WINDOW)
        self._settle(token, done, then)

    def release(self, token: Token, then: Callable[[], None] = lambda: None, left: str = "") -> None:
        """The message was not handled, or nobody knows. The next message with the key is handled, and gets `left` as
        its `Meshq-Again`. `then` is as in `finish`."""
        self._settle(token, partial(self._store.free, token.key, token.owner, left), then)

    async def _ask(
        self, token: Token, verdict: Callable[[Verdict], None], wanted: Wanted, patient: bool, key_generated: bool
    ) -> None:
        repeat_reason = ""
        try:
            said = self._verdict(await self._until_free(token, wanted, patient), token)
            # Each step passes one earlier repeat that succeeded without leaving a response for these credentials.
            while key_generated and isinstance(said, Problem) and said.code is Code.ANSWER_NOT_KEPT:
                repeat_reason = said.detail
                token = token._replace(key=repeat_key(token.key, token.asked_with))
                said = self._verdict(await self._until_free(token, wanted, patient), token)
        except StoreAway as away:
            self._doubt(token)
            said = unknown(str(away))
        except Exception:  # a message must not wait for ever, whatever the error
            logger.exception("the key of message %s could not be asked about", token.ident)
            said = unknown("the store could not be asked for its key; the log says why")
        if wanted():
            if isinstance(said, Answer) or (isinstance(said, Problem) and said.code is Code.ANSWER_NOT_KEPT):
                self._metrics.count("key_repeated")
            elif isinstance(said, Handle):
                if repeat_reason:
                    self._metrics.count("key_reprocessed")
                    logger.warning(
                        "processing call %s again because the SDK generated its idempotency key: %s",
                        token.ident,
                        repeat_reason,
                    )
                self._held.add(token)
                if not self._renewing:
                    self._renewing = True
                    self._tasks.start(self._renew(), "renew the claims on keys")
            guarded(verdict, said)
        elif isinstance(said, Handle):
            self.release(token)

    async def _until_free(self, token: Token, wanted: Wanted, patient: bool) -> Once:
        """Wait until nobody else handles the key, and return its state. Returns RUNNING if that took a lease and the
        message is not `patient`, or if it is no longer `wanted`. Raises StoreAway likewise."""
        now = self._clock.monotonic
        answered = now()
        until, pause = answered + self._lease, FIRST_PAUSE
        claim_ms, since = 0, now()
        """The other owner's claim, and since when this instance has not seen it renewed."""
        while True:
            lost_ms = claim_ms if now() - since >= SILENT else 0
            try:
                known = await self._store.once(token.key, token.owner, self._lease, lost_ms)
            except StoreAway:
                self._metrics.count("store_away")
                if not wanted() or (not patient and now() - answered >= BRIEFLY):
                    raise
                claim_ms = 0  # its owner could not renew it either
            else:
                answered = now()
                if known.state is not OnceState.RUNNING or not wanted() or (not patient and now() >= until):
                    return known
                if known.until_ms != claim_ms:
                    claim_ms, since = known.until_ms, now()
            await asyncio.sleep(pause)
            pause = min(2 * pause, LAST_PAUSE)

    def _verdict(self, known: Once, token: Token) -> Verdict:
        match known.state:
            case OnceState.NEW:
                return Handle(token, known.left)
            case OnceState.REUSED:
                return REUSED
            case OnceState.RUNNING:
                return unknown(f"another message with this key has been handled for more than {self._lease:g} s")
        if known.state is OnceState.NOT_KEPT:
            return not_kept(
                f"this key was processed with status {known.status}, but the response was not stored: it exceeded "
                "MESHQ_MAX_BODY or the store's quota, or the store rejected it"
            )
        try:
            first = decode_answer(known.answer, token.asked_with)
        except DecodeError as error:
            logger.warning("the answer that is stored for the key of message %s is not used: %s", token.ident, error)
            return not_kept("this key was handled; the stored answer cannot be read")
        if first is None:
            return not_kept(
                "this key was handled; the stored answer belongs to other credentials (Authorization, Cookie)"
            )
        return Answer(HttpResponse(first.status, first.headers, first.body), first.served_by)

    async def _renew(self) -> None:
        try:
            while self._held:
                await asyncio.sleep(RENEW_EVERY)
                await asyncio.gather(*[self._renew_claim(token) for token in self._held])
        finally:
            self._renewing = False

    async def _renew_claim(self, token: Token) -> None:
        if token not in self._held:  # it was settled meanwhile, and must not be claimed again
            return
        with suppress(StoreAway):
            if (await self._store.once(token.key, token.owner, self._lease)).state is not OnceState.NEW:
                self._held.discard(token)

    def _doubt(self, token: Token) -> None:
        if not self._doubtful:
            self._tasks.start(self._free_doubtful(), "free what may be claimed")
        elif len(self._doubtful) >= MAX_DOUBTFUL:
            return
        self._doubtful[token] = self._clock.monotonic() + self._lease

    async def _free_doubtful(self) -> None:
        while self._doubtful:
            token, until = next(iter(self._doubtful.items()))
            free = partial(self._store.free, token.key, token.owner)
            if self._clock.monotonic() >= until or await self._told(free):
                del self._doubtful[token]
            else:
                await asyncio.sleep(LAST_PAUSE / 2)

    def _settle(self, token: Token, tell: Callable[[], Awaitable[None]], then: Callable[[], None]) -> None:
        self._held.discard(token)
        self._unsettled += 1
        self._tasks.start(self._until_told(tell, then), f"store what became of {token.ident}")

    async def _until_told(self, tell: Callable[[], Awaitable[None]], then: Callable[[], None]) -> None:
        # `then` refers to the job, so a response that waits for the store still counts against MESHQ_MAX_MEMORY.
        until = self._clock.monotonic() + self._lease
        try:
            told = await self._told(tell)
            if not told:
                self._metrics.count("store_away")
            guarded(then)
            pause = FIRST_PAUSE
            while not told and self._clock.monotonic() < until:
                await asyncio.sleep(pause)
                told = await self._told(tell)
                pause = min(2 * pause, LAST_PAUSE)
        finally:
            self._unsettled -= 1
            self._settled.set()
        if not told:
            logger.error(
                "the outcome of a message with a key was not stored in time: a repeat of it will be handled again"
            )

    async def _told(self, tell: Callable[[], Awaitable[None]]) -> bool:
        try:
            await tell()
        except StoreAway:
            return False
        except Exception:  # a second try would fail too
            logger.exception("the outcome of a message with a key could not be stored")
        return True


def not_kept(detail: str) -> Problem:
    return Problem(Code.ANSWER_NOT_KEPT, detail)


def unknown(why: str) -> Problem:
    return Problem(Code.UNAVAILABLE, f"it is unknown now whether its Idempotency-Key was handled: {why}")
