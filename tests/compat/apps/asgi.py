"""The app for uvicorn: any ASGI server takes `app`."""

from collections.abc import Awaitable, Callable
from typing import Any

from tests.compat.apps.responses import answer

Message = dict[str, Any]


async def app(
    scope: dict[str, Any], receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
) -> None:
    if scope["type"] != "http":
        return
    target = scope["raw_path"].decode() + ("?" + scope["query_string"].decode() if scope["query_string"] else "")
    received = b""
    more = target != "/limited"
    while more:
        message = await receive()
        received += message.get("body", b"")
        more = message.get("more_body", False)
    headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in scope["headers"]]
    status, fields, body = answer(scope["method"], target, headers, lambda: received)
    if isinstance(body, bytes):
        if status not in (204, 304):
            fields = [*fields, ("Content-Length", str(len(body)))]
        body = [body]
    encoded = [(name.lower().encode(), value.encode("latin-1")) for name, value in fields]
    await send({"type": "http.response.start", "status": status, "headers": encoded})
    for piece in body:
        await send({"type": "http.response.body", "body": piece, "more_body": True})
    await send({"type": "http.response.body"})
