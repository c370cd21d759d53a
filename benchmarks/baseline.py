"""The request-reply baseline: a minimal, careful implementation on plain pika.

It uses pika's asyncio connection on uvloop, a quorum queue for requests and direct reply-to for replies, and
acknowledges each delivery separately.
"""

import argparse
import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Any

import pika
import uvloop
from pika.adapters.asyncio_connection import AsyncioConnection

from benchmarks.measure import BODY, build_body, run_closed_loop

QUEUE = "bench.baseline"
DIRECT_REPLY_TO = "amq.rabbitmq.reply-to"
PREFETCH = 100


async def open_channel(url: str) -> Any:
    """Open a new pika connection and return a channel on it."""
    loop = asyncio.get_running_loop()
    opened: asyncio.Future[Any] = loop.create_future()
    AsyncioConnection(pika.URLParameters(url), on_open_callback=opened.set_result, custom_ioloop=loop)
    return await await_callback((await opened).channel, "on_open_callback")


async def await_callback(
    operation: Callable[..., Any], callback_parameter: str = "callback", *args: Any, **kwargs: Any
) -> Any:
    """Call a callback-style pika operation and return the value that it passes to its callback."""
    result: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    operation(*args, **kwargs, **{callback_parameter: result.set_result})
    return await result


async def serve(url: str) -> None:
    channel = await open_channel(url)
    await await_callback(channel.queue_declare, queue=QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
    channel.basic_qos(prefetch_count=PREFETCH)

    def on_request(channel: Any, method: Any, properties: Any, body: bytes) -> None:
        reply_properties = pika.BasicProperties(
            content_type="application/json", correlation_id=properties.correlation_id
        )
        channel.basic_publish("", properties.reply_to, body, reply_properties)
        channel.basic_ack(method.delivery_tag)

    await await_callback(channel.basic_consume, queue=QUEUE, on_message_callback=on_request)
    print("ready", flush=True)
    await asyncio.Event().wait()


async def open_caller(url: str, body: bytes) -> Callable[[], Awaitable[None]]:
    """Open a connection, and return a function that makes one call on it."""
    channel = await open_channel(url)
    loop = asyncio.get_running_loop()
    pending: dict[str, asyncio.Future[None]] = {}
    ids = itertools.count()

    def on_reply(channel: Any, method: Any, properties: Any, body: bytes) -> None:
        pending.pop(properties.correlation_id).set_result(None)

    await await_callback(channel.basic_consume, queue=DIRECT_REPLY_TO, on_message_callback=on_reply, auto_ack=True)

    async def call_once() -> None:
        correlation_id = str(next(ids))
        reply = pending[correlation_id] = loop.create_future()
        properties = pika.BasicProperties(
            delivery_mode=2, content_type="application/json", correlation_id=correlation_id, reply_to=DIRECT_REPLY_TO
        )
        channel.basic_publish("", QUEUE, body, properties)
        await reply

    return call_once


async def call(url: str, concurrency: int, callers: int, body: bytes, seconds: float) -> None:
    calls = [await open_caller(url, body) for _ in range(callers)]
    calls = [calls[number % callers] for number in range(concurrency)]
    await run_closed_loop(calls, seconds)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("role", choices=["serve", "call"])
    parser.add_argument("url")
    parser.add_argument("--concurrency", type=int, default=1)
    parser.add_argument("--callers", type=int, default=1, help="number of connections that share the concurrency")
    parser.add_argument("--body-bytes", type=int, default=len(BODY))
    parser.add_argument("--seconds", type=float, default=5.0)
    arguments = parser.parse_args()
    if arguments.role == "serve":
        uvloop.run(serve(arguments.url))
    else:
        body = build_body(arguments.body_bytes)
        uvloop.run(call(arguments.url, arguments.concurrency, arguments.callers, body, arguments.seconds))


if __name__ == "__main__":
    main()
