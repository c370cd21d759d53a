"""Implements KEDA's external scaler contract; meshq/adapters/keda_grpc.py is the gRPC layer.

The only metric is `desired_replicas`, with a target of 1 per replica, so KEDA's HPA has nothing left to decide. Stale
or unknown figures are refused as unavailable, and then KEDA leaves the replicas as they are.

The metadata of a trigger of type `external` or `external-push` names the service and its major version. The scaling
policy is part of the service's route policy."""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping
from dataclasses import fields
from difflib import get_close_matches
from typing import NamedTuple
from weakref import WeakValueDictionary

from meshq.core.errors import Code, refuse
from meshq.core.names import check_service, parse_major, topic
from meshq.core.scaling.model import EVERY, ScalingPolicy
from meshq.core.selectors import parse_selector
from meshq.core.validation import BadMap, MapReader
from meshq.scaling.first_start import needs_first_start
from meshq.scaling.signals import Signal, Signals, desired, why_missing, why_unknown
from meshq.tasks import happens

KEYS = ("service", "version")
POLICY_KEYS = tuple(field.name for field in fields(ScalingPolicy))
ALIKE = 0.8
"""The difflib similarity at which an unknown key counts as a misspelling."""
FROM_ENVIRONMENT = "FromEnv"
"""For a key with this suffix, KEDA substitutes the variable's value but keeps the suffix."""
_ONE_MAJOR = re.compile(r"[=^~]?([0-9]+)(\..*)?", re.ASCII | re.DOTALL)


class Trigger(NamedTuple):
    service: str
    major: int | None
    """None: the current one, and the versions that replace it in a rollout."""

    @property
    def topic(self) -> str:
        return self.service if self.major is None else topic(self.service, self.major)


def read(metadata: Mapping[str, str]) -> Trigger:
    """Ignores KEDA's own keys. Raises Refused (bad-request) with every fault."""
    given = {key.removesuffix(FROM_ENVIRONMENT): text for key, value in metadata.items() if (text := value.strip())}
    reading = MapReader(given, tuple(given), "{service: orders}")
    reading.faults += [(key[:40], error) for key in metadata if (error := _key_error(key))]
    if "service" not in given:
        reading.faults.append(("service", "is required: the name of a service, such as orders"))
    asked = Trigger(reading.take("service", check_service, ""), reading.take("version", _major, None))
    if reading.faults:
        raise refuse(Code.BAD_REQUEST, f"the trigger's metadata: {BadMap(reading.faults)}")
    return asked


def _key_error(key: str) -> str:
    """The error for a scaling policy key or a misspelled key; "" for any other key, which may be KEDA's own."""
    key = key.removesuffix(FROM_ENVIRONMENT)
    similar = get_close_matches(key.lower(), KEYS + POLICY_KEYS, n=1, cutoff=ALIKE)
    if key in KEYS or not similar:
        return ""
    if similar[0] in KEYS:
        return f"is not a key of this trigger; did you mean {similar[0]}?"
    return (
        f"belongs to the scaling policy. Remove it from the trigger and set scale.{similar[0]} in the service's route "
        "policy (`meshq route set SERVICE --file FILE`)"
    )


def _major(text: str) -> int:
    """The major version of `2`, `2.1`, `2.1.0`, `^2` or `~2.1`. Raises ValueError."""
    parse_selector(text)
    one = _ONE_MAJOR.fullmatch(text)
    if one is None:
        raise ValueError(f"{text[:40]!r} does not name one major version: give 2, ^2 or 2.1.0")
    return parse_major(one[1])


class KedaScaler:
    """`metadata` is always the trigger's metadata. Invalid metadata raises Refused (bad-request)."""

    def __init__(self, signals: Signals) -> None:
        self._signals = signals
        self._changes = WeakValueDictionary[str, asyncio.Event]()
        """Service -> the event of its next change, for as long as a stream waits for that."""
        self._closing = False
        self._unwatch = signals.on_change(self._changed)

    def close(self) -> None:
        """Ends every `activity` stream."""
        if self._closing:
            return
        self._closing = True
        self._unwatch()
        for changed in self._changes.values():
            changed.set()

    def check(self, metadata: Mapping[str, str]) -> None:
        """Only validates the metadata, because all triggers have the same metric."""
        read(metadata)

    def desired(self, metadata: Mapping[str, str]) -> int:
        """Raises Refused (unavailable) if the number is stale or unknown."""
        asked = read(metadata)
        signal = self._signals.of_topic(asked.topic)
        if signal is None:
            if needs_first_start(self._signals, asked.topic):
                return 1
            raise refuse(Code.UNAVAILABLE, why_missing(self._signals, asked.service, asked.major))
        replicas = desired(signal)
        if replicas is None:
            raise refuse(Code.UNAVAILABLE, why_unknown(self._signals, signal))
        return replicas

    async def activity(self, metadata: Mapping[str, str]) -> AsyncIterator[bool]:
        """Yields whether any replica is desired, now and after each change. Yields nothing while that is unknown."""
        asked = read(metadata)
        told: bool | None = None
        while not self._closing:
            # Taken before the look, so that a change during the look is not missed.
            changed = self._changes.setdefault(asked.service, asyncio.Event())
            if (signal := self._signals.of_topic(asked.topic)) is not None:
                active = _active(signal)
                if active is not None and (active is not told or _asleep(signal)):
                    told = active
                    yield active
            elif needs_first_start(self._signals, asked.topic, only_from_zero=True):
                told = True
                yield True
            await happens(changed, EVERY if signal is None else None)  # a topic without a signal reports no changes

    def _changed(self, of_topic: str) -> None:
        if changed := self._changes.pop(of_topic.partition(".")[0], None):
            changed.set()


def _active(signal: Signal) -> bool | None:
    """Stale figures may wake a workload but never put it to sleep, because a stale decision is never below the present
    replicas."""
    replicas = desired(signal)
    if replicas is None:
        return True if signal.decision.desired else None
    return replicas > 0


def _asleep(signal: Signal) -> bool:
    """A wake is repeated at each look until a replica exists, because the client may have failed to start one."""
    return bool(signal.decision.desired) and signal.sample.replicas == 0
