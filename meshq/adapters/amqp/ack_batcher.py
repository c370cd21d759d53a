"""Batches consumer acknowledgements, to reduce the disk writes of quorum queues."""

import asyncio
from collections import deque

from meshq.adapters.amqp import frames
from meshq.adapters.amqp.channel import Channel
from meshq.adapters.amqp.connection import FastConnection

ACK_LINGER_SECONDS = 1.0
"""Time to keep a channel open after its last acknowledgement.

A channel forwards acknowledgements to a quorum queue 32 at a time, and closing the channel discards those not yet
forwarded. In a test on RabbitMQ 3.10, closing immediately after 300 acknowledgements requeued 268 of the messages.
"""
COMMAND_WINDOW = 32
"""The number of unconfirmed commands that a channel sends to a quorum queue before it buffers further ones.

This is RabbitMQ's `quorum_commands_soft_limit`.
"""
MAX_ACK_DELAY_SECONDS = 0.02
"""Maximum time that an acknowledgement is delayed for batching."""


class AckBatcher:
    """Batches the acknowledgements of one channel.

    One frame with the `multiple` flag acknowledges all settled tags up to the first gap, which more than doubles the
    throughput of quorum queues. Each tag beyond a gap gets its own frame, so that one slow message does not delay the
    others.
    """

    def __init__(self, connection: FastConnection, channel: Channel) -> None:
        self._connection = connection
        self._channel = channel
        self._settled_up_to = 0
        """Every delivery tag up to and including this value has been acknowledged or requeued."""
        self._settled: set[int] = set()
        """The settled delivery tags above `_settled_up_to`. Tags that are still in `_unsent` are not included."""
        self._unsent: list[int] = []
        self._flush_scheduled = False
        """Whether `_unsent` will be flushed in the next event loop iteration."""
        self._timer: asyncio.TimerHandle | None = None
        self._sent_at: deque[float] = deque(maxlen=COMMAND_WINDOW)
        """The event loop times at which the most recent frames were sent."""

    @property
    def close_delay(self) -> float:
        """Seconds until the channel can close without losing flushed acknowledgements (see `ACK_LINGER_SECONDS`)."""
        if len(self._sent_at) < COMMAND_WINDOW:
            return 0.0
        return max(0.0, self._sent_at[0] + ACK_LINGER_SECONDS - asyncio.get_running_loop().time())

    def ack(self, tag: int, batch_size: int = 1) -> None:
        """Queue an acknowledgement.

        The batch is sent in the next event loop iteration once it has `batch_size` entries, or after
        `MAX_ACK_DELAY_SECONDS` at the latest.
        """
        self._unsent.append(tag)
        if self._flush_scheduled:
            return
        if len(self._unsent) >= batch_size:
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self.flush)
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MAX_ACK_DELAY_SECONDS, self.flush)

    def requeue(self, tag: int) -> None:
        # Send the earlier acknowledgements first: a later `multiple` would cover this tag.
        self.flush()
        self._write([frames.encode_requeue(self._channel.number, tag)])
        self._settled.add(tag)
        self._advance()

    def flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        unsent, self._unsent, self._flush_scheduled, self._timer = self._unsent, [], False, None
        if not unsent or not self._channel.inner.is_open:
            return
        new_tags = set(unsent)
        self._settled |= new_tags
        covered = [tag for tag in range(self._settled_up_to + 1, self._advance() + 1) if tag in new_tags]
        encoded_frames = []
        if covered:
            encoded_frames.append(frames.encode_ack(self._channel.number, covered[-1], multiple=len(covered) > 1))
        encoded_frames += [
            frames.encode_ack(self._channel.number, tag, multiple=False) for tag in unsent if tag > self._settled_up_to
        ]
        self._write(encoded_frames)

    def _write(self, encoded_frames: list[bytes]) -> None:
        self._sent_at.extend([asyncio.get_running_loop().time()] * len(encoded_frames))
        self._connection.write(b"".join(encoded_frames))

    def _advance(self) -> int:
        while self._settled_up_to + 1 in self._settled:
            self._settled_up_to += 1
            self._settled.discard(self._settled_up_to)
        return self._settled_up_to
