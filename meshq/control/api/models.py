"""The response models. Null means unknown or absent; an unknown number is never reported as 0."""

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from meshq.core.registry.instances import InstanceState

Timestamp = Annotated[str, Field(json_schema_extra={"format": "date-time"})]
Number = int | float


def optional_field() -> Any:
    """A field that is left out of the JSON if it is None."""
    return Field(default=None, exclude_if=lambda value: value is None)


class _Model(BaseModel):
    # Otherwise a field that a view adds would silently be missing from the response.
    model_config = ConfigDict(alias_generator=to_camel, extra="forbid", use_attribute_docstrings=True, defer_build=True)


class Problem(_Model, extra="allow"):
    """An error (RFC 9457)."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    retryable: bool


class Pause(_Model):
    reason: str
    until: Timestamp | None
    """Null: until it is resumed."""
    by: Literal["operator", "self"] | None = optional_field()


class NotReadyReason(_Model):
    reason: str
    since: Timestamp | None


class Instance(_Model):
    id: str
    service: str
    version: str
    state: InstanceState
    last_seen: Timestamp | None
    address: str
    in_flight: int
    capacity: int
    metadata: dict[str, str]
    endpoints: dict[str, str] | None = optional_field()
    pause: Pause | None = optional_field()
    error: NotReadyReason | None = optional_field()


class ServiceVersion(_Model):
    version: str
    topic: str | None
    instances: int
    ready: int
    states: dict[str, int]


class Service(_Model):
    name: str
    versions: list[ServiceVersion]
    current: int | None = optional_field()
    """The major version that gets unversioned calls, if there are several."""
    panic: bool | None = optional_field()
    """Present if all instances are unhealthy."""


class ServiceWithInstances(Service):
    instances: list[Instance]


class InstanceCommands(_Model):
    """The operator's commands. The instance reports in `state` that it follows them."""

    pause: Pause | None
    drain: bool


class RegistrationResponse(_Model):
    id: str
    service: str
    version: str
    state: InstanceState
    ttl: Number
    """Seconds without a renewal after which the instance is `suspect`."""
    renew_within: Number
    """Seconds until the next renewal is due."""
    commands: InstanceCommands


class Queue(_Model):
    topic: str | None
    queue: str
    kind: str
    ready: int | None
    in_flight: int | None
    consumers: int | None
    oldest_age_seconds: Number | None
    in_rate: Number | None
    out_rate: Number | None
    dead: int | None
    failures: list[str] | None = optional_field()
    """For messages that wait for a retry, the latest failures."""


class OrphanedQueue(_Model):
    queue: str
    topic: str | None
    kind: str
    ready: int | None
    outcome: Literal["deleted", "kept"]
    detail: str


class EventLog(_Model):
    event: str
    topic: str
    queue: str


class VersionShare(_Model):
    major: int
    share: Number


class Subscription(_Model):
    service: str
    topic: str | None
    versions: list[VersionShare]
    name: str
    event: str | None
    mode: str | None
    path: str | None
    ready: int | None
    consumers: int | None
    state: Literal["active", "waiting", "abandoned"]


class SubscriptionRemoval(_Model):
    service: str
    name: str
    queues: list[str]
    dropped: int | None
    """The number of events in the queues."""


class Obstacle(_Model):
    kind: str
    name: str
    detail: str
    forcible: bool


class Retirement(_Model):
    service: str
    version: str
    topic: str
    retired: bool
    retirable: bool
    reasons: list[Obstacle]
    queues: list[str]
    warning: str


class DeadLetter(_Model, extra="allow"):
    """A dead letter. Its full form also has the headers, the body and the details of the failure."""

    id: str
    topic: str | None
    at: Timestamp | None
    reason: str
    status: int | None
    attempts: int | None
    instance: str | None
    path: str | None
    size: int


class DeadLetterOutcome(DeadLetter):
    outcome: Literal["replayed", "returned", "dropped", "skipped"]
    queue: str | None
    detail: str


class DeadLetterChange(_Model):
    dry_run: bool
    done: int
    skipped: int
    remaining: int
    missing: list[str]
    error: str | None
    dead_letters: list[DeadLetterOutcome]


class TraceStep(_Model, extra="allow"):
    """One step. Depending on its kind, it also has `topic`, `attempt`, `code` and `then`."""

    at: Timestamp | None
    seconds: Number | None
    step: str
    by: str | None
    text: str


class Trace(_Model):
    id: str
    request: str | None
    topic: str | None
    state: str
    summary: str
    steps: list[TraceStep]
    unresponsive: list[str]
    """The instances that did not respond."""


class TappedMessage(_Model):
    id: str
    at: Timestamp | None
    caller: str = Field(alias="from")
    to: str | None
    event: str | None
    request: str | None
    code: int | str | None
    seconds: Number
    attempt: int | None
    then: str | None
    waited_seconds: Number | None
    payload: dict[str, Any] | None
    by: str


class TappedMessages(_Model):
    messages: list[TappedMessage]
    omitted: int
    instances: int
    unresponsive: list[str]
    not_queried: int


class PublishResponse(_Model, extra="allow"):
    """One accepted event has `id` and `status`. A batch has them for each of its `events`."""

    topic: str


class BrokerStatus(_Model):
    publishing: bool
    consuming: bool
    error: str


class RegistryStatus(_Model):
    services: int
    instances: int
    stale: bool


class Status(_Model, extra="allow"):
    """Also has `meshq` (the version), `mesh` (its name) and, under `meshq dev`, the apps."""

    broker: BrokerStatus
    registry: RegistryStatus
    queue_stats: str


class Overview(_Model):
    at: int
    """Unix time in milliseconds."""
    interval_seconds: Number
    """Seconds between updates."""
    overview: dict[str, Any]
    history: dict[str, Any]
