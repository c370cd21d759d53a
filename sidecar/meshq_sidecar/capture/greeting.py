"""Detects the protocols whose server speaks first, such as MySQL and SSH, on a redirected connection."""

import asyncio
from contextlib import ExitStack, suppress
from typing import cast

from meshq.http.address import Connect
from meshq.http.pipe import Pipe
from meshq.http.verbatim import is_http_response
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout

GREETING_DELAY_SECONDS = 0.25
"""How long a new connection is silent before the sidecar checks whether its server speaks first."""
GREETING_TIMEOUT_SECONDS = 10.0
"""How long it then waits for that server. An idle HTTP connection must not occupy a pod for longer."""


async def wait_for_greeting(client: Pipe, connect: Connect, tasks: BackgroundTasks) -> Pipe | None:
    """Return a connection to the original destination if that speaks before the client does."""
    if await run_with_timeout(client.wait_readable(), GREETING_DELAY_SECONDS):
        return None
    greeting = tasks.start(_read_greeting(connect), "wait for a greeting")
    request = tasks.start(client.wait_readable(), "wait for a request")
    try:
        await asyncio.wait((greeting, request), return_when=asyncio.FIRST_COMPLETED)
        return greeting.result() if greeting.done() else None
    finally:
        greeting.cancel()
        request.cancel()


async def _read_greeting(connect: Connect) -> Pipe | None:
    with suppress(OSError), ExitStack() as stack:
        _, upstream = await connect(Pipe)
        stack.callback(upstream.close)
        await run_with_timeout(upstream.wait_readable(), GREETING_TIMEOUT_SECONDS)
        if upstream.buffer and not is_http_response(upstream.buffer):
            stack.pop_all()  # keeps the connection open
            return cast(Pipe, upstream)
    return None
