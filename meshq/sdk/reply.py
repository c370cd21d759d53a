"""Decoding a response as the type that the caller wants."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, TypeVar, get_args, get_origin

from meshq.core.http import HttpResponse, as_the_app_said, header
from meshq.sdk.bodies import Invalid, decode
from meshq.sdk.errors import AppError

if TYPE_CHECKING:
    from typing_extensions import TypeVar as DefaultedTypeVar

    Body = DefaultedTypeVar("Body", default=Any)
else:  # typing.TypeVar takes a default only from Python 3.13 on
    Body = TypeVar("Body")

BAD_ANSWER = 502


@dataclass(frozen=True)
class Reply(Generic[Body]):
    """A response with its status and headers. A call returns one with `returns=Reply` or `returns=Reply[Order]`."""

    body: Body
    """With `returns=Reply`, it is decoded according to its content type."""
    status: int
    headers: Mapping[str, str]
    """The names are case-insensitive."""
    content_type: str | None


def body_type(declared: Any) -> Any:
    """Return Order for `Reply[Order]`, and Any for a bare `Reply`."""
    return get_args(declared)[0] if get_origin(declared) is Reply else Any


def as_answer(
    response: HttpResponse, returns: Any, what: str = "the answer", is_head: bool = False, host: bytes | None = None
) -> Any:
    """A response as `returns`; the response to a HEAD describes a body but has none. `host` is the Host header that the
    caller set, if any. Raises AppError `invalid`, with status 502."""
    content_type = (header(response.headers, b"content-type") or b"").decode("latin-1")
    body = None if is_head or not (response.body or content_type) else response.body
    try:
        if returns is Reply or get_origin(returns) is Reply:
            headers = by_name(as_the_app_said(response.headers, host))
            value = decode(body, content_type, body_type(returns))
            return Reply(value, response.status, headers, content_type or None)
        return decode(body, content_type, returns)
    except Invalid as invalid:
        detail = f"{what}: {invalid.detail}"
        raise AppError(invalid.code, detail, status=BAD_ANSWER, retryable=False, fields=invalid.fields) from None


class Fields(dict[str, str]):
    """Header fields by name. Names are stored in lower case, and lookups are case-insensitive.

    >>> fields = Fields({"x-user": "zoe"})
    >>> fields["X-User"], fields.get("X-User"), "X-User" in fields
    ('zoe', 'zoe', True)
    """

    def __missing__(self, name: str) -> str:
        lowered = name.lower()
        if lowered == name:
            raise KeyError(name)
        return self[lowered]

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name.lower() if isinstance(name, str) else name)

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name.lower(), default)


def by_name(headers: list[tuple[bytes, bytes]]) -> Fields:
    """If a field is repeated, the last one counts. Values are UTF-8, or else Latin-1 as in early HTTP."""
    return Fields({name.decode("latin-1").lower(): _text(value) for name, value in headers})


def _text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")
