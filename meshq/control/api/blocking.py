"""Blocking queries (long polling), as in Consul.

A request that passes the `Meshq-Index` of an earlier response as `?index=` waits until the registry changes.
"""

import asyncio
from typing import Annotated

from fastapi import Depends, Query, Request, Response
from starlette.requests import ClientDisconnect

from meshq.control.api.context import Mesh
from meshq.control.api.parameters import DurationMs, integer_param
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.views import MAX_BLOCKING_WAIT_SECONDS

DEFAULT_WAIT_MS = 30_000
MAX_INDEX = 10**18 - 1


async def _get_snapshot(
    request: Request,
    response: Response,
    mesh: Mesh,
    index: Annotated[
        int | None,
        integer_param(minimum=-1, maximum=MAX_INDEX),
        Query(description="The `Meshq-Index` of an earlier response. The request waits until the index has changed."),
    ] = None,
    wait: Annotated[DurationMs, Query(description="The maximum time to wait. Default: 30s. Capped at 10m.")] = None,
) -> Snapshot:
    if index is None:
        snapshot = await mesh.registry_cache.fetch()
    else:
        wait_ms = DEFAULT_WAIT_MS if wait is None else wait
        timeout = min(wait_ms / 1000, MAX_BLOCKING_WAIT_SECONDS)
        # The number of blocking queries is limited, so a client that disconnects must release its slot.
        change_task = asyncio.ensure_future(mesh.registry_cache.wait_for_change(index, timeout))
        disconnect_task = asyncio.ensure_future(_wait_for_disconnect(request))
        try:
            done_tasks, _ = await asyncio.wait([change_task, disconnect_task], return_when=asyncio.FIRST_COMPLETED)
        finally:
            change_task.cancel()
            disconnect_task.cancel()
        if change_task not in done_tasks:
            raise ClientDisconnect
        snapshot = change_task.result()
    response.headers["Meshq-Index"] = str(snapshot.revision)
    response.headers["Meshq-Stale"] = "true" if snapshot.stale else "false"
    return snapshot


async def _wait_for_disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


WatchedSnapshot = Annotated[Snapshot, Depends(_get_snapshot)]
