"""The membership of this instance: its state, its registration, and its picture of the others.

core/registry/instances.py decides from the registration, the picture and the pauses whether the instance takes messages, and the
mesh is told its state.

The picture also tells this instance an operator's commands, whether the services of MESHQ_WAIT_FOR are ready, and
whether every instance of its own service is unhealthy."""

import logging
from collections.abc import Callable
from typing import Any

from meshq.core.names import show_server
from meshq.core.registry.instances import (
    ADMIN,
    Circumstances,
    Commands,
    Instance,
    Load,
    Snapshot,
    State,
    panics,
    standing,
)
from meshq.core.registry.load_reports import Report
from meshq.core.traffic.routing import missing
from meshq.interfaces import Clock, Registry
from meshq.messaging.sender import Usage
from meshq.settings import Settings
from meshq.tasks import Tasks, happens
from meshq_sidecar.membership.pause import Pausing
from meshq_sidecar.membership.registration import OwnCurrent, Registration, own_address
from meshq_sidecar.membership.watcher import FollowedPicture, OnDisk

logger = logging.getLogger(__name__)
FIRST_LOOK = 3.0
"""The most seconds to wait for the first picture. A silent registry times out after 2 s; then the disk's copy is
used."""


class Membership:
    """`start` and `stop` begin and end consuming; `drain` begins the drain; `load` and `report` go to the registry with
    every renewal."""

    def __init__(
        self,
        settings: Settings,
        registry: Registry,
        clock: Clock,
        disk: OnDisk | None,
        *,
        start: Callable[[], None],
        stop: Callable[[], None],
        drain: Callable[[], None],
        load: Callable[[], Load],
        report: Callable[[], Report],
    ) -> None:
        self._settings = settings
        self._drain = drain
        self.usage = Usage()
        first = Circumstances(serves=bool(settings.majors), waiting=bool(settings.wait_for))
        self.duty = Duty(first, start, stop, lambda state: self.registration.set_state(state))
        self.own_pause = Pausing(clock, self._on_pauses)
        self.ordered_pause = Pausing(clock, self._on_pauses)
        instance = Instance(
            settings.service,
            settings.instance,
            settings.service_version,
            settings.majors,
            self.duty.now.told,
            workload=settings.workload,
        )
        self.current = OwnCurrent(registry, settings.service, settings.instance, lambda: self.registration.tell_soon())
        self.registration = Registration(
            registry, clock, instance, load, report, self.usage, self.current, lambda: self.duty.note(fenced=True)
        )
        self.missing = settings.wait_for
        """The services of MESHQ_WAIT_FOR that are not ready. Stays () once all were ready: a service that goes away
        later does not stop this instance."""
        self.panic = False
        self.commands = Commands()
        self.pictures = FollowedPicture(registry, clock, disk, settings.service)
        self.pictures.on_change(self.see)
        self.pictures.on_change(self.current.see)

    async def open(self, tasks: Tasks) -> None:
        address, port = await own_address(self._settings.registry_url), self._settings.app_port
        endpoints = {} if port is None else {"http": show_server(address, port)}
        endpoints[ADMIN] = show_server(address, self._settings.admin_port)
        self.registration.found_at(show_server(address, self._settings.port), endpoints)
        tasks.start(self.registration.keep(), "keep the registration")
        tasks.start(self.pictures.follow(), "follow the registry")
        tasks.start(self.pictures.keep(), "keep the picture of the mesh")

    async def look(self) -> None:
        """Wait a moment for the first picture, which says who may call."""
        await happens(self.pictures.asked, FIRST_LOOK)

    async def close(self) -> None:
        """To be called after the tasks were closed."""
        self.own_pause.stop_timer()
        self.ordered_pause.stop_timer()
        await self.pictures.save()

    def _on_pauses(self) -> None:
        own, ordered = self.own_pause.held, self.ordered_pause.held
        self.registration.set_pause(own)
        self.duty.note(paused=own is not None, ordered_pause=ordered is not None)

    def see(self, picture: Snapshot) -> None:
        service = picture.services.get(self._settings.service)
        instances = () if service is None else service.instances
        own = next((each for each in instances if each.id == self._settings.instance), None)
        if own is not None:  # earlier commands hold while the registry does not know this instance
            self._obey(own, picture.stale)
        self._note_panic(service is not None and panics(service))
        if self.missing:
            self.missing = missing(self._settings.wait_for, picture)
            if not self.missing:
                logger.info("every service of MESHQ_WAIT_FOR is ready")
                self.duty.note(waiting=False)

    def _obey(self, own: Instance, stale: bool) -> None:
        # A pause is for the id of an instance, a drain for the process that was registered when it was ordered.
        drain = own.commands.drain and own.generation == self.registration.generation
        self.commands = own.commands._replace(drain=drain)
        if not stale:  # stale commands are obeyed, but not sent back to a registry that may have newer ones
            self.registration.ordered(self.commands)
        self.ordered_pause.obey(self.commands.pause)
        if drain:
            self._drain()

    def _note_panic(self, panic: bool) -> None:
        if panic and not self.panic:
            logger.error("every instance of %s is unhealthy: its messages wait in their queues", self._settings.service)
        elif self.panic and not panic:
            logger.info("%s has healthy instances again", self._settings.service)
        self.panic = panic

    def checks(self) -> dict[str, str]:
        checks = {"registry": self._registry_fault()}
        if self.missing:
            checks["waitFor"] = f"no ready instance yet of {', '.join(map(str, self.missing))}"
        return checks

    def _registry_fault(self) -> str:
        """An absent registry is no fault once this instance has been registered, or while the disk's picture is in
        use."""
        if not self.pictures.pictured:
            return self.pictures.fault
        if self.registration.fenced or not (self.registration.was_registered or self.pictures.from_disk):
            return self.registration.fault
        return ""

    def as_json(self) -> dict[str, Any]:
        instance, missing = self.registration.instance, self.missing
        return {
            "service": instance.service,
            "version": str(instance.version),
            "instance": instance.id,
            "state": self.duty.now.state.value,
            "consuming": self.duty.now.consumes,
            "registered": self.registration.generation is not None and not self.registration.fenced,
            "address": instance.address,
            "endpoints": dict(instance.endpoints),
            "metadata": dict(instance.metadata),
            "pause": self._pause(),
            "orders": {"pause": self.ordered_pause.as_json(), "drain": self.commands.drain},
            "waitFor": {str(each): "missing" if each in missing else "ready" for each in self._settings.wait_for},
            "picture": self._picture(),
        }

    def _pause(self) -> dict[str, Any] | None:
        """An operator's pause takes precedence, because the app cannot lift it."""
        for by, pause in (("operator", self.ordered_pause), ("self", self.own_pause)):
            if (shown := pause.as_json()) is not None:
                return {**shown, "by": by}
        return None

    def _picture(self) -> dict[str, Any] | None:
        pictures = self.pictures
        if not pictures.pictured:
            return None
        return {
            "revision": pictures.picture.revision,
            "age": round(pictures.age, 1),
            "stale": pictures.picture.stale,
            "fromDisk": pictures.from_disk,
        }


class Duty:
    """`start` and `stop` are called alternately, `start` first; `tell` gets every state to report to the registry."""

    def __init__(
        self, first: Circumstances, start: Callable[[], None], stop: Callable[[], None], tell: Callable[[State], None]
    ) -> None:
        self.here = first
        self._start = start
        self._stop = stop
        self._tell = tell
        self.now = standing(first)._replace(consumes=False)

    def note(self, **changes: bool) -> None:
        """Change some of the Circumstances, by their names."""
        self.here = self.here._replace(**changes)
        before, self.now = self.now, standing(self.here)
        if self.now.told is not before.told:
            self._tell(self.now.told)
        if self.now.consumes and not before.consumes:
            self._start()
        elif before.consumes and not self.now.consumes:
            self._stop()
