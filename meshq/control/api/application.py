"""The control API as an ASGI application.

Building routes takes time, so a process has one FastAPI application. `ControlApplication` binds it to a mesh."""

import asyncio
import logging
from collections.abc import Callable
from functools import cache
from typing import Any

from fastapi import Depends, FastAPI, Request, Response
from fastapi.responses import JSONResponse
from fastapi.routing import iter_route_contexts
from starlette.exceptions import HTTPException
from starlette.types import Message, Receive, Scope, Send

from meshq.control.api import (  # noqa: F401 - importing the endpoint modules fills the routers
    auth,
    dead_letters,
    instances,
    messages,
    models,
    policies,
    queues,
    registrations,
    routers,
    status,
)
from meshq.control.api.context import Context
from meshq.control.authorization import Access
from meshq.control.errors import InTheWay, NotThere, Unreachable
from meshq.control.mesh import ControlledMesh
from meshq.control.overview.live import LiveOverview
from meshq.control.registry_cache import registry_unreachable
from meshq.control.tokens import Tokens
from meshq.core.errors import Code, Problem, Refused
from meshq.core.http import RAW_REQUEST, HttpRequest, HttpResponse, conflict, problem
from meshq.core.scaling.model import EVERY
from meshq.interfaces import RegistryAway
from meshq.web import allow_anonymous, create_app, deny_by_default, http_error, permission_of, to_response

logger = logging.getLogger(__name__)

MAX_LOGGED_BODY = 300
DESCRIPTION = """The API behind the `meshq` command and the dashboard.

If `MESHQ_API_TOKEN` is not set, changes are accepted only on loopback, and need the header `Meshq-Api: 1` unless they
are a PUT of JSON or YAML. Every GET route also serves HEAD. An unknown number is null, never 0. Responses about
services, instances and routes have the headers `Meshq-Index`, for blocking queries, and `Meshq-Stale`, which is `true`
while the registry is unavailable."""

_ERRORS: dict[type[Exception], Callable[[Any], HttpResponse]] = {
    NotThere: lambda error: problem(404, "Not found", str(error)),
    InTheWay: lambda error: conflict(str(error)),
    Unreachable: lambda error: Problem(Code.UNAVAILABLE, str(error)).as_response(),
    RegistryAway: lambda error: Problem(Code.UNAVAILABLE, str(registry_unreachable(error))).as_response(),
}


async def _mesh_error(_: Request, error: Exception) -> Response:
    return to_response(next(convert(error) for kind, convert in _ERRORS.items() if isinstance(error, kind)))


async def _no_route(request: Request, error: HTTPException) -> Response:
    """Authorise a request before its 404 or 405, so that a CORS preflight or a probe without a token gets 403."""
    routes = iter_route_contexts(request.app.routes)
    declared = {permission_of(route) for route in routes if route.path_regex.match(request.scope["path"])}
    try:
        if auth.change in declared and request.method != "GET":
            await auth.change(request)
        elif auth.operate in declared:
            await auth.operate(request)
        elif declared.isdisjoint({allow_anonymous, auth.register}):
            await auth.read(request)
    except Refused as refused:
        return to_response(refused.problem.as_response())
    return await http_error(request, error)


@routers.public.get("/openapi.json", include_in_schema=False)
async def get_openapi() -> Response:
    return Response(_openapi_document(), media_type="application/json")


@cache
def _openapi_document() -> bytes:
    """FastAPI's document, corrected for the things that it cannot derive from the routes."""
    document = app.openapi()
    schemas = document["components"]["schemas"]
    schemas["Problem"] = models.Problem.model_json_schema()
    del schemas["HTTPValidationError"], schemas["ValidationError"]
    for operation in (operation for path in document["paths"].values() for operation in path.values()):
        operation["responses"].pop("422", None)  # invalid requests get 400
        if operation["security"] != [{auth.register.scheme_name: []}]:
            operation["security"].append({})  # the token is required only if one is configured
        if "application/yaml" in (content := operation.get("requestBody", {}).get("content", {})):
            content["application/yaml"] = content["application/json"]
        for parameter in operation.get("parameters", ()):
            match parameter["schema"].get("anyOf"):
                case [schema, {"type": "null"}]:  # a query has no null
                    parameter["schema"] = schema
    return bytes(JSONResponse(document).body)


def build_app() -> FastAPI:
    built = create_app(
        "meshq control API",
        description=DESCRIPTION,
        dependencies=[Depends(deny_by_default)],
        generate_unique_id_function=lambda route: route.name,
        separate_input_output_schemas=False,
        exception_handlers={404: _no_route, 405: _no_route, **dict.fromkeys(_ERRORS, _mesh_error)},
    )
    for router in (routers.readers, routers.changes, routers.operators, routers.registrations, routers.public):
        built.include_router(router)
    return built


app = build_app()


class ControlApplication:
    """The control API of one mesh.

    Args:
        mesh: The mesh.
        access: The authorisation rules.
        tokens: The registration tokens. Without them, no container can register.
        about: Returns further fields for `/v1/status`.
        overview_interval: Seconds between updates of the overview.
    """

    def __init__(
        self,
        mesh: ControlledMesh,
        access: Access,
        tokens: Tokens | None = None,
        about: Callable[[], dict[str, Any]] = dict,
        overview_interval: float = EVERY,
    ) -> None:
        self.overview = LiveOverview(mesh, about, overview_interval)
        self._context = Context(mesh, access, tokens or Tokens("", ()), self.overview, about)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request: HttpRequest = scope[RAW_REQUEST]
        state = {"context": self._context, "is_audited": False}

        async def send_and_audit(message: Message) -> None:
            if state["is_audited"] and message["type"] == "http.response.start":
                _audit(request, message["status"])
            await send(message)

        try:
            self._context.access.check_host(request)
        except Refused as refused:
            await to_response(refused.problem.as_response())(scope, receive, send)
            return
        # Routes match the encoded path, so that an id may contain %2F, and the path of a call %0A.
        await app({**scope, "path": scope["raw_path"].decode("latin-1"), "state": state}, receive, send_and_audit)

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """Handle a request from this process, without a server."""
        request = request._replace(headers=[*request.headers, (b"Meshq-Api", b"1")])
        path, _, query = request.target.partition(b"?")
        scope = {
            "type": "http",
            "method": request.method.decode(),
            "raw_path": path,
            "query_string": query,
            "headers": [(name.lower(), value) for name, value in request.headers],
            RAW_REQUEST: request,
        }
        received: asyncio.Queue[Message] = asyncio.Queue()
        sent: asyncio.Queue[Message] = asyncio.Queue()
        received.put_nowait({"type": "http.request", "body": request.body or b""})
        await self(scope, received.get, sent.put)
        start, body = sent.get_nowait(), sent.get_nowait()
        return HttpResponse(start["status"], start["headers"], body["body"])


def _audit(request: HttpRequest, status_code: int) -> None:
    body = " ".join((request.body or b"")[:MAX_LOGGED_BODY].decode("ascii", "backslashreplace").split())
    logger.info("operator: %s %s %s: %d", request.method.decode(), request.target.decode("latin-1"), body, status_code)
