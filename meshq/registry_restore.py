"""Writes data back to a registry that lost them: route policies, and versions without an instance. Every process with
the right to write does this. Newer data are never overwritten."""

import logging
from collections.abc import Mapping

from meshq.core.registry.recovery import Lost
from meshq.interfaces import NotAllowed, Registry, RegistryAway

logger = logging.getLogger(__name__)

ASK = "`meshq control` restores it if it has a copy; otherwise use `meshq route set`"
"""The advice in the log if this process may not write to the registry."""


class Restoring:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._faults: dict[str, str] = {}
        """Service -> why its data could not be written back."""

    async def put_back(self, lost: Mapping[str, Lost]) -> None:
        """Write back the lost data of each service. After a failure the next picture still lacks them, so the write is
        retried."""
        self._faults = {service: fault for service, fault in self._faults.items() if service in lost}
        for service, what in lost.items():
            said = _named(service, what)
            try:
                if what.current is not None:
                    await self._registry.keep_current(service, what.current)
                if what.majors or what.policy_ms:
                    await self._registry.put_back(service, what)
            except RegistryAway as away:
                fault = ASK if isinstance(away, NotAllowed) else str(away)
                if self._faults.get(service) != fault:
                    logger.warning("the registry lost %s, which this process still applies: %s", said, fault)
                self._faults[service] = fault
                if not isinstance(away, NotAllowed):
                    return
            else:
                logger.warning("the registry lost %s, which was put back", said)


def _named(service: str, lost: Lost) -> str:
    parts = ["the route policy"] if lost.policy_ms else []
    parts += ["the current major"] if lost.current is not None else []
    return f"{' and '.join([*parts, *(f'v{major}' for major in lost.majors)])} of {service}"
