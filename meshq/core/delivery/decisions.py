"""Decides what happens to a delivery before and after an attempt at the app. docs/architecture.md has the whole path of
a call.

`before_call` and `settle_call` are for waited calls, `before_work` and `settle_work` for durable messages. The receiver
carries out the decision in an order that loses nothing: it publishes the reply or the copy before it acknowledges the
original.

If the outcome of a waited call is unknown, the call is repeated only if that is safe (promise 3 of docs/behaviour.md).
If a consumer died, the only trace is the broker's `redelivered` flag. So a call that must not be repeated is refused if
it has this flag. For the same reason such a call is never requeued, which would set the flag; a fresh copy is published
instead.

The circuit breaker stops durable messages to an app that fails several times in a row. While it is open, messages stay
in their queue. After a while it lets one message at a time through (half-open): a success closes it, a failure opens it
again for twice as long. Only `unwell` counts as a failure: no answer, or an answer that says that the app cannot work
now. A 500 does not count, because apps answer that to a bad message.

The app handles at most one message of a key at a time, in the order of arrival; other keys proceed in parallel. A
failed message that waits for its next attempt still blocks its key."""

from collections import OrderedDict, deque
from collections.abc import Hashable
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

from meshq.core.errors import Code, Problem
from meshq.core.http import SAFE_METHODS, Failed, Failure, HttpResponse, header
from meshq.core.names import Version
from meshq.core.protocol import dead_letters as dead
from meshq.core.protocol.message import MAX_EXCERPT, Request, can_be_left
from meshq.core.protocol.topology import MAX_DELAY_SECONDS
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.selectors import Selector
from meshq.core.traffic.routing import MAX_MISSES

MOST_BROKEN = 2
"""How many instances a waited call may break. The first instance may be at fault itself; after the second the call is
to blame."""


class Reason(Enum):
    NOT_READY = "not-ready"  # the app did not take the call, so no attempt is used up
    SELECTOR = "selector"  # this instance is outside the selector
    REPEAT = "repeat"  # the outcome is unknown and repeating is safe: another attempt


class GiveBack(NamedTuple):
    """Return the call to its queue, for any instance. `request` has its attempts and misses updated."""

    request: Request
    reason: Reason


class Drop(NamedTuple):
    """No caller waits for the answer any more."""


class Start(NamedTuple):
    """The app gets the message."""


START = Start()


class Done(NamedTuple):
    """The message was handled."""

    answer: HttpResponse | Problem


class Again(NamedTuple):
    """Back to the queue after `delay` whole seconds in the broker."""

    request: Request
    delay: int


class PutBack(NamedTuple):
    """The app did not take the message, or could not finish. The message stays in its queue and uses up no attempt."""


class Bury(NamedTuple):
    """To the dead letters, for a reason of meshq.core.protocol.dead_letters. `answer` is the app's last one."""

    reason: str
    detail: str
    answer: HttpResponse | None = None

    @property
    def status(self) -> int | None:
        return None if self.answer is None else self.answer.status

    @property
    def excerpt(self) -> bytes:
        return b"" if self.answer is None else self.answer.body[:MAX_EXCERPT]


def safe_to_repeat(request: Request) -> bool:
    """A mirrored copy is not worth a second attempt."""
    if request.mirrored:
        return False
    return request.method in SAFE_METHODS or header(request.headers, b"idempotency-key") is not None


def expired(left_ms: int | None) -> bool:
    """Messages are not started after their deadline. `left_ms` is from `time_left_ms`."""
    return left_ms is not None and left_ms <= 0


def time_left_ms(request: Request, mesh_ms: int, synchronised: bool, waited_ms: int) -> int | None:
    """Milliseconds until the deadline; None: no deadline. This is the time left at sending minus the wait here (the
    broker's `expiration` bounds the time in the queue), or less by mesh time if both ends are synchronised. Without
    `left_ms` only mesh time counts."""
    left_ms, deadline_ms = request.left_ms, request.deadline_ms
    if left_ms is None:
        return None if deadline_ms is None else deadline_ms - mesh_ms
    if deadline_ms is None or not synchronised:
        return left_ms - waited_ms
    return min(left_ms - waited_ms, deadline_ms - mesh_ms)


