"""Self-registration of containers without a sidecar, which send their endpoints in a PUT and repeat it as a heartbeat.

Such an instance serves no major version and has no queues, so it never receives calls. It exists only for service
discovery through the control API and DNS. This module is stateless: the registry stores each instance and its
generation, so any replica of the control API can handle the next request.

The next PUT is due within the response's `renewWithin`. After `ttl` without one, the instance becomes `suspect`. The
response's `commands` holds the operator's commands, which the instance confirms by reporting the matching `state`.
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
"""The maximum number of registered instances of a service. It limits the damage from a stolen registration token."""


class RegistrationResult(NamedTuple):
    """The result of `register`."""

    instance: Instance
    """The instance, with its state as other clients see it (see `visible_state`)."""
    now_ms: int
    created: bool


async def register(cache: RegistryCache, requested: Instance) -> RegistrationResult:
    """Register the instance, or renew its lease, with the state that the container reported.

    Raises:
        ConflictError: The id belongs to an instance that has a sidecar.
        ProblemError: The service has reached `MAX_INSTANCES_PER_SERVICE`.
    """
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
                f"{requested.service} has reached the limit of registered instances ({len(record.instances):,})",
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
        with suppress(FencedError):  # it registered again after the snapshot was read
            await cache.registry.deregister(service, instance_id, existing.generation)
            return
    raise NotFoundError(f"{service} has no instance {instance_id[:80]!r}")


async def _renew_lease(cache: RegistryCache, existing: Instance, requested: Instance) -> RegistrationResult | None:
    """Renew the lease. Return None if the registry lost the instance or another request re-registered it first."""
    registry, generation = cache.registry, existing.generation
    try:
        heartbeat = await registry.heartbeat(requested.service, requested.id, generation, requested.load)
        if heartbeat is None:
            return None
        if dict(existing.metadata) != dict(requested.metadata):
            await registry.set_metadata(requested.service, requested.id, generation, requested.metadata)
        # Only an instance that reported `ready` can become `suspect`. For a paused instance, the snapshot does not show
        # the reported state.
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
    """Return whether `existing` and `requested` differ only in fields that a heartbeat can update."""
    return (
        existing.version == requested.version
        and dict(existing.endpoints) == dict(requested.endpoints)
        and (existing.ttl_ms or LEASE_TTL_MS) == requested.ttl_ms
    )


def _check_no_sidecar(existing: Instance) -> None:
    if existing.majors:
        raise ConflictError(
            f"{existing.service}/{existing.id} is registered by a sidecar: "
            "give this container another id, such as its host name"
        )
