"""A server (`serve PORT`) and a client (`call URL MODE`) on the official MCP SDK, with the streamable HTTP transport."""

import asyncio
import sys

from mcp import Client
from mcp.server.mcpserver import Context, MCPServer
from mcp.server.transport_security import TransportSecuritySettings

SESSIONS = 100


def serve(port: int) -> None:
    server = MCPServer("test", log_level="WARNING")
    progress_seen: dict[int, asyncio.Event] = {}

    @server.tool()
    async def double(number: int, ctx: Context) -> int:
        """Return only after the client has seen the progress notification, which requires an unbuffered stream."""
        progress_seen[number] = asyncio.Event()
        await ctx.report_progress(1, 2)
        await progress_seen[number].wait()
        return 2 * number

    @server.tool()
    async def confirm_progress(number: int) -> None:
        progress_seen[number].set()

    # By default, the server accepts only `localhost` in the Host header, and no mesh host names.
    security = TransportSecuritySettings(allowed_hosts=["127.0.0.1:*", "mcp.mesh"])
    server.run("streamable-http", port=port, transport_security=security)


async def run_session(url: str, mode: str, number: int, all_open: asyncio.Barrier) -> None:
    progress = asyncio.Event()

    async def on_progress(*_: object) -> None:
        progress.set()

    async with Client(url, mode=mode) as client, asyncio.TaskGroup() as tasks:
        await all_open.wait()
        result = tasks.create_task(client.call_tool("double", {"number": number}, progress_callback=on_progress))
        await progress.wait()
        await client.call_tool("confirm_progress", {"number": number})
        assert (await result).structured_content == {"result": 2 * number}


async def call(url: str, mode: str) -> None:
    for number in range(SESSIONS):
        await run_session(url, mode, number, asyncio.Barrier(1))
    all_open = asyncio.Barrier(SESSIONS)
    await asyncio.gather(*(run_session(url, mode, number, all_open) for number in range(SESSIONS)))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(int(sys.argv[2]))
    else:
        asyncio.run(call(*sys.argv[2:]))
