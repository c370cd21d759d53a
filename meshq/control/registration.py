"""Registration of containers without a sidecar: a container says where it is, and repeats that to renew its
registration.

Such an instance has no queues (it serves no major version), so it never gets calls. It exists only to be looked up,
here and by DNS. Nothing is kept here between two requests: the registry knows which instances are registered and under
which generation, so any replica of the control API can take the next request.

The next PUT is due within the answer's `renewWithin`; after `ttl` without one the instance is `suspect`. `commands` holds
the operators' commands to the instance, which reports in `state` that it obeys.
"""

from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from meshq.control.errors import ConflictError, NotFoundError
from meshq.control.registry_cache import RegistryCache
from meshq.core.errors import Code, problem_error
from meshq.core.registry.instances import LEASE_TTL_MS, Instance, InstanceState, Snapshot, visible_state
from meshq.interfaces import FencedError

MAX_INSTANCES_PER_SERVICE = 5000
"""Per service. This limits the harm that a stolen token can do."""


class RegistrationResult(NamedTuple):
    instance: Instance
    """With its visible state."""
    now_ms: int
    created: bool


async def register(cache: RegistryCache, requested: Instance) -> RegistrationResult:
    """Register or renew `requested`, with the state that the container reported."""
    snapshot = await cache.fetch_if_changed()
    existing = _find_instance(snapshot, requested.service, requested.id)
    if existing is not None and existing.state is not InstanceState.DOWN:
        _check_no_sidecar(existing)
        if _can_renew(existing, requested) and (renewed := await _renew_lease(cache, existing, requested)) is not None:
            return renewed
    elif existing is None:
        record = snapshot.services.get(requested.service)
        if record is not None and len(record.instances) >= MAX_INSTANCES_PER_SERVICE:
            raise problem_error(
                Code.OVERLOADED,
                f"{requested.service} has {len(record.instances):,} instances already, which is the limit",
            )
    await cache.registry.register(requested)
    registered = _find_instance(await cache.fetch(), requested.service, requested.id) or requested
    return RegistrationResult(
        registered, registered.last_seen_ms, created=existing is None or existing.state is InstanceState.DOWN
    )


async def deregister(cache: RegistryCache, service: str, instance_id: str) -> None:
    for get_snapshot in (cache.fetch_if_changed, cache.fetch):
        existing = _find_instance(await get_snapshot(), service, instance_id)
        if existing is None:
            break
        _check_no_sidecar(existing)
        with suppress(FencedError):  # it was registered again after the picture was taken
            await cache.registry.deregister(service, instance_id, existing.generation)
            return
    raise NotFoundError(f"{service} has no instance {instance_id[:80]!r}")


async def _renew_lease(cache: RegistryCache, existing: Instance, requested: Instance) -> RegistrationResult | None:
    """None if the instance must register again, because the registry lost it or another request was faster."""
    registry, generation = cache.registry, existing.generation
    try:
        heartbeat = await registry.heartbeat(requested.service, requested.id, generation, requested.load)
        if heartbeat is None:
            return None
        if dict(existing.metadata) != dict(requested.metadata):
            await registry.set_metadata(requested.service, requested.id, generation, requested.metadata)
        # Only an instance that reported `ready` becomes a suspect. For a paused instance, the picture hides the
        # reported state.
        reported_state = InstanceState.READY if existing.state is InstanceState.SUSPECT else existing.state
        if reported_state is not requested.state or reported_state is InstanceState.PAUSED:
            await registry.set_state(requested.service, requested.id, generation, requested.state)
    except FencedError:
        return None
    now_ms = heartbeat.now_ms
    state = visible_state(requested.state, existing.pause, existing.commands, now_ms, expired=False, evicted=False)
    return RegistrationResult(
        replace(requested, state=state, pause=existing.pause, commands=existing.commands), now_ms, created=False
    )


def _find_instance(snapshot: Snapshot, service: str, instance_id: str) -> Instance | None:
    record = snapshot.services.get(service)
    return None if record is None else next((i for i in record.instances if i.id == instance_id), None)


def _can_renew(existing: Instance, requested: Instance) -> bool:
    """Whether only those fields differ that a renewal can update."""
    return (
        existing.version == requested.version
        and dict(existing.endpoints) == dict(requested.endpoints)
        and (existing.ttl_ms or LEASE_TTL_MS) == requested.ttl_ms
    )


def _check_no_sidecar(existing: Instance) -> None:
    if existing.majors:
        raise ConflictError(
            f"{existing.service}/{existing.id} has a sidecar, which registers it: give this container another id, such as its host name"
        )
