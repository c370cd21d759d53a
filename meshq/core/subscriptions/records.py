"""The subscriptions that the registry remembers. They show which queues still collect events although no instance has
the subscription any more. The declaration on the broker identifies a subscription; its path and filter may change."""

from typing import Any, NamedTuple

from meshq.core.subscriptions.model import Subscription, SubscriptionDeclaration
from meshq.core.subscriptions.parser import parse_subscription

ORPHANED_AFTER_MS = 30_000
"""After this time without a report by an instance, a subscription counts as unwanted. Instances report every
EVERY_SECONDS."""
REPORT_INTERVAL_SECONDS = 10.0
EVENTS_PATH = "/.meshq/on/"
"""The sidecar delivers events to an app on the SDK under this path, followed by the subscription's name. The app takes
every event that it has a handler for, whatever that name."""


class SubscriptionRecord(NamedTuple):
    major: int
    subscription: Subscription
    created_by_app: bool
    """The app made the subscription, and may make it again; else it is from the settings."""
    idle_ms: int = 0
    """The time since an instance last reported the subscription."""

    @property
    def declaration(self) -> SubscriptionDeclaration:
        return self.subscription.to_declaration(self.major)

    @property
    def record_key(self) -> str:
        """The key of this record within its service."""
        return str(self.declaration)

    @property
    def is_dispatched_by_event(self) -> bool:
        return self.created_by_app and EVENTS_PATH in self.subscription.path

    @property
    def is_orphaned(self) -> bool:
        return self.idle_ms >= ORPHANED_AFTER_MS


def record_as_json(record: SubscriptionRecord) -> dict[str, Any]:
    return {"major": record.major, "byApp": record.created_by_app, **record.subscription.as_json()}


def parse_record(raw: object, idle_ms: int = 0) -> SubscriptionRecord:
    """The inverse of `as_json`. Raises ValueError."""
    if not isinstance(raw, dict) or type(raw.get("major")) is not int or type(raw.get("byApp")) is not bool:
        raise ValueError("it lacks its major version or its origin (major, byApp)")
    fields = {key: value for key, value in raw.items() if key not in ("major", "byApp")}
    return SubscriptionRecord(raw["major"], parse_subscription(fields), raw["byApp"], idle_ms)
