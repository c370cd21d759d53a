"""Implements KEDA's external scaler contract; meshq/adapters/keda_grpc.py is the gRPC layer.

The only metric is `desired_replicas`, with a target of 1 per replica, so KEDA's HPA has nothing left to decide. Stale
or unknown figures are refused as unavailable, and then KEDA leaves the replicas as they are.

The metadata of a trigger of type `external` or `external-push` names the topic and its scaling policy."""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping
from difflib import get_close_matches
from typing import NamedTuple
from weakref import WeakValueDictionary

from meshq.core.errors import Code, refuse
from meshq.core.maps import BadMap, MapReader
from meshq.core.names import check_service, parse_major, topic
from meshq.core.scaling.policy import ANY_MAX, read_policy
from meshq.core.scaling.values import EVERY
from meshq.core.selectors import parse_selector
from meshq.scaling.figures import NO_WISHES, Signal, Signals, Wishes, desired, why_missing, why_unknown
from meshq.scaling.first_start import needs_first_start
from meshq.tasks import happens

KEYS = ("service", "version", *Wishes._fields)
ALIKE = 0.8
"""The difflib similarity at which an unknown key counts as a misspelling."""
FROM_ENVIRONMENT = "FromEnv"
"""For a key with this suffix, KEDA substitutes the variable's value but keeps the suffix."""
_ONE_MAJOR = re.compile(r"[=^~]?([0-9]+)(\..*)?", re.ASCII | re.DOTALL)


class Trigger(NamedTuple):
    service: str
    major: int | None
    """None: the current one, and the versions that replace it in a rollout."""
    wishes: Wishes

    @property
    def topic(self) -> str:
        return self.service if self.major is None else topic(self.service, self.major)


def read(metadata: Mapping[str, str]) -> Trigger:
    """Ignores KEDA's own keys. Raises Refused (bad-request) with every fault."""
    given = {key.removesuffix(FROM_ENVIRONMENT): text for key, value in metadata.items() if (text := value.strip())}
    reading = MapReader(given, tuple(given), "{service: orders}")
    reading.faults += [
        (key[:40], f"is not a key of this trigger; did you mean {meant}?")
        for key in metadata
        if (meant := _misspelt(key))
    ]
    if "service" not in given:
        reading.faults.append(("service", "is required: the name of a service, such as orders"))
    asked = Trigger(
        reading.take("service", check_service, ""),
        reading.take("version", _major, None),
        reading.take_all(lambda: _wishes(given), NO_WISHES),
    )
    if reading.faults:
        raise refuse(Code.BAD_REQUEST, f"the trigger's metadata: {BadMap(reading.faults)}")
    return asked


def _misspelt(key: str) -> str:
    """The key that was meant, "" if there is none."""
    key = key.removesuffix(FROM_ENVIRONMENT)
    return "" if key in KEYS else next(iter(get_close_matches(key.lower(), KEYS, n=1, cutoff=ALIKE)), "")


def _major(text: str) -> int:
    """The major version of `2`, `2.1`, `2.1.0`, `^2` or `~2.1`. Raises ValueError."""
    parse_selector(text)
    one = _ONE_MAJOR.fullmatch(text)
    if one is None:
        raise ValueError(f"{text[:40]!r} does not name one major version: give 2, ^2 or 2.1.0")
    return parse_major(one[1])


def _wishes(given: Mapping[str, str]) -> Wishes:
    """Raises BadMap."""
    wished = {key: given[key] for key in Wishes._fields if key in given}
    policy = read_policy(wished, ANY_MAX)
    return Wishes(**{key: getattr(policy, key) for key in wished})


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
        signal = self._signals.of_topic(asked.topic, asked.wishes)
        if signal is None:
            if needs_first_start(self._signals, asked.topic):
                return asked.wishes.min or 1
            raise refuse(Code.UNAVAILABLE, why_missing(self._signals, asked.service, asked.major))
        if signal.policy.min > signal.policy.max:
            raise refuse(
                Code.BAD_REQUEST,
                f"the trigger's metadata: with the scaling policy of {asked.service} min is {signal.policy.min} and max "
                f"{signal.policy.max}; give both",
            )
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
            if (signal := self._signals.of_topic(asked.topic, asked.wishes)) is not None:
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