def before_call(
    request: Request, lost: bool, selector: Selector | None, version: Version, left_ms: int | None
) -> Start | Drop | GiveBack | Problem:
    """Whether a waited call may start, or what its caller is told. `lost`: an instance that may have started it was
    lost."""
    if expired(left_ms):
        return Drop()
    if lost and not safe_to_repeat(request):
        return Problem(
            Code.BAD_GATEWAY,
            f"the instance that had this {request.method} was lost before it answered, so its outcome is unknown; "
            "the mesh does not repeat it, because the app might handle it twice (an Idempotency-Key makes that safe)",
            retryable=False,
        )
    if request.broke >= MOST_BROKEN:
        detail = f"{request.broke} instances broke off or were lost while they had this {request.method}: no other instance gets it"
        return Problem(Code.BAD_GATEWAY, detail, retryable=False)
    if selector is not None and not selector.admits(version):
        if request.misses >= MAX_MISSES:
            return Problem(Code.NO_SUCH_VERSION, f"no instance that satisfies {selector.text!r} took the call")
        return GiveBack(request._replace(misses=request.misses + 1), Reason.SELECTOR)
    return START


def settle_call(request: Request, outcome: HttpResponse | Failed, attempts: int) -> HttpResponse | Problem | GiveBack:
    """The caller's answer after an attempt, or GiveBack to try another instance. `attempts` and MOST_BROKEN both limit
    the attempts at a call that is safe to repeat."""
    if isinstance(outcome, HttpResponse):
        return outcome
    failure, detail, _, begun = outcome
    if failure is Failure.REFUSED:
        return GiveBack(request, Reason.NOT_READY)
    if failure is Failure.TOO_LARGE:
        return Problem(Code.BAD_GATEWAY, detail, retryable=False)
    safe = safe_to_repeat(request)
    broke = request.broke + begun
    if safe and broke < MOST_BROKEN and request.attempt < attempts:
        return GiveBack(request._replace(attempt=request.attempt + 1, broke=broke), Reason.REPEAT)
    if failure is Failure.TIMEOUT:
        return Problem(Code.DEADLINE, detail, retryable=safe)
    return Problem(Code.BAD_GATEWAY, detail, retryable=safe and broke < MOST_BROKEN)


def before_work(
    request: Request, selector: Selector | None, version: Version, left_ms: int | None
) -> Start | Again | Bury:
    if expired(left_ms):
        return Bury(dead.DEADLINE, f"its deadline passed {-(left_ms or 0) / 1000:g} s before it could be started")
    if selector is not None and not selector.admits(version):
        if request.misses >= MAX_MISSES:
            return Bury(dead.NO_SUCH_VERSION, f"no instance that satisfies {selector.text!r} took it")
        return Again(request._replace(misses=request.misses + 1), 0)
    return START


def settle_work(
    request: Request,
    outcome: HttpResponse | Failed,
    retry: RetryPolicy,
    jitter: float,
    now_ms: int,
    cut_off: bool = False,
) -> Done | Again | PutBack | Bury:
    """Decide on a durable message. `jitter` is random, from 0 to 1; `now_ms` is for a Retry-After with a date.
    `cut_off`: the app broke off other messages too, so this one may not be to blame, and its first such failure uses up
    no attempt."""
    if request.mirrored:
        retry = retry._replace(attempts=1)
    if isinstance(outcome, HttpResponse):
        return _settle_answered(request, outcome, retry, jitter, now_ms)
    if outcome.failure in (Failure.REFUSED, Failure.CANCELLED):  # the latter: this sidecar stops
        return PutBack()
    if outcome.status is not None:  # the answer is too large to carry, but its status is known
        decision = _settle_answered(request, HttpResponse(outcome.status, []), retry, jitter, now_ms)
        lost = Problem(Code.BAD_GATEWAY, outcome.detail, retryable=False)
        return Done(lost) if isinstance(decision, Done) else decision
    if cut_off and not request.broke and retry.attempts > 1:
        return Again(request._replace(broke=1), _delay(request, retry, jitter))
    if request.attempt >= retry.attempts:
        return Bury(dead.ATTEMPTS, f"{outcome.detail} (the last of {request.attempt} attempts)")
    return Again(request._replace(attempt=request.attempt + 1), _delay(request, retry, jitter))


