"""What all ways of serving share: their view of a `Service`, and the subscriptions of its event handlers."""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

from meshq.core.http import HttpRequest, HttpResponse
from meshq.core.known_subscriptions import EVENTS_PATH
from meshq.sdk.mesh import Mesh
from meshq.sdk.problem import CallError

logger = logging.getLogger(__name__)

AGAIN = 0.5
"""Seconds before a failed subscription request is repeated."""
WITHOUT_HANDLERS = 0.25
"""Seconds that a service without event handlers spends looking for old subscriptions. Such a service must be able to
start without a sidecar."""


class ServedService(Protocol):
    """The parts of `Service` that serving needs."""

    name: str
    version: str
    has_version: bool
    mesh: Mesh

    def living(self) -> AbstractAsyncContextManager[object]: ...
    async def respond(self, request: HttpRequest, *, linked: bool = False) -> HttpResponse: ...
    async def serve(self) -> None: ...
    async def subscribe(self, prefix: str = "") -> None: ...
    def subscriptions(self, prefix: str = "") -> dict[str, dict[str, Any]]: ...


async def subscribe(mesh: Mesh, prefix: str, wanted: Mapping[str, Any]) -> None:
    """`wanted`, `prefix`: see Service.subscriptions. Raises CallError."""
    for name, said in wanted.items():
        await _put(mesh, name, said)
    try:
        async with asyncio.timeout(None if wanted else WITHOUT_HANDLERS):
            await _end_others(mesh, prefix, wanted)
    except TimeoutError:
        logger.debug("there is no sidecar yet, and no event handler needs one")
    except CallError as error:
        logger.warning("subscriptions of an earlier start may still exist: %s", error.detail)


async def _put(mesh: Mesh, name: str, said: Mapping[str, Any]) -> None:
    while True:
        await mesh.ready()
        try:
            await mesh.ask("PUT", f"/v1/subscriptions/{name}", said)
            return
        except CallError as error:
            if not (error.retryable and error.by_mesh):
                raise
            logger.warning("subscription %s could not be made yet: %s", name, error.detail)
        await asyncio.sleep(AGAIN)


async def _end_others(mesh: Mesh, prefix: str, wanted: Mapping[str, Any]) -> None:
    """End the subscriptions that no handler has any more. The sidecar outlives the app, and keeps those of its earlier
    starts."""
    for each in await mesh.ask("GET", "/v1/subscriptions"):
        name = each["name"]
        if name not in wanted and each["path"] == prefix + EVENTS_PATH + name:
            logger.info("no handler has the subscription %s any more: it ends", name)
            await mesh.ask("DELETE", f"/v1/subscriptions/{name}")
