"""Caches the publish destinations for which the broker denied permission."""

from meshq.core.errors import Code, Problem
from meshq.core.protocol.topology import REPLIES_EXCHANGE, parse_delay_destination, parse_reply_service
from meshq.interfaces import Clock

DENIAL_TTL_SECONDS = 5.0
REPLY_DENIAL_TTL_SECONDS = 60.0
"""How long to cache the broker's refusal to let this service publish a reply to one caller.

It is longer than `DENIAL_TTL_SECONDS`, because any caller can trigger another attempt by sending a request.
"""
MAX_REPLY_DENIALS = 5
UNVERIFIED_CALLER_KEY = "?"
"""Cache key that stands for all replies to callers that the broker has not authenticated.

Once the broker has denied permission to reply to `MAX_REPLY_DENIALS` services, a denial is cached under this key too.
Unauthenticated callers then get no replies, because they can claim a different service name in every request.
"""


class DenialCache:
    """Caches the destinations for which the broker denied permission to publish.

    Each denial closes a channel that other messages share, so a denied destination is not retried for a while.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[tuple[str, str], tuple[float, Problem]] = {}
        """Maps (exchange, permission scope) to the denial's expiry time and error.

        The scope is the result of `_permission_scope`. An empty scope covers the whole exchange.
        """

    def add(self, exchange: str, key: str, reason: str) -> Problem:
        """Cache that the broker denied permission to publish, and return the error to report to callers.

        An empty routing `key` denies the whole exchange.
        """
        now = self._clock.monotonic()
        problem = Problem(Code.DENIED, reason)
        self._entries = {denied_key: denial for denied_key, denial in self._entries.items() if denial[0] > now}
        ttl = REPLY_DENIAL_TTL_SECONDS if exchange in (REPLIES_EXCHANGE, "") else DENIAL_TTL_SECONDS
        self._entries[exchange, _permission_scope(exchange, key)] = (now + ttl, problem)
        if (
            exchange == REPLIES_EXCHANGE
            and sum(denied_key == REPLIES_EXCHANGE for denied_key, _ in self._entries) >= MAX_REPLY_DENIALS
        ):
            self._entries[REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY] = (now + ttl, problem)
        return problem

    def find(self, exchange: str, key: str) -> Problem | None:
        """Return the cached denial for this exchange and routing key, if any."""
        if not self._entries:
            return None
        now = self._clock.monotonic()
        for candidate in ("", _permission_scope(exchange, key)):
            expires_at, problem = self._entries.get((exchange, candidate), (0.0, None))
            if expires_at > now:
                return problem
        return None


def _permission_scope(exchange: str, key: str) -> str:
    """Return the part of a routing key that permissions depend on.

    That is the receiving service for a reply, and the final destination for a delayed message.
    """
    if exchange == REPLIES_EXCHANGE:
        return parse_reply_service(key) or key
    return parse_delay_destination(key) or key
