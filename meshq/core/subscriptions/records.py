"""The subscriptions that the registry remembers. They show which queues still collect events although no instance has
the subscription any more. The declaration on the broker identifies a subscription; its path and filter may change."""

from typing import Any, NamedTuple

from meshq.core.subscriptions.model import Declaration, Subscription
from meshq.core.subscriptions.parser import parse

UNWANTED_MS = 30_000
"""After this time without a report by an instance, a subscription counts as unwanted. Instances report every
EVERY_SECONDS."""
EVERY_SECONDS = 10.0
EVENTS_PATH = "/.meshq/on/"
"""The sidecar delivers events to an app on the SDK under this path, followed by the subscription's name. The app takes
every event that it has a handler for, whatever that name."""


class Known(NamedTuple):
    major: int
    subscription: Subscription
    by_app: bool
    """The app made the subscription, and may make it again; else it is from the settings."""
    idle_ms: int = 0
    """The time since an instance last reported the subscription."""

    @property
    def declaration(self) -> Declaration:
        return self.subscription.declared_by(self.major)

    @property
    def field(self) -> str:
        """The key of this record within its service."""
        return str(self.declaration)

    @property
    def by_event(self) -> bool:
        return self.by_app and EVENTS_PATH in self.subscription.path

    @property
    def unwanted(self) -> bool:
        return self.idle_ms >= UNWANTED_MS


def as_json(known: Known) -> dict[str, Any]:
    return {"major": known.major, "byApp": known.by_app, **known.subscription.as_json()}


def read(given: object, idle_ms: int = 0) -> Known:
    """The inverse of `as_json`. Raises ValueError."""
    if not isinstance(given, dict) or type(given.get("major")) is not int or type(given.get("byApp")) is not bool:
        raise ValueError("it lacks its major version or its origin (major, byApp)")
    about = {key: value for key, value in given.items() if key not in ("major", "byApp")}
    return Known(given["major"], parse(about), given["byApp"], idle_ms)
