"""Lets the routes of a `Service` receive and return bytes and files, as its event handlers and clients do.

FastAPI would take a `bytes` or `Path` parameter from the query, and encode such a result as a JSON string. A route is
first built as usual, so that FastAPI classifies its parameters, and then again with an adapted endpoint.
"""

import inspect
import io
from annotationlib import Format
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import reduce, wraps
from operator import or_
from pathlib import Path
from tempfile import _TemporaryFileWrapper
from types import UnionType
from typing import IO, Annotated, Any, Union, get_args, get_origin

from fastapi import APIRouter, Depends, Response, params
from fastapi.datastructures import DefaultPlaceholder
from fastapi.dependencies.models import Dependant
from fastapi.dependencies.utils import get_typed_return_annotation, get_typed_signature
from fastapi.responses import JSONResponse, StreamingResponse
from fastapi.routing import APIRoute, iter_route_contexts
from starlette.routing import BaseRoute

from meshq.sdk.annotations import iter_annotation_parts, iter_undefined_names, unwrap_alias
from meshq.sdk.bodies import BINARY_CONTENT_TYPE
from meshq.sdk.endpoints import Function, with_parameters
from meshq.sdk.raw_bodies import get_raw_body_reader, has_path_type
from meshq.sdk.transport.upload import Upload

_METHODS_WITH_BODY = frozenset({"POST", "PUT", "PATCH"})
_BINARY_CONTENT = {BINARY_CONTENT_TYPE: {"schema": {"type": "string", "format": "binary"}}}
_RESPONSE_PARAMETER = "_meshq_response"
"""The added parameter for the `Response` on which dependencies set headers, unless the handler has its own."""


class BinaryResponse(Response):
    """The response class of a route that is annotated to return bytes or a file."""

    media_type = BINARY_CONTENT_TYPE


class BinaryRoute(APIRoute):
    """The route class of a `Service`.

    Raises:
        TypeError: The handler has a parameter for the raw body, and another body parameter; or `check_parameters`
            rejects it.
    """

    def __init__(self, path: str, endpoint: Function, **options: Any) -> None:
        if isinstance(options.get("response_model"), DefaultPlaceholder):
            members = _get_union_members(get_typed_return_annotation(endpoint))
            if any(map(_is_file_type, members)):  # pydantic has no schema for a file, which is sent like bytes
                options["response_model"] = reduce(or_, [bytes if _is_file_type(item) else item for item in members])
        super().__init__(path, endpoint, **options)
        if changes := _plan_changes(self):
            super().__init__(path, **{"endpoint": endpoint, **options, **changes})
        check_parameters([self])


def adapt_router(router: APIRouter) -> None:
    """Adapt a router's routes before it is included. FastAPI then builds each of them again from its attributes."""
    for route_context in iter_route_contexts(router.routes):
        route = route_context.original_route
        if isinstance(route, APIRoute):
            for name, value in _plan_changes(route).items():
                setattr(route, name, value)


def check_parameters(routes: Sequence[BaseRoute]) -> None:
    """Reject the parameters of handlers and dependencies that FastAPI would not fill as their author expects.

    Raises:
        TypeError: A parameter's type is not defined, so that requests would fail or lose their body. Or a `Path` comes
            from the query without `Query()`: its author probably expects the uploaded file, and would open
            `?source=/etc/passwd` instead.
    """
    for route in iter_route_contexts(routes):
        for dependant in _iter_dependants(getattr(route, "dependant", None)):
            _check_types_are_defined(route.path, dependant)
            _check_paths_are_declared(route.path, dependant)


def _iter_dependants(dependant: Dependant | None) -> Iterator[Dependant]:
    """Yield a handler and all its direct and indirect dependencies."""
    if dependant is not None:
        yield dependant
        for dependency in dependant.dependencies:
            yield from _iter_dependants(dependency)


def _check_types_are_defined(route_path: str | None, dependant: Dependant) -> None:
    # FastAPI ignores the type of a parameter that a dependency fills, so only type checkers need to import that.
    for field in (
        *dependant.path_params,
        *dependant.query_params,
        *dependant.header_params,
        *dependant.cookie_params,
        *dependant.body_params,
    ):
        if name := next(iter_undefined_names(field.field_info.annotation), None):
            raise TypeError(
                f"route {route_path}: the type {name} of the parameter {field.name} is not defined yet: define or "
                "import it before the handler"
            )


def _check_paths_are_declared(route_path: str | None, dependant: Dependant) -> None:
    assert dependant.call is not None
    for field in dependant.query_params:
        parameter = get_typed_signature(dependant.call).parameters[field.name]
        declarations = (parameter.default, *iter_annotation_parts(parameter.annotation))
        if has_path_type(parameter.annotation) and not any(isinstance(item, params.Query) for item in declarations):
            function_name = getattr(dependant.call, "__name__", dependant.call)
            raise TypeError(
                f"route {route_path}: a caller could set the parameter {field.name} of {function_name} to any path on "
                "this machine, with the query string. To allow that, declare it with Annotated[Path, Query()]. A "
                "parameter receives the body as a file only if it is a plain Path without a default, on a POST, PUT or "
                "PATCH handler that was added before include_router"
            )


