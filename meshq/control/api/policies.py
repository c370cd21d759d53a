"""Endpoints for route policies. Every sidecar applies a change within 2 s."""

from typing import Annotated, Any

from fastapi import Query, Response

from meshq.control.api.blocking import WatchedSnapshot
from meshq.control.api.context import Mesh
from meshq.control.api.parameters import Flag, Paging, ServiceName
from meshq.control.api.routers import YAML_BODY, changes, errors, readers
from meshq.control.errors import NotThere
from meshq.core.errors import Code, refusing
from meshq.core.registry.route_policy_codec import policy_as_json
from meshq.formats.route_policy import RoutePolicy, doubts

PATH = "/v1/routes/{service}"
# The normalised form is a valid RoutePolicy. It is not a `response_model`, which would convert its values again.
_POLICY: dict[int | str, dict[str, Any]] = {200: {"model": RoutePolicy}}


@readers.get("/v1/routes", response_model=None, responses={200: {"model": list[RoutePolicy]}, **errors(429)})
async def list_route_policies(snapshot: WatchedSnapshot, paging: Paging) -> Any:
    return paging.page([policy_as_json(policy) for _, policy in sorted(snapshot.policies.items())], "service")


@readers.get(PATH, response_model=None, responses=_POLICY | errors(404))
async def get_route_policy(service: ServiceName, mesh: Mesh) -> Any:
    policy = (await mesh.pictures.now()).policies.get(service)
    if policy is None:
        raise _no_policy(service)
    return policy_as_json(policy)


@changes.put(PATH, response_model=None, responses=_POLICY, openapi_extra=YAML_BODY)
async def set_route_policy(
    service: ServiceName,
    body: RoutePolicy,
    mesh: Mesh,
    response: Response,
    dry_run: Annotated[Flag, Query(alias="dryRun", description="Validate the policy without storing it.")] = False,
) -> Any:
    """Replace the policy, and return its normalised form. The `Meshq-Doubts` header lists likely mistakes."""
    snapshot = await mesh.pictures.now()
    with refusing(Code.BAD_REQUEST):
        policy = body.to_policy(service, now_ms=mesh.clock.mesh_ms(), previous=snapshot.policies.get(service))
    if not dry_run:
        await mesh.pictures.registry.put_policy(service, policy)
    record = snapshot.services.get(service)
    if warnings := doubts(policy, record.majors if record is not None else ()):
        response.headers["Meshq-Doubts"] = "; ".join(warnings)
    return policy_as_json(policy)


@changes.delete(PATH, status_code=204, response_class=Response, responses=errors(404))
async def delete_route_policy(service: ServiceName, mesh: Mesh) -> None:
    existed = service in (await mesh.pictures.now()).policies
    await mesh.pictures.registry.put_policy(service, None)  # the snapshot may be stale
    if not existed:
        raise _no_policy(service)


def _no_policy(service: str) -> NotThere:
    return NotThere(f"{service} has no route policy: calls without a version go to its current major version")
