"""Registration of containers without a sidecar: a container says where it is, and repeats that to renew its
registration.

Such an instance has no queues (it serves no major version), so it never gets calls. It exists only to be looked up,
here and by DNS. Nothing is kept here between two requests: the registry knows which instances are registered and under
which generation, so any replica of the control API can take the next request.

The next PUT is due within the answer's `renewWithin`; after `ttl` without one the instance is `suspect`. `orders` holds
the operators' commands to the instance, which reports in `state` that it obeys.
"""

from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from meshq.control.errors import InTheWay, NotThere
from meshq.control.registry_cache import CurrentPicture
from meshq.core.errors import Code, refuse
from meshq.core.registry.instances import TTL_MS, Instance, Snapshot, State, visible_state
from meshq.interfaces import Fenced

MAX_INSTANCES = 5000
"""Per service. This limits the harm that a stolen token can do."""


class Registered(NamedTuple):
    instance: Instance
    """With its visible state."""
    now_ms: int
    created: bool


async def register(pictures: CurrentPicture, wanted: Instance) -> Registered:
    """Register or renew `wanted`, with the state that the container reported."""
    picture = await pictures.current()
    known = _find(picture, wanted.service, wanted.id)
    if known is not None and known.state is not State.DOWN:
        _check_no_sidecar(known)
        if _is_same(known, wanted) and (renewed := await _renew(pictures, known, wanted)) is not None:
            return renewed
    elif known is None:
        there = picture.services.get(wanted.service)
        if there is not None and len(there.instances) >= MAX_INSTANCES:
            raise refuse(
                Code.OVERLOADED,
                f"{wanted.service} has {len(there.instances):,} instances already, which is the limit",
            )
    await pictures.registry.register(wanted)
    found = _find(await pictures.now(), wanted.service, wanted.id) or wanted
    return Registered(found, found.last_seen_ms, created=known is None or known.state is State.DOWN)


async def deregister(pictures: CurrentPicture, service: str, ident: str) -> None:
    for take in (pictures.current, pictures.now):
        known = _find(await take(), service, ident)
        if known is None:
            break
        _check_no_sidecar(known)
        with suppress(Fenced):  # it was registered again after the picture was taken
            await pictures.registry.deregister(service, ident, known.generation)
            return
    raise NotThere(f"{service} has no instance {ident[:80]!r}")


async def _renew(pictures: CurrentPicture, known: Instance, wanted: Instance) -> Registered | None:
    """None if the instance must register again, because the registry lost it or another request was faster."""
    registry, generation = pictures.registry, known.generation
    try:
        renewal = await registry.renew(wanted.service, wanted.id, generation, wanted.load)
        if renewal is None:
            return None
        if dict(known.metadata) != dict(wanted.metadata):
            await registry.describe(wanted.service, wanted.id, generation, wanted.metadata)
        # Only an instance that reported `ready` becomes a suspect. For a paused instance, the picture hides the
        # reported state.
        told = State.READY if known.state is State.SUSPECT else known.state
        if told is not wanted.state or told is State.PAUSED:
            await registry.set_state(wanted.service, wanted.id, generation, wanted.state)
    except Fenced:
        return None
    now_ms = renewal.now_ms
    state = visible_state(wanted.state, known.pause, known.commands, now_ms, expired=False, evicted=False)
    return Registered(replace(wanted, state=state, pause=known.pause, commands=known.commands), now_ms, created=False)


def _find(picture: Snapshot, service: str, ident: str) -> Instance | None:
    there = picture.services.get(service)
    return None if there is None else next((i for i in there.instances if i.id == ident), None)


def _is_same(known: Instance, wanted: Instance) -> bool:
    """Whether only those fields differ that a renewal can update."""
    return (
        known.version == wanted.version
        and dict(known.endpoints) == dict(wanted.endpoints)
        and (known.ttl_ms or TTL_MS) == wanted.ttl_ms
    )


def _check_no_sidecar(known: Instance) -> None:
    if known.majors:
        raise InTheWay(
            f"{known.service}/{known.id} has a sidecar, which registers it: give this container another id, such as its host name"
        )
