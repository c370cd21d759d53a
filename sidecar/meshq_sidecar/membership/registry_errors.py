"""Describes and logs errors from the registry client."""

import logging

from meshq.interfaces import RegistryUnavailableError

logger = logging.getLogger(__name__)


def describe_registry_error(error: Exception, previous_message: str) -> str:
    """Return a one-line description of an error from the registry client.

    Any error other than `RegistryUnavailableError` indicates a bug or corrupt registry data. It is logged with its
    traceback, unless its description equals `previous_message`.
    """
    if isinstance(error, RegistryUnavailableError):
        return str(error)
    message = f"cannot process the registry's response: {error!r}"
    if message != previous_message:
        logger.error("%s", message, exc_info=error)
    return message
