"""Encodes, decodes, reads and writes a job's values: named JSON that is written once, and kept until the job ends."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from meshq.core.delivery.waits import check_value_name
from meshq.core.errors import Code
from meshq.sdk.bodies import JSON_CONTENT_TYPE, encode, validate
from meshq.sdk.errors import CallError, parse_call_error
from meshq.sdk.streaming import buffer_response

if TYPE_CHECKING:
    from meshq.sdk.mesh import Mesh

NULL = b"null"
"""The value that a timeout writes."""
RETRY_SECONDS = 1.0
_NAME_SEPARATOR = re.compile(r"\s*[{,:]\s*")


class _SpelledFloat(float):
    """A float whose `str` is its JSON text. pydantic builds a `Decimal` from that, so no digit is lost."""

    text: str

    def __str__(self) -> str:
        return self.text


def _parse_float(text: str) -> float:
    if repr(float(text)) == text:
        return float(text)
    number = _SpelledFloat(text)
    number.text = text
    return number


def check_name(name: object) -> str:
    """Return the name of a step, a wait or a signal. Raise TypeError or ValueError if it is invalid."""
    if not isinstance(name, str):
        raise TypeError(f"the name must be a string such as 'approval' or 'page-7', not {type(name).__name__}")
    return check_value_name(name)


def format_value_path(job_path: str, name: str) -> str:
    """Return the path of one value, given that of its job."""
    return f"{job_path}/values/{quote(name, safe='')}"


def encode_value(value: Any) -> bytes:
    """Return a value as JSON. Raise TypeError if it has no such form."""
    if isinstance(value, bytes | bytearray | memoryview):
        raise TypeError("bytes are not JSON: encode them as text, or store them elsewhere and use a reference")
    return encode(value, JSON_CONTENT_TYPE).body or NULL


def decode_value(text: bytes, returns: Any) -> Any:
    """Decode a value as the type `returns`.

    Raises:
        InvalidBodyError: The value does not match the type.

    Examples:
        >>> from decimal import Decimal
        >>> decode_value(b"[1.10, 0.10000000000000000001]", list[Decimal])
        [Decimal('1.10'), Decimal('0.10000000000000000001')]
    """
    if returns is None or returns is type(None):
        return None
    return validate(returns, json.loads(text, parse_float=None if returns is Any else _parse_float))


def split_values(document: str) -> dict[str, bytes]:
    """Return the members of a JSON object as they are written.

    >>> split_values('{"price": 1.10, "by": {"id": 7}}')
    {'price': b'1.10', 'by': b'{"id": 7}'}
    """
    decoder = json.JSONDecoder(parse_int=str)  # `int` limits the number of digits
    values = {}
    end = 0
    while (opening := _NAME_SEPARATOR.match(document, end)) and document[opening.end()] == '"':
        name, end = decoder.raw_decode(document, opening.end())
        colon = _NAME_SEPARATOR.match(document, end)
        assert colon is not None
        _, end = decoder.raw_decode(document, colon.end())
        values[name] = document[colon.end() : end].encode()
    return values


class OwnValues:
    """The values of the job that a handler is running. Each request waits while Redis is unavailable or full.

    Args:
        mesh: The handler's client.
        job_id: The job's ID.
        has_ended: Returns whether the attempt has ended, after which a failed request is not repeated.
    """

    def __init__(self, mesh: Mesh, job_id: str, has_ended: Callable[[], object]) -> None:
        self._mesh = mesh
        self._job_path = f"/v1/jobs/{quote(job_id, safe='')}"
        self._has_ended = has_ended
        self._values: dict[str, bytes] | None = None
        self._load_lock = asyncio.Lock()

    async def load(self) -> dict[str, bytes]:
        """Return the JSON of each value. They are read once: a later signal makes the job resume without delay."""
        async with self._load_lock:
            if self._values is None:
                self._values = await self._repeat(self._read)
        return self._values

    async def save(self, name: str, text: bytes) -> bytes:
        """Write a value, and return the one that counts: an earlier write wins. Raises `CallError`."""
        values = await self.load()
        try:
            await self._repeat(partial(self._mesh.api_request, "PUT", format_value_path(self._job_path, name), text))
        except CallError as error:
            if error.status != 409:
                raise
            text = (await self._repeat(self._read))[name]
        values[name] = text
        return text

    async def _read(self) -> dict[str, bytes]:
        response = await buffer_response(await self._mesh.api_get(f"{self._job_path}/values"), timeout=None)
        if (error := parse_call_error(response)) is not None:
            raise error
        return split_values(response.body.decode())

    async def _repeat[T](self, request: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await request()
            except CallError as error:
                is_transient = error.retryable and error.code in (Code.UNAVAILABLE, Code.OVERLOADED)
                if not is_transient or self._has_ended():
                    raise
            await asyncio.sleep(RETRY_SECONDS)
