"""How many durable messages an app gets at once. The number follows from the app's own speed.

If an app gets more messages than it can work on, the others wait inside it. They time out there, they are delivered
again, and the app handles them twice. If the n-th message at the app took some time, the app finishes at least n
messages in that time (Little's law). So it gets as many messages as it finishes, at that rate, in half of the time that
each message has.

With this rule alone, an app whose messages all take longer would never get more than one at a time. So if a message
takes no longer beside others than alone, the limit grows by one, as in TCP's slow start (RFC 5681, section 3.1), until
a message runs out of time."""

from math import ceil

FIRST = 3
"""The initial limit. Until the app has answered, each message is assumed to need a third of the timeout."""
AS_ALONE = 1.5
"""A message that takes at most this many times as long as a lone one did not wait for others."""
PROBE = 1 / 32
"""How much one message raises a limit that was once too high."""
ANSWERS = 8
"""The mean rate is taken over about this many answers."""


class Pace:
    """`most` is MESHQ_APP_CONCURRENCY, `timeout` the seconds for each message, `first` the initial limit."""

    def __init__(self, most: int, timeout: float, first: int = FIRST) -> None:
        self._most = most
        self._timeout = timeout
        self._works_on = float(min(first, most))
        """How many messages the app is known to work on at once."""
        self._too_many = float(most)
        """Above this many messages at once, one timed out."""
        self._alone: float | None = None
        """Seconds for a lone message."""
        self._each: float | None = None
        """Seconds between two messages, at the lowest rate that the answers prove."""
        self._running = 0
        self.at_once = int(self._works_on)

    @property
    def lets_begin(self) -> bool:
        return self._running < self.at_once

    @property
    def learned(self) -> int | None:
        """The learned limit; None: no limit is known below `most`."""
        return self.at_once if self._each is not None and self.at_once < self._most else None

    def begin(self) -> None:
        if not self._running and self._each is not None and self._each * self._most <= self._timeout / 2:
            # The app was quick. The next messages may be of another kind.
            self._each = None
            self.at_once = int(self._works_on)
        self._running += 1

    def end(self, there: int, seconds: float | None) -> None:
        """A message ended after `seconds` (None: it timed out). When it started, the app had `there` messages,
        including this one."""
        self._running -= 1
        late = seconds is None
        seconds = self._timeout if seconds is None else seconds
        each = seconds / there
        self._each = each = each if self._each is None else self._each + (each - self._each) / ANSWERS
        if there == 1:
            self._alone = seconds if self._alone is None else self._alone + (seconds - self._alone) / ANSWERS
        alone = each if self._alone is None else self._alone
        if late:
            if there > 1:
                fewer = min(there - 1, ceil(there * alone / seconds))
                self._works_on = self._too_many = min(self._works_on, float(fewer))
        elif seconds <= AS_ALONE * alone and seconds * self._most > self._timeout / 2:
            self._works_on += 1.0 if there > 1 and self._works_on < self._too_many else PROBE
            self._works_on = min(self._works_on, float(self._most))
        in_time = self._timeout / 2 / each if each > 0 else self._most
        self.at_once = self._most if in_time >= self._most else int(max(self._works_on, in_time))

    def stop(self) -> None:
        """A message ended in a way that says nothing about the app's speed."""
        self._running -= 1
