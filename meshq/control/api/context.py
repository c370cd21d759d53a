"""The objects that endpoints work with."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, cast

from fastapi import Depends, Request
from fastapi.requests import HTTPConnection

from meshq.control.authorization import Access
from meshq.control.mesh import ControlledMesh
from meshq.control.overview.live import LiveOverview
from meshq.control.tokens import Tokens
from meshq.core.http import RAW_REQUEST, HttpRequest


@dataclass(frozen=True, slots=True)
class Context:
    mesh: ControlledMesh
    access: Access
    tokens: Tokens
    overview: LiveOverview
    about: Callable[[], dict[str, Any]]
    """Returns further fields for `/v1/status`."""


def context_of(request: HTTPConnection) -> Context:
    return cast(Context, request.state.context)


def raw_request(request: HTTPConnection) -> HttpRequest:
    """Return the request as the client sent it."""
    return cast(HttpRequest, request.scope[RAW_REQUEST])


async def _mesh(request: Request) -> ControlledMesh:
    return context_of(request).mesh


Mesh = Annotated[ControlledMesh, Depends(_mesh)]
