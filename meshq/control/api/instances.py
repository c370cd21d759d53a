"""Endpoints for services and their instances.

An instance follows an operator's command at its next renewal, and cannot end an operator's pause itself."""

from contextlib import suppress
from typing import Annotated, Any

from pydantic import AfterValidator, Field

from meshq.control.api import models
from meshq.control.api.blocking import WatchedSnapshot
from meshq.control.api.context import Mesh
from meshq.control.api.parameters import YEAR_MS, Paging, ServiceFilter, seconds_or_duration
from meshq.control.api.routers import changes, errors, readers
from meshq.control.errors import NotThere, Unreachable
from meshq.control.mesh import ControlledMesh
from meshq.core.diagnostics.findings import some
from meshq.core.errors import Code, refuse
from meshq.core.registry import views
from meshq.core.registry.instance_updates import MAX_REASON
from meshq.core.registry.instances import Instance, State
from meshq.formats.model import StrictModel

MAX_REPORT_AGE = 1.0
"""Seconds. An instance reports why it is not ready right after its state changes."""


def _check_reason(reason: str) -> str:
    if not reason.isprintable():
        raise ValueError("give one line of printable text")
    return reason


class NoOptions(StrictModel):
    pass


class PauseOptions(StrictModel):
    reason: Annotated[str, Field(max_length=MAX_REASON), AfterValidator(_check_reason)] | None = None
    """One line of printable text."""
    for_ms: Annotated[int, seconds_or_duration(1, YEAR_MS, "1ms and 366d")] | None = Field(None, alias="for")
    """Default: until the instance is resumed."""


@readers.get("/v1/services", response_model=list[models.Service], responses=errors(429))
async def list_services(snapshot: WatchedSnapshot, paging: Paging) -> Any:
    return paging.page(views.services(snapshot), "name")


@readers.get("/v1/services/{service}", response_model=models.ServiceWithInstances, responses=errors(404, 429))
async def get_service(service: str, snapshot: WatchedSnapshot, mesh: Mesh) -> Any:
    found = views.service_alone(snapshot, service)
    await _add_faults(mesh, found["instances"])
    return found


@readers.get("/v1/services/{service}/instances", response_model=list[models.Instance], responses=errors(404, 429))
async def list_service_instances(service: str, snapshot: WatchedSnapshot, paging: Paging, mesh: Mesh) -> Any:
    return paging.page((await get_service(service, snapshot, mesh))["instances"], "service", "id")


@readers.get("/v1/services/{service}/instances/{instance}", response_model=models.Instance, responses=errors(404))
async def get_service_instance(service: str, instance: str, mesh: Mesh) -> Any:
    return await get_instance(instance, mesh, service)


@readers.get("/v1/instances", response_model=list[models.Instance], responses=errors(429))
async def list_instances(snapshot: WatchedSnapshot, paging: Paging, mesh: Mesh, service: ServiceFilter = None) -> Any:
    return paging.page(await _add_faults(mesh, views.instances(snapshot, service)), "service", "id")


@readers.get("/v1/instances/{instance}", response_model=models.Instance, responses=errors(404))
async def get_instance(instance: str, mesh: Mesh, service: ServiceFilter = None) -> Any:
    return (await _add_faults(mesh, [views.instance(await _find(mesh, instance, service))]))[0]


@changes.post("/v1/instances/{instance}/pause", response_model=models.Instance, responses=errors(404))
async def pause_instance(
    instance: str, mesh: Mesh, service: ServiceFilter = None, options: PauseOptions | None = None
) -> Any:
    found, options = await _find(mesh, instance, service), options or PauseOptions.model_validate({})
    exists = await mesh.pictures.registry.pause(found.service, found.id, options.reason or "", options.for_ms, None)
    return await _updated(mesh, found, exists)


@changes.post("/v1/instances/{instance}/resume", response_model=models.Instance, responses=errors(404))
async def resume_instance(instance: str, mesh: Mesh, service: ServiceFilter = None, _: NoOptions | None = None) -> Any:
    """End an operator's pause."""
    found = await _find(mesh, instance, service)
    return await _updated(mesh, found, await mesh.pictures.registry.resume(found.service, found.id, None))


@changes.post("/v1/instances/{instance}/drain", response_model=models.Instance, responses=errors(404))
async def drain_instance(instance: str, mesh: Mesh, service: ServiceFilter = None, _: NoOptions | None = None) -> Any:
    """Make the instance finish its current messages and take no more."""
    found = await _find(mesh, instance, service)
    return await _updated(mesh, found, await mesh.pictures.registry.order_drain(found.service, found.id))


async def _updated(mesh: ControlledMesh, instance: Instance, exists: bool) -> dict[str, Any]:
    if not exists:
        raise NotThere(f"{instance.service}/{instance.id} is gone")
    return views.instance(await _find(mesh, instance.id, instance.service))


async def _add_faults(mesh: ControlledMesh, instances: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Add `fault` to the instances that are not ready."""
    if any(State(each["state"]) in views.UNREADY for each in instances):
        with suppress(Unreachable):
            views.explain(instances, await mesh.reports(MAX_REPORT_AGE))
    return instances


async def _find(mesh: ControlledMesh, instance_id: str, service: str | None) -> Instance:
    """`service` is needed if several services have an instance with this id."""
    snapshot = await mesh.pictures.now()
    candidates = [i for each in snapshot.services.values() for i in each.instances if service in (None, i.service)]
    found = [i for i in candidates if i.id == instance_id]
    if len(found) > 1:
        services = ", ".join(sorted(i.service for i in found))
        raise refuse(
            Code.BAD_REQUEST,
            f"several services have an instance {instance_id}: {services}. Choose one with ?service= (--service)",
        )
    if not found:
        of = f" of {service}" if service is not None else ""
        known = some(sorted(i.id for i in candidates), 10) or "none"
        raise NotThere(f"there is no instance {instance_id[:80]!r}{of}; instances known: {known}")
    return found[0]