def _settle_answered(
    request: Request, answer: HttpResponse, retry: RetryPolicy, jitter: float, now_ms: int
) -> Done | Again | Bury:
    if answer.status < 400:
        return Done(answer)
    said = (header(answer.headers, b"meshq-again") or b"").decode("latin-1")
    if said == "no" or not (said or answer.status >= 500 or answer.status in (408, 425, 429)):
        return Bury(dead.REJECTED, f"the app answered {answer.status}: the message is wrong", answer)
    if request.attempt >= retry.attempts:
        detail = f"the app answered {answer.status} to the last of {request.attempt} attempts"
        return Bury(dead.ATTEMPTS, detail, answer)
    asked = header(answer.headers, b"retry-after")
    wait = None if asked is None else _retry_after(asked.decode("latin-1"), now_ms)
    delay = _delay(request, retry, jitter) if wait is None else min(int(wait + 0.5), MAX_DELAY_SECONDS)
    return Again(request._replace(attempt=request.attempt + 1, again=left_by(answer) or request.again), delay)


def left_by(answer: HttpResponse) -> str:
    """The text in `Meshq-Again` that the app leaves for the next attempt, or ""."""
    said = (header(answer.headers, b"meshq-again") or b"").decode("latin-1")
    return said if said != "no" and can_be_left(said) else ""


MAX_RETRY_AFTER = 24 * 3600
"""Seconds; apps cannot ask for more."""


def _delay(request: Request, retry: RetryPolicy, jitter: float) -> int:
    """Seconds before the next attempt."""
    delay = retry.delays[min(request.attempt, len(retry.delays)) - 1] if retry.delays else 0.0
    # Up to 20 % of jitter, so that messages that failed together are not retried together.
    return int(min(delay * (1 + jitter / 5) + 0.5, MAX_DELAY_SECONDS))


def _retry_after(text: str, now_ms: int) -> float | None:
    """Seconds (RFC 9110 section 10.2.3: a number or a date); None if invalid."""
    if text.isascii() and text.isdigit():
        return float(min(int(text[:9]), MAX_RETRY_AFTER))
    from email.utils import parsedate_to_datetime  # costs a megabyte, and is rarely needed

    try:
        when = parsedate_to_datetime(text)
    except (ValueError, OverflowError):  # the latter for a year out of range
        return None
    if when.tzinfo is None:
        when = when.replace(tzinfo=UTC)
    left = (when - datetime.fromtimestamp(now_ms / 1000, UTC)).total_seconds()
    return min(max(left, 0.0), MAX_RETRY_AFTER)


THRESHOLD = 10
"""Failures in a row that open the breaker."""
FIRST_SECONDS, MOST_SECONDS = 1.0, 30.0


class Circuit(Enum):
    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


def unwell(outcome: HttpResponse | Failed) -> bool:
    if isinstance(outcome, HttpResponse):
        return outcome.status in (429, 502, 503, 504)
    return outcome.failure not in (Failure.TOO_LARGE, Failure.CANCELLED)


class Breaker:
    def __init__(self) -> None:
        self.circuit = Circuit.CLOSED
        self._failures = 0
        self._seconds = FIRST_SECONDS

    def succeeded(self) -> bool:
        """Returns whether this closed the breaker."""
        if not self._failures:
            return False
        self._failures, self._seconds = 0, FIRST_SECONDS
        closed, self.circuit = self.circuit is not Circuit.CLOSED, Circuit.CLOSED
        return closed

    def failed(self) -> float | None:
        """If this failure opens the breaker, returns for how many seconds."""
        self._failures += 1
        if self.circuit is Circuit.OPEN or (self.circuit is Circuit.CLOSED and self._failures < THRESHOLD):
            return None
        self.circuit = Circuit.OPEN
        seconds, self._seconds = self._seconds, min(2 * self._seconds, MOST_SECONDS)
        return seconds

    def try_one(self) -> None:
        """Go half-open, unless an earlier message has closed the breaker meanwhile."""
        if self.circuit is Circuit.OPEN:
            self.circuit = Circuit.HALF_OPEN


T = TypeVar("T")


