"""The result of `Mesh.send`: a durable call that goes on by itself, and its outcome."""

import asyncio
from contextlib import nullcontext
from typing import Any, Generic, Protocol, cast
from urllib.parse import quote

from meshq.core.errors import Code
from meshq.core.http import HttpResponse, get_header
from meshq.sdk.errors import APP_ERROR, AppError, CallError, mesh_error, parse_call_error
from meshq.sdk.reply import Body, decode_response
from meshq.sdk.times import Seconds, to_seconds
from meshq.sdk.transport.manager import Transport

INITIAL_POLL_INTERVAL_SECONDS, MAX_POLL_INTERVAL_SECONDS = 0.02, 1.0
"""Seconds between polls; each pause is 1.5 times the previous one."""
REQUEST_STATUS_HEADER = b"meshq-request-status"
"""`pending`, `done` or `failed`; absent if the sidecar does not know the request."""


class SidecarApi(Protocol):
    """The parts of `Mesh` that a ticket uses."""

    @property
    def transport(self) -> Transport: ...
    async def api_request(self, method: str, path: str, body: Any = None) -> Any: ...
    async def api_get(self, path: str) -> HttpResponse: ...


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
        return not _is_pending(await self._fetch_status())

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
            async with asyncio.timeout(None if timeout is None else to_seconds(timeout)) as limit:
                response = await self._poll_until_finished()
        except TimeoutError as timeout_error:
            if not limit.expired():
                raise
            raise mesh_error(Code.DEADLINE, "there is no result yet; the call goes on") from timeout_error
        if (error := _get_result_error(response)) is not None:
            raise error
        return cast(Body, decode_response(response, self._returns, "the result"))

    async def cancel(self) -> bool:
        """Cancel the call. Returns True if it had not started, and so never will. Raises CallError if the sidecar
        cannot tell."""
        try:
            await self._mesh.api_request("DELETE", self._path)
        except CallError as error:
            if error.status == 409:
                return False
            raise
        return True

    async def _poll_until_finished(self) -> HttpResponse:
        interval = INITIAL_POLL_INTERVAL_SECONDS
        while True:
            # A poll keeps its slot only if the call is still pending, so finished calls are collected without delay.
            async with self._mesh.transport.poll_slots if interval == MAX_POLL_INTERVAL_SECONDS else nullcontext():
                try:
                    response = await self._fetch_status()
                    if not _is_pending(response):
                        return response
                except CallError as error:
                    if not _is_transient(error):
                        raise
                await asyncio.sleep(interval)
            interval = min(1.5 * interval, MAX_POLL_INTERVAL_SECONDS)

    async def _fetch_status(self) -> HttpResponse:
        response = await self._mesh.api_get(self._path)
        if (
            get_header(response.headers, REQUEST_STATUS_HEADER) is None
            and (error := parse_call_error(response)) is not None
        ):
            raise error
        return response


def _is_pending(response: HttpResponse) -> bool:
    return get_header(response.headers, REQUEST_STATUS_HEADER) == b"pending"


def _is_transient(error: CallError) -> bool:
    """Whether the error is transient: the sidecar has just restarted, or its store is away. An absent sidecar is
    not."""
    return error.by_mesh and (error.code == Code.BAD_GATEWAY or error.retry_after is not None)


def _get_result_error(response: HttpResponse) -> CallError | None:
    error = parse_call_error(response)
    if error is None and get_header(response.headers, REQUEST_STATUS_HEADER) == b"failed":
        return AppError(APP_ERROR, "it is a dead letter", retryable=False)
    return error
