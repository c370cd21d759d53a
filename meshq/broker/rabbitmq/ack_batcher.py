"""Batches consumer acknowledgements, to reduce the disk writes of quorum queues.

A channel numbers its deliveries with consecutive tags, but they are settled (acknowledged or requeued) in any order. If
tags 1, 2, 3 and 5 are acknowledged while 4 is still being handled, `flush` sends two frames: "all up to 3" and "5".
"""

import asyncio
from collections import deque

from meshq.broker.rabbitmq import frames
from meshq.broker.rabbitmq.channel import Channel
from meshq.broker.rabbitmq.connection import FastConnection

ACK_LINGER_SECONDS = 1.0
"""Time to keep a channel open after its last acknowledgement.

A channel forwards acknowledgements to a quorum queue 32 at a time, and closing the channel discards those not yet
forwarded. The broker would then deliver their messages again.
"""
QUORUM_COMMANDS_SOFT_LIMIT = 32
"""The number of unconfirmed commands that a channel sends to a quorum queue before it buffers further ones.

This is RabbitMQ's `quorum_commands_soft_limit`.
"""
MAX_ACK_DELAY_SECONDS = 0.05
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
        self._uses_multiple = True
        self._settled_up_to_tag = 0
        """Every delivery tag up to and including this value has been acknowledged or requeued."""
        self._settled_tags_beyond_gap: set[int] = set()
        """The settled delivery tags above `_settled_up_to_tag`, except those in `_unsent_ack_tags`."""
        self._unsent_ack_tags: list[int] = []
        self._flush_scheduled = False
        """Whether `_unsent_ack_tags` will be flushed in the next event loop iteration."""
        self._flush_timer: asyncio.TimerHandle | None = None
        self._frame_send_times: deque[float] = deque(maxlen=QUORUM_COMMANDS_SOFT_LIMIT)
        """The event loop times at which the most recent frames were sent."""

    @property
    def seconds_until_safe_close(self) -> float:
        """Seconds until the channel can close without losing flushed acknowledgements (see `ACK_LINGER_SECONDS`)."""
        if len(self._frame_send_times) < QUORUM_COMMANDS_SOFT_LIMIT:
            return 0.0
        return max(0.0, self._frame_send_times[0] + ACK_LINGER_SECONDS - asyncio.get_running_loop().time())

    def disable_multiple(self) -> None:
        """Give every tag its own frame from now on. Behind a lasting gap, the settled tags would accumulate."""
        self._uses_multiple = False

    def ack(self, tag: int, batch_size: int = 1) -> None:
        """Queue an acknowledgement.

        The batch is sent in the next event loop iteration once it has `batch_size` entries, or after
        `MAX_ACK_DELAY_SECONDS` at the latest.
        """
        self._unsent_ack_tags.append(tag)
        if self._flush_scheduled:
            return
        if len(self._unsent_ack_tags) >= batch_size:
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self.flush)
        elif self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(MAX_ACK_DELAY_SECONDS, self.flush)

    def requeue(self, tag: int) -> None:
        if not self._channel.pika_channel.is_open:
            return
        # Send the earlier acknowledgements first: a later `multiple` would cover this tag.
        self.flush()
        self._write([frames.encode_requeue(self._channel.number, tag)])
        if self._uses_multiple:
            self._settled_tags_beyond_gap.add(tag)
            self._advance_settled_tag()

    def flush(self) -> None:
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        unsent_tags = self._unsent_ack_tags
        self._unsent_ack_tags = []
        self._flush_scheduled = False
        self._flush_timer = None
        if not unsent_tags or not self._channel.pika_channel.is_open:
            return
        if not self._uses_multiple:
            self._write([frames.encode_ack(self._channel.number, tag, multiple=False) for tag in unsent_tags])
            return
        new_tags = set(unsent_tags)
        self._settled_tags_beyond_gap |= new_tags
        first_tag = self._settled_up_to_tag + 1
        self._advance_settled_tag()
        # The frame must name a tag of this batch, because the broker rejects a tag that is already settled.
        contiguous_tags = [tag for tag in range(first_tag, self._settled_up_to_tag + 1) if tag in new_tags]
        encoded_frames = []
        if contiguous_tags:
            encoded_frames.append(
                frames.encode_ack(self._channel.number, contiguous_tags[-1], multiple=len(contiguous_tags) > 1)
            )
        encoded_frames += [
            frames.encode_ack(self._channel.number, tag, multiple=False)
            for tag in unsent_tags
            if tag > self._settled_up_to_tag
        ]
        self._write(encoded_frames)

    def _write(self, encoded_frames: list[bytes]) -> None:
        self._frame_send_times.extend([asyncio.get_running_loop().time()] * len(encoded_frames))
        self._connection.write(b"".join(encoded_frames))

    def _advance_settled_tag(self) -> None:
        while self._settled_up_to_tag + 1 in self._settled_tags_beyond_gap:
            self._settled_up_to_tag += 1
            self._settled_tags_beyond_gap.discard(self._settled_up_to_tag)
