"""Route policies for tests."""

from meshq.core.policy import Policy
from meshq.formats.route_policy import RoutePolicy


def parse_policy(service: str, data: object, *, now_ms: int = 0, previous: Policy | None = None) -> Policy:
    """Raises pydantic's ValidationError."""
    return RoutePolicy.model_validate(data).to_policy(service, now_ms=now_ms, previous=previous)
