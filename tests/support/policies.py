"""Route and access policies for tests."""

from typing import Any

from meshq.core.registry.route_policy import Policy
from meshq.policies.access_policy import AccessPolicy, parse_access_policy
from meshq.policies.route_policy import RoutePolicy
from meshq.policies.yaml_file import YamlDocument


def parse_policy(service: str, data: object, *, now_ms: int = 0, previous: Policy | None = None) -> Policy:
    """Raises pydantic's ValidationError."""
    return RoutePolicy.model_validate(data).to_policy(service, now_ms=now_ms, previous_policy=previous)


def parse_access(data: dict[str, Any]) -> AccessPolicy:
    """Raises InvalidSettingsError."""
    return parse_access_policy(YamlDocument(data))
