"""The `spec` of the custom resource MeshService. Its CRD is generated from these models."""

from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, Field, GetPydanticSchema, field_validator

from meshq.core.names import EVENT_PATTERN, MAX_EVENT_NAME_LENGTH
from meshq.policies.access_policy import NAMES_OR_WILDCARD, Namespace, ServiceAccess
from meshq.policies.model import StrictModel
from meshq.policies.route_policy import RoutePolicy
from meshq.policies.route_policy_secrets import check_not_redacted
from meshq.policies.scaling_policy import ServiceScaling
from meshq.policies.types import ServiceReference, matching_pattern

MAX_SHARED_EVENTS = 16
"""The number of event patterns that one namespace may share with another, whose broker permissions list them."""
MAX_SHARING_NAMESPACES = 64


def _without_keys(**reasons: str) -> GetPydanticSchema:
    """Return an annotation that rejects some keys of a model, and lists them in the schema's `omittedKeys`."""

    def check(value: Any) -> Any:
        for key, reason in reasons.items():
            if isinstance(value, dict) and key in value:
                raise ValueError(f"remove the key {key}: {reason}")
        return value

    return GetPydanticSchema(
        BeforeValidator(check).__get_pydantic_core_schema__,
        lambda schema, generate: generate(schema) | {"omittedKeys": list(reasons)},
    )


class MeshServiceAccess(ServiceAccess):
    """The permissions of one service. Anything that is not listed is denied."""

    calls: Annotated[tuple[ServiceReference, ...] | None, NAMES_OR_WILDCARD] = ()
    """The services that this service may call, such as `billing` or `billing.finance`, or `"*"` for all."""

    def list_privileged_keys(self) -> list[str]:
        """Return the keys in use that can reach queues that the service does not own."""
        values = {"from": self.sources, "to": self.destinations, "replies": self.replies}
        return [key for key, value in values.items() if value]


_SharedEvent = Annotated[
    str,
    Field(max_length=MAX_EVENT_NAME_LENGTH),
    matching_pattern(rf"#|{EVENT_PATTERN}(\.[*#])?", "an event name, or a pattern that ends with .* or .#"),
]
_SharedEvents = Annotated[tuple[_SharedEvent, ...], Field(max_length=MAX_SHARED_EVENTS)]
_Route = Annotated[
    RoutePolicy,
    _without_keys(
        service="the service has the name of its MeshService",
        scale="put it directly under spec",
        managedBy="the controller sets it",
    ),
    AfterValidator(check_not_redacted),
]


class MeshServiceSpec(StrictModel):
    """The access, route and scaling policy of the service that has this resource's name. Each block is optional."""

    access: MeshServiceAccess | None = None
    """What the service may call, publish and subscribe to. Anything that is not listed is denied.

    Without this block, the Helm value `defaultAccess` applies. The keys `from`, `to` and `replies` require the label
    `meshq.io/privileged=true` on the namespace.
    """
    share: Annotated[dict[Namespace, _SharedEvents], Field(max_length=MAX_SHARING_NAMESPACES)] | None = None
    """The events of this namespace that other namespaces may subscribe to, by namespace: `{analytics: [orders.#]}`."""
    route: _Route | None = None
    """The route policy: which version gets which calls, and who may call. It replaces `meshq route set`."""
    scale: ServiceScaling | None = None
    """The autoscaling targets: `{min: 0, max: 20, wait: 10s}`."""
    prescale: Annotated[bool, Field(strict=True)] | None = None
    """Whether a change of `route` waits until a version that gains traffic is scaled up for it. Default: true.

    It applies only with `scale`. Set it to false for an immediate rollback.
    """

    @field_validator("access", mode="before")
    @classmethod
    def _deny_if_empty(cls, access: Any) -> Any:
        """Treat null as an empty block, not as a missing one: server-side apply turns an emptied map into null."""
        return {} if access is None else access
