"""The baselines for durable messages: careful implementations on plain pika's asyncio connection and uvloop.

- `publish`: publishes persistent, mandatory messages with confirms to the default exchange. `--concurrency` is the
  confirm window, which is kept full: each confirm releases the next message.
- `fill`: publishes `--count` messages to a queue as fast as possible.
- `drain`: consumes with prefetch 500 and acknowledges each message. With `--results`, it publishes one message to that
  queue per delivery and acknowledges after the confirm.
"""

import argparse
import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pika
import uvloop

from benchmarks.baseline import await_callback, open_channel
from benchmarks.measure import BODY, DrainMeter, run_closed_loop

PREFETCH = 500
FILL_WINDOW = 1000
DRAIN_TIMEOUT_SECONDS = 300.0
PERSISTENT = pika.BasicProperties(delivery_mode=2, content_type="application/json")


class ConfirmingPublisher:
    """Publishes to one queue with confirms. A nack, return or closed channel ends the process without a result."""

    def __init__(self, channel: Any, queue: str) -> None:
        self._channel = channel
        self._queue = queue
        self._tag = 0
        self._unconfirmed: dict[int, Callable[[], None]] = {}
        """Confirm callbacks by delivery tag."""
        self._oldest_unconfirmed = 1
        """All delivery tags below this one are confirmed."""

    async def open(self) -> ConfirmingPublisher:
        self._channel.add_on_return_callback(partial(_abort, "was returned as unroutable"))
        self._channel.add_on_close_callback(lambda channel, reason: _abort("failed because the channel closed", reason))
        await await_callback(self._channel.confirm_delivery, "callback", self._on_confirm)
        return self

    def publish(self, on_confirmed: Callable[[], None], body: bytes = BODY, properties: Any = PERSISTENT) -> None:
        self._tag += 1
        self._unconfirmed[self._tag] = on_confirmed
        self._channel.basic_publish("", self._queue, body, properties, mandatory=True)

    def _on_confirm(self, frame: Any) -> None:
        if not isinstance(frame.method, pika.spec.Basic.Ack):
            _abort("was rejected by the broker", frame.method)
        tag = frame.method.delivery_tag
        if not frame.method.multiple:
            self._unconfirmed.pop(tag)()
            return
        for confirmed_tag in range(self._oldest_unconfirmed, tag + 1):
            if on_confirmed := self._unconfirmed.pop(confirmed_tag, None):
                on_confirmed()
        self._oldest_unconfirmed = tag + 1


def _abort(event: str, *reason: Any) -> None:
    raise SystemExit(f"a message {event}: {reason}")


async def publish(url: str, queue: str, concurrency: int, seconds: float) -> None:
    publisher = await ConfirmingPublisher(await open_channel(url), queue).open()
    loop = asyncio.get_running_loop()

    async def publish_one() -> None:
        confirmed: asyncio.Future[None] = loop.create_future()
        publisher.publish(partial(confirmed.set_result, None))
        await confirmed

    await run_closed_loop([publish_one] * concurrency, seconds)


async def fill(url: str, queue: str, count: int) -> None:
    publisher = await ConfirmingPublisher(await open_channel(url), queue).open()
    all_confirmed = asyncio.Event()
    remaining, unconfirmed = count, count

    def on_confirmed() -> None:
        nonlocal unconfirmed
        unconfirmed -= 1
        if not unconfirmed:
            all_confirmed.set()
        publish_next()

    def publish_next() -> None:
        nonlocal remaining
        if remaining:
            remaining -= 1
            publisher.publish(on_confirmed)

    for _ in range(FILL_WINDOW):
        publish_next()
    async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
        await all_confirmed.wait()


async def drain(url: str, queue: str, count: int, results: str) -> None:
    channel = await open_channel(url)
    channel.basic_qos(prefetch_count=PREFETCH)
    publisher = await ConfirmingPublisher(await open_channel(url), results).open() if results else None
    meter = DrainMeter(count)

    def on_message(channel: Any, method: Any, properties: Any, body: bytes) -> None:
        if publisher is None:
            finish(method.delivery_tag)
        else:
            publisher.publish(partial(finish, method.delivery_tag))

    def finish(tag: int) -> None:
        channel.basic_ack(tag)
        meter.add()

    await await_callback(channel.basic_consume, queue=queue, on_message_callback=on_message)
    async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
        await meter.finished.wait()
    await _close(channel)


async def _close(channel: Any) -> None:
    """Close the connection and wait until all acknowledgements have been written."""
    closed = asyncio.Event()
    channel.connection.add_on_close_callback(lambda *_: closed.set())
    channel.connection.close()
    async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
        await closed.wait()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("role", choices=["publish", "fill", "drain"])
    parser.add_argument("url")
    parser.add_argument("queue")
    parser.add_argument("--concurrency", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--count", type=int, default=20_000)
    parser.add_argument("--results", default="")
    arguments = parser.parse_args()
    if arguments.role == "publish":
        uvloop.run(publish(arguments.url, arguments.queue, arguments.concurrency, arguments.seconds))
    elif arguments.role == "fill":
        uvloop.run(fill(arguments.url, arguments.queue, arguments.count))
    else:
        uvloop.run(drain(arguments.url, arguments.queue, arguments.count, arguments.results))


if __name__ == "__main__":
    main()
