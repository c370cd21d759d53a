"""Writes data back to a registry that lost them: route policies, and versions without an instance. Every process with
the right to write does this. Newer data are never overwritten."""

import logging
from collections.abc import Mapping

from meshq.core.registry.recovery import LostServiceData
from meshq.interfaces import Registry, RegistryPermissionError, RegistryUnavailableError

logger = logging.getLogger(__name__)

NO_PERMISSION_HINT = "`meshq control` restores it if it has a copy; otherwise use `meshq route set`"
"""The advice in the log if this process may not write to the registry."""


class RegistryRestorer:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._errors: dict[str, str] = {}
        """Service -> why its data could not be written back."""

    async def restore(self, lost: Mapping[str, LostServiceData]) -> None:
        """Write back the lost data of each service. After a failure the next picture still lacks them, so the write is
        retried."""
        self._errors = {service: reason for service, reason in self._errors.items() if service in lost}
        for service, lost_data in lost.items():
            description = _describe_lost_data(service, lost_data)
            try:
                if lost_data.current is not None:
                    await self._registry.put_current_version(service, lost_data.current)
                if lost_data.majors or lost_data.policy_updated_ms:
                    await self._registry.restore(service, lost_data)
            except RegistryUnavailableError as error:
                reason = NO_PERMISSION_HINT if isinstance(error, RegistryPermissionError) else str(error)
                if self._errors.get(service) != reason:
                    logger.warning("the registry lost %s, which this process still applies: %s", description, reason)
                self._errors[service] = reason
                if not isinstance(error, RegistryPermissionError):
                    return
            else:
                logger.warning("the registry lost %s, which was put back", description)


def _describe_lost_data(service: str, lost: LostServiceData) -> str:
    parts = ["the route policy"] if lost.policy_updated_ms else []
    parts += ["the current major"] if lost.current is not None else []
    return f"{' and '.join([*parts, *(f'v{major}' for major in lost.majors)])} of {service}"