def _plan_changes(route: APIRoute) -> dict[str, Any]:
    """Return the arguments of `APIRoute` that must change, by name."""
    if hasattr(route.endpoint, "_is_adapted"):  # a router can be included twice
        return {}
    changes: dict[str, Any] = {}
    endpoint = route.endpoint
    parameters = dict(get_typed_signature(endpoint).parameters)
    if (body := _find_raw_body_parameter(route, parameters)) is not None:
        source = Depends(get_raw_body_reader(body.annotation))
        del parameters[body.name]  # as the last parameter, it is filled after the dependencies that authenticate
        parameters[body.name] = body.replace(annotation=Annotated[body.annotation, source])
        changes["openapi_extra"] = {"requestBody": {"content": _BINARY_CONTENT}} | (route.openapi_extra or {})
    if _may_return_binary(route):
        response_name = route.dependant.response_param_name or _RESPONSE_PARAMETER
        response_parameter = inspect.Parameter(response_name, inspect.Parameter.KEYWORD_ONLY, annotation=Response)
        parameters.setdefault(response_name, response_parameter)
        endpoint = _convert_binary_results(endpoint, response_name, route.status_code or 200)
        if unwrap_alias(route.response_model) in (bytes, Path):
            changes |= {"response_model": None, "response_class": BinaryResponse}
    elif body is None:
        return {}
    adapted_endpoint: Any = with_parameters(endpoint, parameters.values())
    adapted_endpoint.__signature__ = adapted_endpoint.__signature__.replace(
        return_annotation=inspect.signature(route.endpoint, annotation_format=Format.FORWARDREF).return_annotation
    )
    adapted_endpoint._is_adapted = True
    return {"endpoint": adapted_endpoint, "name": route.name, "description": route.description} | changes


def _find_raw_body_parameter(route: APIRoute, parameters: dict[str, inspect.Parameter]) -> inspect.Parameter | None:
    """Return the parameter that is annotated with only `bytes` or `Path`, has no default and is not part of the path."""
    if _METHODS_WITH_BODY.isdisjoint(route.methods or ()):
        return None
    query_parameters = [parameters[field.name] for field in route.dependant.query_params]
    candidates = [
        parameter
        for parameter in query_parameters
        if get_raw_body_reader(parameter.annotation) and parameter.default is parameter.empty
    ]
    if not candidates:
        return None
    if len(candidates) > 1 or route.body_field is not None:
        raise TypeError(
            f"{route.endpoint!r}: the parameter {candidates[-1].name} would receive the whole body, but so would "
            "another. To take it from the query instead, declare it with Annotated[..., Query()]"
        )
    return candidates[0]


def _may_return_binary(route: APIRoute) -> bool:
    """Return whether FastAPI would encode the handler's result as JSON, although its type allows bytes or a file."""
    response_class: Any = getattr(route.response_class, "value", route.response_class)  # a default is wrapped
    function = inspect.unwrap(route.endpoint)
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if is_generator or route.is_json_stream or not issubclass(response_class, JSONResponse):
        return False
    return any(member in (bytes, Path, Any, None) for member in _get_union_members(route.response_model))


def _get_union_members(annotation: Any) -> tuple[Any, ...]:
    annotation = unwrap_alias(annotation)
    members = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
    return tuple(map(unwrap_alias, members))


def _is_file_type(annotation: Any) -> bool:
    file_class = get_origin(annotation) or annotation
    return isinstance(file_class, type) and issubclass(file_class, (IO, io.IOBase))


def _convert_binary_results(function: Function, response_name: str, default_status: int) -> Function:
    """Wrap a handler so that a binary result becomes a response. A synchronous handler stays synchronous."""

    def call(arguments: dict[str, Any]) -> Any:
        return function(**{name: value for name, value in arguments.items() if name != _RESPONSE_PARAMETER})

    @wraps(function)
    async def call_async(**arguments: Any) -> Any:
        return _convert_result(await call(arguments), arguments[response_name], default_status)

    @wraps(function)
    def call_sync(**arguments: Any) -> Any:
        return _convert_result(call(arguments), arguments[response_name], default_status)

    return call_async if _is_async(function) else call_sync


def _is_async(function: Callable[..., Any]) -> bool:
    unwrapped = inspect.unwrap(function)
    return any(map(inspect.iscoroutinefunction, (function, unwrapped, type(unwrapped).__call__)))


def _convert_result(result: Any, template: Response, default_status: int) -> Any:
    """Return bytes or a file as a response with the status and headers of `template`, and any other result as it is."""
    status = template.status_code or default_status
    response: Response
    if isinstance(result, bytes | bytearray | memoryview):
        response = BinaryResponse(bytes(result), status)
    elif isinstance(result, Path | io.IOBase | _TemporaryFileWrapper):
        upload = Upload(result)
        headers = {} if upload.length is None else {"Content-Length": str(upload.length)}
        response = StreamingResponse(_read_and_close(upload, result), status, headers, BINARY_CONTENT_TYPE)
    else:
        return result
    if "content-type" in template.headers:
        del response.headers["content-type"]
    response.raw_headers += template.raw_headers
    return response


async def _read_and_close(upload: Upload, result: Any) -> AsyncIterator[bytes]:
    try:
        async for chunk in upload.iterate():
            yield chunk
    finally:
        upload.close()
        if not isinstance(result, Path):
            result.close()
