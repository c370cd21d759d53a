"""Caches the publish destinations for which the broker denied permission."""

from typing import NamedTuple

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
_DEFAULT_EXCHANGE = ""
_WHOLE_EXCHANGE_SCOPE = ""


class _Denial(NamedTuple):
    problem: Problem
    expires_at: float


class DenialCache:
    """Caches the destinations for which the broker denied permission to publish.

    Each denial closes a channel that other messages share, so a denied destination is not retried for
    `DENIAL_TTL_SECONDS`, or `REPLY_DENIAL_TTL_SECONDS` in the case of a reply.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._denials: dict[tuple[str, str], _Denial] = {}
        """By exchange and `_permission_scope`."""

    def add(self, exchange: str, routing_key: str, reason: str) -> Problem:
        """Cache that the broker denied permission to publish, and return the error to report to callers.

        An empty `routing_key` denies the whole exchange.
        """
        now = self._clock.monotonic()
        problem = Problem(Code.DENIED, reason)
        self._denials = {denied_key: denial for denied_key, denial in self._denials.items() if denial.expires_at > now}
        is_reply = exchange in (REPLIES_EXCHANGE, _DEFAULT_EXCHANGE)  # the latter for replies to external clients
        ttl_seconds = REPLY_DENIAL_TTL_SECONDS if is_reply else DENIAL_TTL_SECONDS
        denial = _Denial(problem, expires_at=now + ttl_seconds)
        self._denials[exchange, _permission_scope(exchange, routing_key)] = denial
        if exchange == REPLIES_EXCHANGE:
            reply_denial_count = sum(denied_exchange == REPLIES_EXCHANGE for denied_exchange, _ in self._denials)
            if reply_denial_count >= MAX_REPLY_DENIALS:
                self._denials[REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY] = denial
        return problem

    def find(self, exchange: str, routing_key: str) -> Problem | None:
        """Return the cached denial for this exchange and routing key, if any."""
        if not self._denials:
            return None
        now = self._clock.monotonic()
        for scope in (_WHOLE_EXCHANGE_SCOPE, _permission_scope(exchange, routing_key)):
            denial = self._denials.get((exchange, scope))
            if denial is not None and denial.expires_at > now:
                return denial.problem
        return None


def _permission_scope(exchange: str, routing_key: str) -> str:
    """Return the part of a routing key that permissions depend on.

    That is the receiving service for a reply, and the final destination for a delayed message.
    """
    if exchange == REPLIES_EXCHANGE:
        return parse_reply_service(routing_key) or routing_key
    return parse_delay_destination(routing_key) or routing_key
