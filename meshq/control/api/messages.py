"""Endpoints that send and observe messages.

Calls and events are forwarded unchanged, so these endpoints read the raw request instead of a request model.
"""

import asyncio
from typing import Annotated, Any

from fastapi import Query, Request, Response
from pydantic import BaseModel, Field

from meshq.control.api import models
from meshq.control.api.context import Mesh, get_raw_request
from meshq.control.api.parameters import (
    ADDRESS_PATTERN,
    EVENT_PATTERN,
    ID_PATTERN,
    NAMESPACE_PARAM,
    DurationMs,
    EventNamespace,
    Flag,
    MessageId,
    string_param,
)
from meshq.control.api.routers import error_responses, operator_router
from meshq.core.names import NAMESPACE_PATTERN
from meshq.core.protocol.call import split_path
from meshq.http.apis import to_response, wait_for_disconnect


def _path_parameter(name: str, pattern: str, example: str) -> dict[str, Any]:
    schema = {"type": "string", "pattern": f"^(?:{pattern})$", "examples": [example]}
    return {"name": name, "in": "path", "required": True, "schema": schema}


async def call(request: Request, mesh: Mesh) -> Response:
    """Call a service with the operator's identity, in the same way as through a sidecar. Any method is allowed.

    Large request bodies and streamed responses pass through. A client that disconnects cancels its call. The
    address needs no namespace if only one namespace has a service with that name.
    """
    # An HTTP/1.0 client could not tell a truncated stream from a complete one.
    raw_request = get_raw_request(request)._replace(accepts_stream=request.scope.get("http_version") == "1.1")
    address, target, prefix = split_path(raw_request.target)
    call_task = asyncio.get_running_loop().create_task(mesh.call(raw_request, address, target, prefix))
    disconnect_task = asyncio.get_running_loop().create_task(wait_for_disconnect(request.receive))
    try:
        await asyncio.wait((call_task, disconnect_task), return_when=asyncio.FIRST_COMPLETED)
    finally:
        disconnect_task.cancel()
        is_abandoned = call_task.cancel()  # False if the call has already finished
    if is_abandoned:
        return Response(status_code=499)  # never sent; nginx logs this status for a client that has disconnected
    return to_response(call_task.result(), is_head=raw_request.method == b"HEAD")


# An empty list matches every method, which OpenAPI cannot express, so the routes after it only document this one.
operator_router.add_api_route("/v1/call/{target:path}", call, methods=[], operation_id="call", include_in_schema=False)
for _method in ("get", "post", "put", "patch", "delete"):
    operator_router.add_api_route(
        "/v1/call/{to}/{path}",
        call,
        methods=[_method],
        operation_id=f"call_{_method}",
        response_class=Response,
        responses={"default": {"description": "The app's own response, or a mesh error."}},
        openapi_extra={
            "parameters": [_path_parameter("to", ADDRESS_PATTERN, "orders@2"), _path_parameter("path", ".*", "a")]
        },
    )


@operator_router.post(
    "/v1/publish/{event:path}",
    status_code=202,
    response_model=models.PublishResponse,
    responses=error_responses(429, 504),
    openapi_extra={
        "parameters": [_path_parameter("event", EVENT_PATTERN, "payments.settled@1")],
        "requestBody": {"content": {"*/*": {"schema": {}}}},
    },
)
async def publish(request: Request, mesh: Mesh, namespace: EventNamespace = None) -> Response:
    """Publish an event or a batch of events, in the same way as through a sidecar."""
    return to_response(await mesh.publish(get_raw_request(request), namespace or ""))


@operator_router.get("/v1/trace/{message}", response_model=models.Trace, responses=error_responses(404))
async def trace_message(message: MessageId, mesh: Mesh) -> Any:
    """Return the history of one message, built from the job history and the sidecars' recent records."""
    return await mesh.trace_collector.get_trace(message)


class TapQuery(BaseModel):
    """The name of a tap, and the filters that select its messages."""

    tap: Annotated[str, string_param(ID_PATTERN)] = Field(description="The tap's name, chosen by the client.")
    of: Annotated[str, string_param(f"|{ADDRESS_PATTERN}|({NAMESPACE_PATTERN}/|(?=[^@]*\\.)){EVENT_PATTERN}")] = Field(
        "",
        description="Only this service or event: `orders@2`, `orders.shop`, `payments.settled`, `shop/payments.settled`.",
    )
    namespace: Annotated[str | None, NAMESPACE_PARAM] = Field(
        None, description="Only the services and events of this namespace. `of` must then name no namespace."
    )
    status: Annotated[str, string_param(r"[\x00-\x7f]{0,40}")] = Field(
        "", description="Only this status or mesh error: `404`, `5xx`, `timeout`."
    )
    slow: DurationMs = Field(None, description="Only messages that took at least this long.")
    failed: Flag = Field(False, description="Only messages with a status of 400 or more, or without a response.")
    payload: Flag = Field(False, description="Include headers and bodies, with credentials redacted.")


@operator_router.get("/v1/tap", response_model=models.TappedMessages)
async def poll_tap(_: Annotated[TapQuery, Query()], request: Request, mesh: Mesh) -> Any:
    """Return the messages that the sidecars have observed since the last request with the same `tap` name.

    A tap expires when the client stops polling it.
    """
    return await mesh.tap_collector.poll(request.query_params)  # the sidecars parse the same query
