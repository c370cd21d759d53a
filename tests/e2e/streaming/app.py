"""An aiohttp app with event streams, uploads and a WebSocket. Its argument is the port."""

import asyncio
import hashlib
import sys
from collections import defaultdict

from aiohttp import WSMsgType, web

routes = web.RouteTableDef()
values: dict[str, asyncio.Future[str]] = defaultdict(asyncio.Future)
"""Values that a handler or a test provides, and the other waits for."""


@routes.get("/")
async def page(_: web.Request) -> web.Response:
    return web.Response(text="<title>app</title>", content_type="text/html")


@routes.route("*", "/values/{name}")
async def value(request: web.Request) -> web.Response:
    future = values[request.match_info["name"]]
    if request.method == "PUT":
        future.set_result("")
    return web.Response(text=await asyncio.shield(future))


async def start_events(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    return response


@routes.get("/events/{name}")
async def events(request: web.Request) -> web.StreamResponse:
    """Send one event, and another once the value `name` is set. With `?break`, close the connection instead."""
    name, response = request.match_info["name"], await start_events(request)
    await response.write(b"data: first\n\n")
    try:
        await asyncio.shield(values[name])
    except asyncio.CancelledError:
        values[name].set_result("cancelled")
        raise
    if "break" in request.query:
        assert request.transport is not None
        request.transport.close()
    else:
        await response.write(b"data: second\n\n")
    return response


@routes.get("/numbers")
async def numbers(request: web.Request) -> web.StreamResponse:
    """Send the two events that follow `Last-Event-ID`, and end the stream. After the sixth, status 204 stops a browser."""
    last = int(request.headers.get("Last-Event-ID", "0"))
    if last == 6:
        return web.Response(status=204)
    response = await start_events(request)
    for number in (last + 1, last + 2):
        await response.write(f"retry: 10\nid: {number}\ndata: {number}\ndata: é\n\n".encode())
    return response


async def authorize(request: web.Request) -> None:
    if "Authorization" not in request.headers:
        raise web.HTTPUnauthorized(text="no token")
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    request.writer.output_size = 0  # as aiohttp's own handler does


@routes.put("/upload", expect_handler=authorize)
async def upload(request: web.Request) -> web.Response:
    if "Authorization" not in request.headers:
        raise web.HTTPUnauthorized(text="no token")
    digest = hashlib.sha256()
    async for chunk in request.content.iter_any():
        digest.update(chunk)
    return web.Response(text=digest.hexdigest())


@routes.get("/socket/{name}")
async def echo(request: web.Request) -> web.WebSocketResponse:
    """Echo messages, except for the commands `close` and `crash`. The value `name` gets the client's close frame."""
    socket = web.WebSocketResponse(protocols=["chat.v2"], max_msg_size=0)
    await socket.prepare(request)
    while (message := await socket.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
        if message.data == "close":
            await socket.close(code=4001, message=b"from the app")
        elif message.data == "crash":
            assert request.transport is not None
            request.transport.abort()
        elif message.type is WSMsgType.TEXT:
            await socket.send_str(message.data)
        else:
            await socket.send_bytes(message.data)
    values[request.match_info["name"]].set_result(f"{message.data} {message.extra}")
    return socket


if __name__ == "__main__":
    app = web.Application()
    app.add_routes(routes)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), handler_cancellation=True, shutdown_timeout=0.1)