class Lanes(Generic[T]):
    """A queue for each key. One item per key has its turn; the others wait in order."""

    def __init__(self) -> None:
        self._lanes: dict[str, deque[T]] = {}

    def arrive(self, key: str, item: T) -> bool:
        """Returns whether the item has its turn now."""
        lane = self._lanes.get(key)
        if lane is None:
            self._lanes[key] = deque()
            return True
        lane.append(item)
        return False

    def leave(self, key: str) -> T | None:
        """End the present turn. Returns the next item of the key, which has its turn now."""
        lane = self._lanes[key]
        if lane:
            return lane.popleft()
        del self._lanes[key]
        return None

    def clear(self) -> None:
        """Drop all items. They may refer back to this object, and the cycle would keep them in memory."""
        self._lanes.clear()

    def __len__(self) -> int:
        """How many keys have a turn."""
        return len(self._lanes)


ENOUGH = 2.0
"""The total blame at which a request is kept out. A request that was alone at the app when it broke off gets 1."""
LEAST = 0.25
"""The least blame for a request that was one of many at the app."""
KEPT_OUT_FIRST, KEPT_OUT_MOST = 5.0, 60.0
REMEMBERED = 2 * KEPT_OUT_MOST
"""Seconds after which a request is forgotten."""
MOST_KNOWN = 1000


@dataclass(slots=True)
class _Crasher:
    times: int = 0
    blame: float = 0.0
    answers: int = -1
    """`Crashers._answers` when this request last broke the app."""
    seconds: float = KEPT_OUT_FIRST
    until: float = 0.0
    last: float = 0.0


class Crashers:
    """Tracks requests that make the app break off every time, although it answers others.

    A URL that crashes its app, requested once a second, would take one instance after the other away from all callers.
    So a request that made the app break off twice is kept out, and tried again after a while. If the app answers
    nothing at all, the fault is the app's, and every request goes through."""

    def __init__(self) -> None:
        self._known: OrderedDict[Hashable, _Crasher] = OrderedDict()
        self._answers = 0
        self._answers_before = -1
        """The number of answers at the last break."""

    def any(self, now: float) -> bool:
        """Whether the app broke off recently."""
        while self._known and next(iter(self._known.values())).last < now - REMEMBERED:
            self._known.popitem(last=False)
        return bool(self._known)

    def answered(self, request: Request) -> None:
        self._answers += 1
        if self._known:
            for which in _which(request):
                self._known.pop(which, None)

    def suspicion(self, request: Request) -> int:
        """How often the app broke off with this request since it last answered it."""
        return max((found.times for found in map(self._known.get, _which(request)) if found), default=0)

    @property
    def unproved(self) -> bool:
        """The app has answered nothing since the last break, so it may be at fault itself."""
        return self._answers == self._answers_before

    def broke(self, request: Request, there: int, now: float) -> float | None:
        """The app broke off with `there` requests in flight. Returns the seconds for which this one is kept out, or
        None."""
        self._answers_before = self._answers
        for which in _which(request):
            found = self._known.setdefault(which, _Crasher())
            found.times += 1
            found.last = now
            self._known.move_to_end(which)
            if found.answers != self._answers:
                found.answers = self._answers
                found.blame += max(1 / there, LEAST)
            if found.blame >= ENOUGH:
                found.seconds, found.until = min(2 * found.seconds, KEPT_OUT_MOST), now + found.seconds
        while len(self._known) > MOST_KNOWN:
            self._known.popitem(last=False)
        return max(
            (found.until - now for found in map(self._known.get, _which(request)) if found and found.until),
            default=None,
        )

    def keeps_out(self, request: Request, now: float) -> str:
        """Why the app does not get the request, or "". Once the ban has expired, only a request that broke no other
        instance is tried."""
        for found in map(self._known.get, _which(request)):
            if found is not None and found.blame >= ENOUGH and (now < found.until or request.broke):
                return (
                    f"the app broke off each of the {found.times} times that it got this {request.method}, and answers others: "
                    f"the sidecar tries again in {max(1, round(found.until - now))} s"
                )
        return ""


def _which(request: Request) -> tuple[Hashable, ...]:
    """The path, and the exact request: the query or the body may be to blame."""
    path = request.target.partition(b"?")[0]
    return (request.method, path), (request.method, request.target, hash(request.body))
