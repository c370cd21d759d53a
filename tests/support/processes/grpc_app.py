"""A gRPC server and client on grpcio, with bytes as messages. It imports nothing else, so that it also runs in a pod.

grpc_app.py serve PORT           serve the service `t.T` and the health protocol
grpc_app.py load TARGET SECONDS  make unary calls on one channel, and print who responded to each, or its status
"""

import asyncio
import json
import os
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import grpc

BLOCK_BYTES = 50_000
"""The size of a message of `Count`. It is no divisor of any window, so a stream breaks in the middle of one."""
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
UNHEALTHY_SERVICE = b"down"


async def echo(request: bytes, context: Any) -> bytes:
    context.set_trailing_metadata([pair for pair in context.invocation_metadata() if pair[0].startswith("x-")])
    return request


async def fail(request: bytes, context: Any) -> None:
    await context.abort(grpc.StatusCode.NOT_FOUND, request.decode())


async def name(_: bytes, context: Any) -> bytes:
    return socket.gethostname().encode()


async def count(request: bytes, context: Any) -> AsyncIterator[bytes]:
    for number in range(int(request)):
        yield build_block(number)


async def chat(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request.upper()


async def check_health(request: bytes, context: Any) -> bytes:
    return b"\x08\x02" if request.endswith(UNHEALTHY_SERVICE) else b"\x08\x01"


def build_block(number: int) -> bytes:
    return (b"%d" % number).ljust(BLOCK_BYTES)


async def start_server(port: int, **options: Any) -> Any:
    unary = grpc.unary_unary_rpc_method_handler
    methods = {
        "Echo": unary(echo),
        "Fail": unary(fail),
        "Name": unary(name),
        "Count": grpc.unary_stream_rpc_method_handler(count),
        "Chat": grpc.stream_stream_rpc_method_handler(chat),
    }
    health = grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": unary(check_health)})
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("t.T", methods), health], **options)
    server.add_insecure_port(f"{os.environ.get('LISTEN', '127.0.0.1')}:{port}")
    await server.start()
    return server


async def serve(port: int) -> None:
    server, stop = await start_server(port), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    await stop.wait()
    await server.stop(10)


def load(target: str, seconds: float) -> None:
    """Stop after `seconds`, or when the file /tmp/stop appears. At least one round of calls is made."""
    outcomes, deadline = Counter[str](), time.monotonic() + seconds
    with grpc.insecure_channel(target, OPTIONS) as channel:
        while True:
            for call in [channel.unary_unary("/t.T/Name").future(b"", 120) for _ in range(6)]:
                outcomes[f"{call.code().name}: {call.details()}" if call.exception() else call.result().decode()] += 1
            if time.monotonic() >= deadline or os.path.exists("/tmp/stop"):
                break
            time.sleep(0.1)
    print(json.dumps(outcomes))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        asyncio.run(serve(int(sys.argv[2])))
    else:
        load(sys.argv[2], float(sys.argv[3]))
