"""Detection of poison requests, which crash the app every time they are delivered."""

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass

from meshq.core.protocol.message import Request

BLOCK_SCORE_THRESHOLD = 2.0
"""The blame score at which a request is blocked as a poison request.

Each app crash adds 1/n to the score of each of the n requests that were in flight.
"""
MIN_BLAME_PER_CRASH = 0.25
"""The minimum that an app crash adds to a request's blame score, however many requests were in flight."""
INITIAL_BLOCK_SECONDS = 5.0
MAX_BLOCK_SECONDS = 60.0
CANDIDATE_TTL_SECONDS = 2 * MAX_BLOCK_SECONDS
"""How long the detector remembers a request after the app last crashed while handling it."""
MAX_CANDIDATES = 1000


@dataclass(slots=True)
class _Candidate:
    """A *poison candidate*: a request that was in flight during a crash, and has had no response since."""

    crash_count: int = 0
    blame_score: float = 0.0
    response_count_at_crash: int | None = None
    """The total number of app responses when this request last crashed the app; None before the first crash."""
    next_block_seconds: float = INITIAL_BLOCK_SECONDS
    blocked_until: float = 0.0
    """When the latest block ends; 0 if the request was never blocked."""
    last_crash_at: float = 0.0


class PoisonRequestDetector:
    """Detects and blocks poison requests: requests that always crash an app that serves others normally.

    A URL that crashes its app, requested once a second, would take down one instance after another. So a request that
    has crashed the app twice on its own, or up to eight times among other requests, is blocked, and admitted again
    after a pause. If the app responds to no request at all, the app itself is broken, and nothing is blocked.

    A crash is a connection that ends without a response because the app has died. `now` is monotonic time in seconds.
    """

    def __init__(self) -> None:
        self._candidates: OrderedDict[Hashable, _Candidate] = OrderedDict()
        self._response_count = 0
        self._response_count_at_last_crash: int | None = None
        """The total number of app responses at the time of the most recent crash; None before the first."""

    def has_recent_crash(self, now: float) -> bool:
        """Drop the candidates whose last crash is older than `CANDIDATE_TTL_SECONDS`, and return whether any remain."""
        while self._candidates:
            oldest = next(iter(self._candidates.values()))
            if oldest.last_crash_at >= now - CANDIDATE_TTL_SECONDS:
                break
            self._candidates.popitem(last=False)
        return bool(self._candidates)

    def record_response(self, request: Request) -> None:
        """Record that the app has responded to a request, which is therefore no longer a candidate."""
        self._response_count += 1
        if self._candidates:
            for fingerprint in _fingerprints(request):
                self._candidates.pop(fingerprint, None)

    def get_crash_count(self, request: Request) -> int:
        """Return how often this request has crashed the app since it last got a response."""
        return max((candidate.crash_count for candidate in self._find_candidates(request)), default=0)

    def get_blame_score(self, request: Request) -> float:
        """Return the score that is compared with `BLOCK_SCORE_THRESHOLD`; 0 if the request is not a candidate."""
        return max((candidate.blame_score for candidate in self._find_candidates(request)), default=0.0)

    @property
    def is_app_possibly_broken(self) -> bool:
        """Whether the app has sent no response since the last crash, so that the app itself may be broken."""
        return self._response_count == self._response_count_at_last_crash

    def record_crash(self, request: Request, in_flight: int, now: float) -> float | None:
        """Record that the app crashed while handling `in_flight` requests, including this one if it holds a slot.

        Returns:
            The seconds for which this request is blocked, or None if it is not.
        """
        self._response_count_at_last_crash = self._response_count
        for fingerprint in _fingerprints(request):
            candidate = self._candidates.setdefault(fingerprint, _Candidate())
            candidate.crash_count += 1
            candidate.last_crash_at = now
            self._candidates.move_to_end(fingerprint)
            # Another crash adds blame only if the app has responded to some request in between.
            if candidate.response_count_at_crash != self._response_count:
                candidate.response_count_at_crash = self._response_count
                candidate.blame_score += max(1 / max(1, in_flight), MIN_BLAME_PER_CRASH)
            if candidate.blame_score >= BLOCK_SCORE_THRESHOLD:
                candidate.blocked_until = now + candidate.next_block_seconds
                candidate.next_block_seconds = min(2 * candidate.next_block_seconds, MAX_BLOCK_SECONDS)
        while len(self._candidates) > MAX_CANDIDATES:
            self._candidates.popitem(last=False)
        block_ends = [
            candidate.blocked_until for candidate in self._find_candidates(request) if candidate.blocked_until
        ]
        return max(block_ends) - now if block_ends else None

    def get_block_reason(self, request: Request, now: float) -> str:
        """Return why the request is blocked, or "" if it may be delivered.

        After the block expires, a request is admitted only if it has not already crashed another instance.
        """
        for candidate in self._find_candidates(request):
            is_poison = candidate.blame_score >= BLOCK_SCORE_THRESHOLD
            has_crashed_elsewhere = request.crash_count > 0
            if is_poison and (now < candidate.blocked_until or has_crashed_elsewhere):
                return (
                    f"this {request.method} crashed the app all {candidate.crash_count} times that it was delivered, "
                    "while other requests succeed; "
                    f"the sidecar blocks it for another {max(1, round(candidate.blocked_until - now))} s"
                )
        return ""

    def _find_candidates(self, request: Request) -> list[_Candidate]:
        return [self._candidates[key] for key in _fingerprints(request) if key in self._candidates]


def _fingerprints(request: Request) -> tuple[Hashable, ...]:
    """Return the two keys under which a request's crashes are counted.

    One key is the method and path. The other adds the query and body, because they may be the cause of the crash.
    """
    path = request.target.partition(b"?")[0]
    return (request.method, path), (request.method, request.target, hash(request.body))
