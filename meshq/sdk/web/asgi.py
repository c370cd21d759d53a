"""The handlers of a service as an ASGI 3 application: to mount in FastAPI, Starlette or Django, or for an ASGI
server."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any
from urllib.parse import quote

from meshq.core.http import HttpRequest, HttpResponse, header
from meshq.sdk.bodies import MAX_BODY
from meshq.sdk.operation import PATH_SAFE
from meshq.sdk.problem import Problem
from meshq.sdk.served import ServedService
from meshq.sdk.web.mounting import below, fields, living, too_large

logger = logging.getLogger(__name__)

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]


class Gone(Exception):
    """The client hung up."""


class Asgi:
    """Made by `Service.asgi`. As the server's own application, it runs the service's lifespan. If another application
    mounts it, that one must enter the service's `lifespan` and call `Service.subscribe(prefix)`."""

    def __init__(self, service: ServedService) -> None:
        self._service = service

    def __repr__(self) -> str:
        return f"<Asgi {self._service.name}>"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Raises ValueError for a connection that is neither `http` nor `lifespan`, as ASGI requires."""
        if scope["type"] == "http":
            await self._answer(scope, receive, send)
        elif scope["type"] == "lifespan":
            await self._live(receive, send)
        else:
            raise ValueError(f"{self._service.name} accepts only HTTP requests here, not {scope['type']}")

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._unless_gone(await _read(scope, receive), receive)
        except Problem as problem:
            response = problem.as_response()
        except Gone:
            return
        head = [(name.lower(), value) for name, value in fields(response)]
        await send({"type": "http.response.start", "status": response.status, "headers": head})
        await send({"type": "http.response.body", "body": response.body})

    async def _unless_gone(self, request: HttpRequest, receive: Receive) -> HttpResponse:
        """The handler's answer. If the client hangs up, the handler is cancelled. Raises Gone."""
        loop = asyncio.get_running_loop()
        handling = loop.create_task(self._service.respond(request))
        leaving = loop.create_task(_disconnected(receive))
        try:
            await asyncio.wait((handling, leaving), return_when=asyncio.FIRST_COMPLETED)
            if not handling.done():
                raise Gone
            return handling.result()
        finally:
            handling.cancel()
            leaving.cancel()
            await asyncio.gather(handling, leaving, return_exceptions=True)

    async def _live(self, receive: Receive, send: Send) -> None:
        await receive()
        phase = "startup"
        try:
            async with living(self._service):
                await self._service.subscribe()
                await send({"type": "lifespan.startup.complete"})
                phase = "shutdown"
                await receive()
        except Exception as error:
            logger.exception("the %s of %s failed", phase, self._service.name)
            await send({"type": f"lifespan.{phase}.failed", "message": str(error)})
        else:
            await send({"type": "lifespan.shutdown.complete"})


async def _read(scope: Scope, receive: Receive) -> HttpRequest:
    body = bytearray()
    more = True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise Gone
        body += message.get("body", b"")
        if len(body) > MAX_BODY:
            raise too_large()
        more = message.get("more_body", False)
    headers = [(bytes(name), bytes(value)) for name, value in scope["headers"]]
    framed = any(header(headers, name) is not None for name in (b"content-length", b"transfer-encoding"))
    return HttpRequest(scope["method"].encode(), _target(scope), headers, bytes(body) if framed or body else None)


def _target(scope: Scope) -> bytes:
    path: str = scope["path"]
    raw: bytes = scope.get("raw_path") or quote(path, PATH_SAFE).encode()
    root = scope.get("root_path", "").rstrip("/")
    if root and (path == root or path.startswith(root + "/")):  # older servers leave the root out of the path
        raw = below(raw, root)
    query: bytes = scope.get("query_string", b"")
    return raw + b"?" + query if query else raw


async def _disconnected(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
