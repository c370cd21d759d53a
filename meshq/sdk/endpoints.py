"""Adapts handlers to FastAPI, which reads from a function's signature where each argument comes from."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Coroutine, Iterable
from functools import partial, update_wrapper
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Concatenate, Protocol, overload

from fastapi import Body, Depends
from fastapi.routing import APIRoute
from pydantic import AfterValidator

from meshq.sdk.annotations import unwrap_alias
from meshq.sdk.bodies import check_result
from meshq.sdk.operation import Operation
from meshq.sdk.raw_bodies import read_raw_body, save_raw_body

Function = Callable[..., Any]


class HandlerDecorator[B, R](Protocol):
    """Accepts an async or synchronous handler whose first parameter takes the body `B`, and that returns `R`."""

    @overload
    def __call__[**P](
        self, handler: Callable[Concatenate[B, P], Coroutine[Any, Any, R]], /
    ) -> Callable[Concatenate[B, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P](self, handler: Callable[Concatenate[B, P], R], /) -> Callable[Concatenate[B, P], R]: ...


class BodylessHandlerDecorator[R](Protocol):
    """Accepts an async or synchronous handler that returns `R`."""

    @overload
    def __call__[**P](self, handler: Callable[P, Coroutine[Any, Any, R]], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P](self, handler: Callable[P, R], /) -> Callable[P, R]: ...


def build_operation_endpoint(operation: Operation[Any, Any], path: str, handler: Function) -> Function:
    """Return a FastAPI endpoint that passes the operation's body to the handler's first parameter.

    Raises:
        TypeError: The handler has no parameter for the body, or expects a body that callers do not send.
    """
    parameters = list(get_unbound_parameters(handler).values())
    body_parameters = []
    if operation.body is not NoneType:
        if not parameters:
            raise TypeError(f"{handler!r} needs a first parameter for the body of {operation!r}")
        body_parameters.append(_annotate_body_parameter(parameters.pop(0), operation.body))
    # A throwaway route makes FastAPI classify the other parameters.
    if extra_fields := APIRoute(path, with_parameters(handler, parameters), response_model=None).dependant.body_params:
        raise TypeError(f"{handler!r}: {operation!r} declares no body for the parameter {extra_fields[0].name}")
    return with_parameters(handler, parameters + body_parameters)  # the other dependencies may reject the request


def build_response_model(result_type: Any) -> Any:
    """Return FastAPI's `response_model` for an operation, which rejects a result that would arrive changed."""
    if result_type in (bytes, NoneType):  # `BinaryRoute` sends bytes as they are
        return None
    if result_type is Any:  # the caller expects plain JSON, as from an ordinary route
        return Any
    return Annotated[result_type, AfterValidator(partial(check_result, result_type))]


def _annotate_body_parameter(parameter: inspect.Parameter, body_type: Any) -> inspect.Parameter:
    if body_type is bytes and parameter.annotation is Path:
        body_type = Path
        source = Depends(save_raw_body)
    else:
        source = Depends(read_raw_body) if body_type is bytes else Body()
    constraints = getattr(parameter.annotation, "__metadata__", ())
    return parameter.replace(annotation=Annotated[body_type, source, *constraints])


def get_unbound_parameters(function: Function) -> dict[str, inspect.Parameter]:
    """Return the parameters that no `partial` has bound, with their annotations resolved if possible."""
    try:
        signature = inspect.signature(function, eval_str=True)
    except NameError:  # imported only for type checkers; FastAPI resolves the other annotations
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
    bound_arguments = function.keywords if isinstance(function, partial) else {}
    # FastAPI unwraps an alias too, but not once we have wrapped it in `Annotated`.
    return {
        name: parameter.replace(annotation=unwrap_alias(parameter.annotation))
        for name, parameter in signature.parameters.items()
        if name not in bound_arguments
    }


def with_parameters(function: Function, parameters: Iterable[inspect.Parameter]) -> Function:
    """Wrap `function` with a different signature, which FastAPI inspects to determine the arguments."""
    wrapper: Any = update_wrapper(partial(function), function)
    wrapper.__signature__ = inspect.Signature(
        [parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in parameters]
    )
    return wrapper  # type: ignore[no-any-return]
