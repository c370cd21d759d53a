"""The `spec` of the custom resources MeshService and MeshServiceClaim. Their CRDs are generated from these models."""

from typing import Annotated, Any

from pydantic import BeforeValidator, GetPydanticSchema, StrictBool, field_validator

from meshq.formats.access_policy import NAMES_OR_WILDCARD, Namespace, ServiceAccess
from meshq.formats.model import StrictModel
from meshq.formats.route_policy import RoutePolicy
from meshq.formats.scaling_policy import ServiceScaling
from meshq.formats.types import ServiceName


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

    calls: Annotated[tuple[ServiceName, ...] | None, NAMES_OR_WILDCARD] = ()
    """The services that this service may call, or `"*"` for all."""

    def list_privileged_keys(self) -> list[str]:
        """Return the keys in use that can reach queues or event logs that the service does not own."""
        values = {"logs": self.logs, "from": self.sources, "to": self.destinations, "replies": self.replies}
        return [key for key, value in values.items() if value]


_Access = Annotated[MeshServiceAccess, _without_keys(namespace="the service is in the namespace of its MeshService")]
_Route = Annotated[
    RoutePolicy,
    _without_keys(
        service="the service has the name of its MeshService",
        scale="put it directly under spec",
        managedBy="the controller sets it",
    ),
]


class MeshServiceSpec(StrictModel):
    """The access, route and scaling policy of the service that has this resource's name. Each block is optional."""

    access: _Access | None = None
    """What the service may call, publish and subscribe to. Anything that is not listed is denied.

    Without this block, the Helm value `defaultAccess` applies. The keys `logs`, `from`, `to` and `replies` require
    `privileged: true` in the service's MeshServiceClaim.
    """
    route: _Route | None = None
    """The route policy: which version gets which calls, and who may call. It replaces `meshq route set`."""
    scale: ServiceScaling | None = None
    """The autoscaling targets: `{min: 0, max: 20, wait: 10s}`."""

    @field_validator("access", mode="before")
    @classmethod
    def _deny_if_empty(cls, access: Any) -> Any:
        """Treat null as an empty block, not as a missing one: server-side apply turns an emptied map into null."""
        return {} if access is None else access


class MeshServiceClaimSpec(StrictModel):
    """Assigns the service name that is this resource's name to a namespace. Delete the resource to release the name."""

    namespace: Namespace
    """The namespace that owns the service name. It cannot be changed."""
    privileged: StrictBool = False
    """Whether the service's MeshService may use `logs`, `from`, `to` and `replies` in its `access` block.

    These keys can reach the queues and event logs of other services.
    """
