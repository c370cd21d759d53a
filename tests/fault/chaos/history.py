"""The record of a chaos run: the injected faults, and what the clients and apps observed.

It contains nothing from meshq's logs or metrics. Times are from `time.monotonic()`. A pod's name is `<service>-<suffix>`.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from typing import Literal, NamedTuple

Level = Literal["planned", "one fault", "worse"]

FINAL_STATES = {"done", "failed"}
"""The values of `Meshq-Request-Status`. A cancelled job has failed."""
POD_KILLS = {"pod-kill", "sidecar-kill", "app-kill"}
POD_LOSSES = POD_KILLS | {"sidecar-freeze"}
APP_FAULTS = {"app-error", "app-hang"}
BROKER_LOSSES = {"broker-kill", "broker-freeze", "broker-cut", "broker-power-loss", "channel-kill"}
BROKER_INTERRUPTIONS = BROKER_LOSSES | {"broker-drain", "majority-freeze", "slow-confirms"}
"""These can lose a confirm or an acknowledgement. An alarm cannot."""
REDIS_LOSSES = {"redis-kill", "redis-freeze", "redis-power-loss"}
"""The primary is lost or hangs. The loss of a replica must have no effect."""
REDIS_DATA_LOSSES = {"redis-flush", "redis-replacement"}
REDIS_FAULTS = REDIS_LOSSES | REDIS_DATA_LOSSES | {"redis-drain", "redis-replica-loss", "redis-outage", "redis-full"}


class Fault(NamedTuple):
    """An injected fault or planned event. A node's drain or loss has one for its pods, its broker node and its Redis pod."""

    kind: str
    level: Level
    since: float
    until: float
    """When the affected process was running again."""
    pods: Collection[str] = ()
    """The affected pods. For a broker node, those that were connected to it, according to the kernel."""

    def affects(self, service: str) -> bool:
        return any(pod.startswith(f"{service}-") for pod in self.pods)


class Sender(NamedTuple):
    name: str
    kind: Literal["call", "job", "event"]
    pod: str
    service: str
    """The receiving service."""
    path: str
    """The path on the sidecar's port. Here and in the headers, `{id}` stands for the request's ID."""
    interval: float
    headers: tuple[tuple[str, str], ...] = ()
    method: str = "POST"
    body: bytes = b""
    concurrency: int | None = None
    """The shared limit for the jobs of this path."""
    delay_seconds: int = 0
    cancels: bool = False
    """Whether it cancels each job as soon as that is accepted."""
    wait_seconds: int = 0
    """The timeout with which each job waits for `approval`."""
    signal_after_seconds: float | None = None
    """The time from a job's acceptance to its signal, whose value is the request's ID."""

    @property
    def is_ordered(self) -> bool:
        return "Meshq-Key" in dict(self.headers)

    @property
    def has_idempotency_key(self) -> bool:
        return "Idempotency-Key" in dict(self.headers)

    @property
    def needs_redis(self) -> bool:
        return self.kind == "job" or self.is_ordered or self.has_idempotency_key


class Cancellation(NamedTuple):
    """A request to cancel a job, as its client saw it."""

    sent_at: float
    ended_at: float
    status: int
    """204 if the job is cancelled, 202 if it was running, 409 if it had finished, and 0 without a response."""


class Signal(NamedTuple):
    """A signal, which its client has repeated at one instance after another until it got a verdict."""

    sent_at: float
    ended_at: float
    statuses: tuple[int, ...]
    """0 stands for no response."""

    @property
    def is_acknowledged(self) -> bool:
        return self.statuses[-1] in (201, 204)


class Request(NamedTuple):
    """A call, or the submission of a job or of events, as its client saw it."""

    id: str
    sender: Sender
    sent_at: float
    ended_at: float
    error: str = ""
    """meshq's error code, the app's error status, or `no-response`."""
    detail: str = ""
    message_id: str = ""
    accepted_count: int = 0
    """The number of accepted jobs or events."""
    cancellation: Cancellation | None = None
    signal: Signal | None = None

    @property
    def may_be_cancelled(self) -> bool:
        return self.cancellation is not None and self.cancellation.status != 409


class Attempt(NamedTuple):
    """One execution of a call, a job or an event, as the app recorded it."""

    request_id: str
    message_id: str
    pod: str
    started_at: float
    ended_at: float = inf
    has_succeeded: bool = False
    values: Mapping[str, str | None] | None = None
    """The values that the handler has read."""
    saved_payment: str = ""
    """The result of its step, if the sidecar has acknowledged that."""
    has_waited: bool = False


@dataclass
class History:
    faults: list[Fault]
    requests: list[Request]
    """In the order of sending."""
    attempts: list[Attempt]
    """In the order of starting."""
    job_states: dict[str, str] = field(default_factory=dict)
    """Message ID to the job's last known state."""
    dead_letters: Collection[str] = ()
    """Message IDs."""

    @cached_property
    def attempts_by_request(self) -> dict[str, list[Attempt]]:
        attempts = defaultdict[str, list[Attempt]](list)
        for attempt in self.attempts:
            attempts[attempt.request_id].append(attempt)
        return attempts

    def group_attempts(self, request: Request) -> dict[str, list[Attempt]]:
        """Return a request's attempts by message ID. A batch of events has several."""
        attempts = defaultdict[str, list[Attempt]](list)
        for attempt in self.attempts_by_request[request.id]:
            attempts[attempt.message_id].append(attempt)
        return attempts

    def list_requests(self, *kinds: str) -> list[Request]:
        return [request for request in self.requests if request.sender.kind in kinds]

    def find_faults(self, kinds: Collection[str], since: float, until: float, pod: str | None = None) -> list[Fault]:
        """Return the faults of these kinds that were in effect during a period, optionally only those at one pod."""
        faults = [fault for fault in self.faults if fault.kind in kinds and (pod is None or pod in fault.pods)]
        return [fault for fault in faults if fault.since <= until and since <= fault.until]
