"""Decodes a response as the type that the caller requested, and defines `Reply`."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args, get_origin

from meshq.core.diagnostics.display import format_location
from meshq.core.http.messages import HttpResponse, decode_header_value, get_header
from meshq.core.http.url_rewriting import strip_mount_prefix
from meshq.sdk.bodies import InvalidBodyError, decode
from meshq.sdk.errors import AppError

INVALID_RESPONSE_STATUS = 502
_STATUSES_WITHOUT_CONTENT = (204, 205, 304)


@dataclass(frozen=True)
class Reply[Body = Any]:
    """A response with its status and headers. A call returns one with `returns=Reply` or `returns=Reply[Order]`."""

    body: Body
    """The body, decoded as the type argument. With a bare `Reply`, it is decoded by its content type."""
    status: int
    headers: Mapping[str, str]
    """The response headers. Names are case-insensitive."""
    content_type: str | None


def get_body_type(reply_type: Any) -> Any:
    """Return the body type of a `Reply` annotation: `Order` for `Reply[Order]`, and `Any` for a bare `Reply`."""
    return get_args(reply_type)[0] if get_origin(reply_type) is Reply else Any


def check_not_redirected(response: HttpResponse, returns: Any) -> None:
    """Raise `AppError` for a redirect, unless the caller can see its status. The called handler may not have run."""
    if 300 <= response.status < 400 and response.status != 304 and not _is_reply(returns):
        location = get_header(response.headers, b"location") or b""
        detail = (
            f"the app returned {response.status} with Location {format_location(location)!r}: correct the path, "
            "exempt it from middleware such as a login, or pass returns=Reply to get the redirect"
        )
        raise AppError(
            "redirect",
            detail,
            status=INVALID_RESPONSE_STATUS,
            retryable=False,
            fields={"location": location.decode("latin-1")},
        )


def _is_reply(returns: Any) -> bool:
    return returns is Reply or get_origin(returns) is Reply


def decode_response(
    response: HttpResponse,
    returns: Any,
    description: str = "the response",
    is_head: bool = False,
    host: bytes | None = None,
) -> Any:
    """Decode a response as the type `returns`.

    Args:
        response: A successful response.
        returns: The requested type; see `Mesh.call`.
        description: How error messages refer to the response.
        is_head: Whether the request was a HEAD, whose response has a content type but no body.
        host: The Host header that the caller set, if any. Used to remove the `/v1/call/...` prefix from headers such as
            `Location`.

    Raises:
        AppError: The body does not match `returns` (code `invalid`, status 502).
    """
    content_type = (get_header(response.headers, b"content-type") or b"").decode("latin-1")
    has_no_content = is_head or response.status in _STATUSES_WITHOUT_CONTENT  # FastAPI gives these a content type too
    body = None if has_no_content or not (response.body or content_type) else response.body
    try:
        if _is_reply(returns):
            headers = decode_headers(strip_mount_prefix(response.headers, host))
            value = decode(body, content_type, get_body_type(returns))
            return Reply(value, response.status, headers, content_type or None)
        return decode(body, content_type, returns)
    except InvalidBodyError as error:
        detail = f"{description}: {error.detail}"
        if returns is Path:
            detail += ". To write it to a file, use stream(...).save(path)"
        raise AppError(
            error.code, detail, status=INVALID_RESPONSE_STATUS, retryable=False, fields=error.fields
        ) from None


class CaseInsensitiveHeaders(dict[str, str]):
    """Header values by name. Names are stored in lower case, and lookups are case-insensitive.

    >>> headers = CaseInsensitiveHeaders({"x-user": "zoe"})
    >>> headers["X-User"], headers.get("X-User"), "X-User" in headers
    ('zoe', 'zoe', True)
    """

    def __missing__(self, name: str) -> str:
        lowercase_name = name.lower()
        if lowercase_name == name:
            raise KeyError(name)
        return self[lowercase_name]

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name.lower() if isinstance(name, str) else name)

    def get(self, name: str, default: Any = None) -> Any:
        """Return the value of a header, ignoring the case of its name, or `default`."""
        return super().get(name.lower(), default)


def decode_headers(headers: list[tuple[bytes, bytes]]) -> CaseInsensitiveHeaders:
    """Decode raw headers. If a header is repeated, its last value is used."""
    return CaseInsensitiveHeaders(
        {name.decode("latin-1").lower(): decode_header_value(value) for name, value in headers}
    )
