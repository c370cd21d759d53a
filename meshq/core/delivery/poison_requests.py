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
SUSPECT_TTL_SECONDS = 2 * MAX_BLOCK_SECONDS
"""How long the detector remembers a request after the app last crashed while handling it."""
MAX_SUSPECT_REQUESTS = 1000


@dataclass(slots=True)
class _SuspectRequest:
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
        self._suspect_requests: OrderedDict[Hashable, _SuspectRequest] = OrderedDict()
        self._response_count = 0
        self._response_count_at_last_crash: int | None = None
        """The total number of app responses at the time of the most recent crash; None before the first."""

    def has_recent_crash(self, now: float) -> bool:
        """Drop the suspects whose last crash is older than `SUSPECT_TTL_SECONDS`, and return whether any remain."""
        while self._suspect_requests:
            oldest = next(iter(self._suspect_requests.values()))
            if oldest.last_crash_at >= now - SUSPECT_TTL_SECONDS:
                break
            self._suspect_requests.popitem(last=False)
        return bool(self._suspect_requests)

    def record_response(self, request: Request) -> None:
        """Record that the app has responded to a request, which is therefore no longer a suspect."""
        self._response_count += 1
        if self._suspect_requests:
            for fingerprint in _fingerprints(request):
                self._suspect_requests.pop(fingerprint, None)

    def get_crash_count(self, request: Request) -> int:
        """Return how often this request has crashed the app since it last got a response."""
        return max((suspect.crash_count for suspect in self._find_suspects(request)), default=0)

    def get_blame_score(self, request: Request) -> float:
        """Return the score that is compared with `BLOCK_SCORE_THRESHOLD`; 0 if the request is not a suspect."""
        return max((suspect.blame_score for suspect in self._find_suspects(request)), default=0.0)

    @property
    def is_app_suspect(self) -> bool:
        """Whether the app has sent no response since the last crash, so that the app itself may be broken."""
        return self._response_count == self._response_count_at_last_crash

    def record_crash(self, request: Request, in_flight: int, now: float) -> float | None:
        """Record that the app crashed while handling `in_flight` requests, including this one if it holds a slot.

        Returns:
            The seconds for which this request is blocked, or None if it is not.
        """
        self._response_count_at_last_crash = self._response_count
        for fingerprint in _fingerprints(request):
            suspect = self._suspect_requests.setdefault(fingerprint, _SuspectRequest())
            suspect.crash_count += 1
            suspect.last_crash_at = now
            self._suspect_requests.move_to_end(fingerprint)
            # Another crash adds blame only if the app has responded to some request in between.
            if suspect.response_count_at_crash != self._response_count:
                suspect.response_count_at_crash = self._response_count
                suspect.blame_score += max(1 / max(1, in_flight), MIN_BLAME_PER_CRASH)
            if suspect.blame_score >= BLOCK_SCORE_THRESHOLD:
                suspect.blocked_until = now + suspect.next_block_seconds
                suspect.next_block_seconds = min(2 * suspect.next_block_seconds, MAX_BLOCK_SECONDS)
        while len(self._suspect_requests) > MAX_SUSPECT_REQUESTS:
            self._suspect_requests.popitem(last=False)
        block_ends = [suspect.blocked_until for suspect in self._find_suspects(request) if suspect.blocked_until]
        return max(block_ends) - now if block_ends else None

    def get_block_reason(self, request: Request, now: float) -> str:
        """Return why the request is blocked, or "" if it may be delivered.

        After the block expires, a request is admitted only if it has not already crashed another instance.
        """
        for suspect in self._find_suspects(request):
            is_poison = suspect.blame_score >= BLOCK_SCORE_THRESHOLD
            has_crashed_elsewhere = request.crash_count > 0
            if is_poison and (now < suspect.blocked_until or has_crashed_elsewhere):
                return (
                    f"this {request.method} crashed the app all {suspect.crash_count} times that it was delivered, "
                    "while other requests succeed; "
                    f"the sidecar blocks it for another {max(1, round(suspect.blocked_until - now))} s"
                )
        return ""

    def _find_suspects(self, request: Request) -> list[_SuspectRequest]:
        return [self._suspect_requests[key] for key in _fingerprints(request) if key in self._suspect_requests]


def _fingerprints(request: Request) -> tuple[Hashable, ...]:
    """Return the two keys under which a request's crashes are counted.

    One key is the method and path. The other adds the query and body, because they may be the cause of the crash.
    """
    path = request.target.partition(b"?")[0]
    return (request.method, path), (request.method, request.target, hash(request.body))
