"""A discrete-event simulation of a service that meshq scales in direct mode.

Messages wait in one FIFO queue and go to the replica whose slot has been free the longest. A replica handles `slots`
messages at once. A draining replica takes no new messages, and ends once it has reported that it is idle.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from random import Random
from typing import Any

from meshq.scaling.simulate.traces import Trace

LEAD_SPREAD = 0.35
"""The standard deviation of the logarithm of start-up leads, which are lognormal."""
LEADS_KEPT = 50
DRAINED_REPORTS = 2
"""Idle reports that a draining replica must send (meshq.scaling.direct): the first may predate the drain command."""

STARTING, READY, DRAINING, GONE = range(4)

Message = tuple[float, ...]
"""Arrival time and service time, in seconds."""


@dataclass(slots=True, eq=False)
class SimulatedPod:
    ordered_at: float
    ready_at: float = math.inf
    in_flight: int = 0
    reported: int = 0
    """`in_flight` at its last report."""
    drained_reports: int = 0
    state: int = STARTING


class SimulatedCluster:
    def __init__(self, trace: Trace, seed: int) -> None:
        self._trace = trace
        self._next = 0
        self._leads = Random(f"leads:{trace.name}:{seed}")
        self._events: list[tuple[float, int, Callable[..., None], Any, Any, float]] = []
        """A heap of (time, sequence number, method, replica, message, time of scheduling)."""
        self._number = 0
        self._free: deque[SimulatedPod] = deque()
        """One entry per free slot. Entries of replicas that are no longer ready are skipped."""
        self._ending: list[SimulatedPod] = []
        self.queue: deque[Message] = deque()
        self.pods: list[SimulatedPod] = []
        """The starting and ready replicas, oldest first."""
        self.ordered = trace.replicas
        self.ready = 0
        self.in_flight = 0
        self.done = 0
        self.busy = 0.0
        self.busy_squares = 0.0
        self.pod_seconds = 0.0
        """The total lifetime of the replicas that have ended."""
        self.waits: list[float] = []
        """Seconds that each message waited before its work began."""
        self.leads: deque[float] = deque(maxlen=LEADS_KEPT)
        for _ in range(trace.replicas):
            pod = SimulatedPod(0.0)
            self.pods.append(pod)
            self._open(pod, 0.0)

    def run_until(self, end: float) -> None:
        """Processes all events up to and including `end`."""
        arrivals, events = self._trace.arrivals, self._events
        count, index = len(arrivals), self._next
        while True:
            comes = arrivals[index][0] if index < count else math.inf
            if not events or comes <= events[0][0]:
                if comes > end:
                    break
                self.queue.append(arrivals[index])
                index += 1
                self._hand_out(comes)
            elif events[0][0] > end:
                break
            else:
                now, _, happens, pod, message, planned = heappop(events)
                happens(pod, message, planned, now)
        self._next = index

    def _hand_out(self, now: float) -> None:
        while self.queue and self._free:
            pod = self._free.popleft()
            if pod.state == READY:
                self._begin(pod, self.queue.popleft(), now)

    def _begin(self, pod: SimulatedPod, message: Message, now: float) -> None:
        pod.in_flight += 1
        self.in_flight += 1
        self._plan(now + self._takes(message, now), self._finish, pod, message, now)

    def _takes(self, message: Message, now: float) -> float:
        """The message's service time in seconds if it starts at `now`."""
        return message[1]

    def _plan(
        self, at: float, method: Callable[..., None], pod: SimulatedPod | None, message: Message | None, now: float
    ) -> None:
        self._number += 1
        heappush(self._events, (at, self._number, method, pod, message, now))

    def _finish(self, pod: SimulatedPod, message: Message, began: float, now: float) -> None:
        took = now - began
        pod.in_flight -= 1
        self.in_flight -= 1
        self.done += 1
        self.busy += took
        self.busy_squares += took * took
        self.waits.append(began - message[0])
        if pod.state == READY:
            if self.queue:
                self._begin(pod, self.queue.popleft(), now)
            else:
                self._free.append(pod)

    def scale(self, wanted: int, now: float) -> None:
        self.ordered = wanted
        self._order(wanted - len(self.pods), now)
        for pod in sorted(self.pods, key=self._rank)[: max(0, len(self.pods) - wanted)]:
            self._end(pod, now)

    def _order(self, count: int, now: float) -> None:
        for _ in range(count):
            pod = SimulatedPod(now)
            self.pods.append(pod)
            lead = self._leads.lognormvariate(math.log(self._trace.startup), LEAD_SPREAD)
            self._plan(now + lead, self._start, pod, None, now)

    def _rank(self, pod: SimulatedPod) -> tuple[float, ...]:
        """Replicas that are not ready go first, then those that were the least busy, then the newest."""
        return pod.state == READY, pod.reported, -pod.ready_at, -pod.ordered_at

    def _start(self, pod: SimulatedPod, _: None, ordered_at: float, now: float) -> None:
        if pod.state == STARTING:
            self.leads.append(now - ordered_at)
            self._open(pod, now)

    def _open(self, pod: SimulatedPod, now: float) -> None:
        pod.state = READY
        pod.ready_at = now
        self.ready += 1
        self._free.extend([pod] * self._trace.slots)
        self._hand_out(now)

    def _end(self, pod: SimulatedPod, now: float) -> None:
        """A replica that is still starting has nothing to drain."""
        self.pods.remove(pod)
        self._ending.append(pod)
        if pod.state == READY:
            self.ready -= 1
            pod.state = DRAINING
        else:
            self._gone(pod, now)

    def _gone(self, pod: SimulatedPod, now: float) -> None:
        pod.state = GONE
        self._ending.remove(pod)
        self.pod_seconds += now - pod.ordered_at

    def report(self, now: float) -> None:
        """Records each replica's load, and ends draining replicas after DRAINED_REPORTS idle reports."""
        for pod in self.pods:
            pod.reported = pod.in_flight
        for pod in [each for each in self._ending if not each.in_flight]:
            pod.drained_reports += 1
            if pod.drained_reports == DRAINED_REPORTS:
                self._gone(pod, now)

    def close(self, now: float) -> None:
        """Ends the trace. Messages that are still waiting count as if their work began now."""
        self.pod_seconds += sum(now - pod.ordered_at for pod in (*self.pods, *self._ending))
        self.waits += [now - message[0] for message in self.queue]
        self.waits += [
            began - message[0]
            for _, _, method, pod, message, began in self._events
            if method == self._finish and pod.state != GONE
        ]
