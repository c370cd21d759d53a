"""Answers in both directions: a handler's result as a response, and a response as the type that the caller wants."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic, TypeVar, get_args, get_origin

from meshq.core.http import HttpRequest, HttpResponse, as_the_app_said, header
from meshq.sdk.bodies import MSGPACK, Invalid, decode, encode_answer, encoding_type, is_msgpack
from meshq.sdk.outgoing import field as as_field
from meshq.sdk.outgoing import merge_headers
from meshq.sdk.problem import AppError

if TYPE_CHECKING:
    from typing_extensions import TypeVar as DefaultedTypeVar

    Body = DefaultedTypeVar("Body", default=Any)
else:  # typing.TypeVar takes a default only from Python 3.13 on
    Body = TypeVar("Body")

BAD_ANSWER = 502
WITHOUT_BODY = (204, 304)


@dataclass(frozen=True)
class Reply(Generic[Body]):
    """An answer with its status and header fields. A handler returns a Reply to set them (a plain value gives a 200,
    None a 204). A caller gets one with `returns=Reply` or `returns=Reply[Order]`.

    Example:
        >>> Reply({"id": 7}, status=201, headers={"Location": "/orders/7"}).status
        201

    Raises:
        ValueError: the status is not between 200 and 999.
    """

    body: Body = None  # type: ignore[assignment]
    """Like the body of `Mesh.call`. With `returns=Reply` it is decoded by its content type."""
    status: int = 200
    """200 to 999."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """They replace the SDK's defaults, but not `content_type`. In a received Reply, the names are case-insensitive."""
    content_type: str | None = None
    """None: the body's type decides."""

    def __post_init__(self) -> None:
        if not 200 <= self.status <= 999:
            raise ValueError(f"{self.status} is not the status of an answer")


def as_response(result: Any, request: HttpRequest, declared: Any = Any, status: int = 200) -> HttpResponse:
    """A handler's result as the response to `request`. `declared` is the handler's return type; `status` is for a
    result that is not a `Reply`. Raises TypeError, ValueError if the result cannot be encoded."""
    is_head = request.method == b"HEAD"
    if isinstance(result, Reply):
        reply, declared = result, Any if result.body is None else body_type(declared)
    else:
        reply = Reply(result, status)
    headers = [as_field(name, value) for name, value in reply.headers.items()]
    content_type = reply.content_type or encoding_type(reply.body, header(headers, b"content-type"))
    if content_type is None and not isinstance(reply.body, bytes | str | None):
        first_choice = (header(request.headers, b"accept") or b"").partition(b",")[0]
        content_type = MSGPACK if is_msgpack(first_choice.decode("latin-1")) else None
    encoded = encode_answer(reply.body, content_type, declared)
    status = 204 if reply.status == 200 and encoded.body is None else reply.status
    type_header = [as_field("Content-Type", encoded.content_type)] if encoded.content_type else []
    headers = merge_headers(headers, type_header) if reply.content_type else merge_headers(type_header, headers)
    has_body = not is_head and status not in WITHOUT_BODY
    if is_head and encoded.body is not None:
        headers = merge_headers([(b"Content-Length", b"%d" % len(encoded.body))], headers)
    return HttpResponse(status, headers, encoded.body or b"" if has_body else b"")


def body_type(declared: Any) -> Any:
    """Order for `Reply[Order]`. Any for other types, because a handler may always return a Reply instead."""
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
