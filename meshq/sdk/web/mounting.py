"""The handlers of a service inside another server, ASGI or WSGI: the path below the mount, the fields of the answer,
and the lifespan around the first and the last request."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshq.core.errors import Code
from meshq.core.http import Headers, HttpResponse, header
from meshq.link.frames import UNHANDLED
from meshq.sdk.bodies import MAX_BODY
from meshq.sdk.problem import Problem
from meshq.sdk.reply import WITHOUT_BODY
from meshq.sdk.served import ServedService

_OF_THE_CONNECTION = frozenset({b"connection", b"transfer-encoding", UNHANDLED[0].lower()})


def below(path: bytes, root: str) -> bytes:
    """The part of `path` after `root`. Segments are counted and not compared, because `path` is percent-encoded and
    `root` is not.

    >>> below(b"/m%65sh/orders/a%2Fb", "/mesh")
    b'/orders/a%2Fb'
    >>> below(b"/mesh", "/mesh")
    b'/'
    >>> below(b"/orders", "")
    b'/orders'
    """
    return b"/" + b"/".join(path.split(b"/")[1 + root.count("/") :])


def fields(response: HttpResponse) -> Headers:
    """The fields of the answer, with its Content-Length."""
    found = [field for field in response.headers if field[0].lower() not in _OF_THE_CONNECTION]
    # The answer to a HEAD has its length already.
    if response.status not in WITHOUT_BODY and header(found, b"content-length") is None:
        found.append((b"Content-Length", b"%d" % len(response.body)))
    return found


def too_large() -> Problem:
    return Problem(Code.TOO_LARGE.value, f"the body is over {MAX_BODY} bytes")


@asynccontextmanager
async def living(service: ServedService) -> AsyncIterator[None]:
    """The service's own lifespan, around all requests. Afterwards the mesh is closed."""
    try:
        async with service.living():
            yield
    finally:
        await service.mesh.close()
