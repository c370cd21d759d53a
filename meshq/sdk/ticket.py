"""The result of `Mesh.send`: a durable call that goes on by itself, and its outcome."""

import asyncio
from contextlib import nullcontext
from typing import Any, Generic, Protocol, cast
from urllib.parse import quote

from meshq.core.errors import Code
from meshq.core.http import HttpResponse, header
from meshq.sdk.errors import APP_ERROR, AppError, CallError, error_of, mesh_error
from meshq.sdk.reply import Body, as_answer
from meshq.sdk.times import Seconds, seconds
from meshq.sdk.transport.manager import Transport

FIRST_LOOK, LONGEST_LOOK = 0.02, 1.0
"""Seconds between polls; each pause is 1.5 times the previous one."""
REQUEST_STATUS = b"meshq-request-status"
"""`pending`, `done` or `failed`; absent if the sidecar does not know the request."""


class SidecarApi(Protocol):
    """The parts of `Mesh` that a ticket uses."""

    @property
    def transport(self) -> Transport: ...
    async def ask(self, method: str, path: str, body: Any = None) -> Any: ...
    async def look(self, path: str) -> HttpResponse: ...


class Ticket(Generic[Body]):
    """A handle on a durable call whose result is a Body. Made by `Mesh.send` and `Mesh.ticket`.

    Example::

        ticket = await mesh.send("orders", "POST /create", order, returns=Receipt)
        receipt = await ticket.result(timeout=60)
    """

    def __init__(self, id: str, mesh: SidecarApi, returns: Any = Any) -> None:
        self.id = id
        """The call's id, in hex. Only this service can ask for the result."""
        self._path = f"/v1/requests/{quote(id, safe='')}"
        self._mesh = mesh
        self._returns = returns

    def __repr__(self) -> str:
        return f"<Ticket {self.id}>"

    async def done(self) -> bool:
        """Whether the call has succeeded or failed for good. Raises CallError if the sidecar cannot tell."""
        return not _is_pending(await self._look())

    async def result(self, timeout: Seconds | None = None) -> Body:
        """Wait for the result.

        The client polls its sidecar, for a long-running call once per second. If more than 100 such calls are awaited
        concurrently they take turns, so that with 500 a result may be noticed up to 5 s late.

        Args:
            timeout: how long to wait; None: for ever.

        Returns:
            The answer's body. The mesh keeps it for an hour.

        Raises:
            AppError: the call is a dead letter; the error is the app's last answer.
            MeshError: the mesh gave the call up, or no longer keeps its result (status 410).
            TimeoutError: there is no result yet; the call goes on.
        """
        try:
            async with asyncio.timeout(None if timeout is None else seconds(timeout)) as limit:
                response = await self._finished()
        except TimeoutError as late:
            if not limit.expired():
                raise
            raise mesh_error(Code.DEADLINE, "there is no result yet; the call goes on") from late
        if (error := _failure(response)) is not None:
            raise error
        return cast(Body, as_answer(response, self._returns, "the result"))

    async def cancel(self) -> bool:
        """Cancel the call. Returns True if it had not started, and so never will. Raises CallError if the sidecar
        cannot tell."""
        try:
            await self._mesh.ask("DELETE", self._path)
        except CallError as error:
            if error.status == 409:
                return False
            raise
        return True

    async def _finished(self) -> HttpResponse:
        pause = FIRST_LOOK
        while True:
            # A poll keeps its slot only if the call is still pending, so finished calls are collected without delay.
            async with self._mesh.transport.poll_slots if pause == LONGEST_LOOK else nullcontext():
                try:
                    response = await self._look()
                    if not _is_pending(response):
                        return response
                except CallError as error:
                    if not _passes(error):
                        raise
                await asyncio.sleep(pause)
            pause = min(1.5 * pause, LONGEST_LOOK)

    async def _look(self) -> HttpResponse:
        response = await self._mesh.look(self._path)
        if header(response.headers, REQUEST_STATUS) is None and (error := error_of(response)) is not None:
            raise error
        return response


def _is_pending(response: HttpResponse) -> bool:
    return header(response.headers, REQUEST_STATUS) == b"pending"


def _passes(error: CallError) -> bool:
    """Whether the error is transient: the sidecar has just restarted, or its store is away. An absent sidecar is
    not."""
    return error.by_mesh and (error.code == Code.BAD_GATEWAY or error.retry_after is not None)


def _failure(response: HttpResponse) -> CallError | None:
    error = error_of(response)
    if error is None and header(response.headers, REQUEST_STATUS) == b"failed":
        return AppError(APP_ERROR, "it is a dead letter", retryable=False)
    return error
