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

from meshq.core.errors import Code, problem_error
from meshq.core.names import parse_major, topic_name, validate_service_name
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, ScalingPolicy
from meshq.core.selectors import parse_selector
from meshq.core.validation import MappingReader, MappingValidationError
from meshq.scaling.first_start import needs_first_start
from meshq.scaling.signals import (
    ScalingSignal,
    SignalSource,
    describe_missing_signal,
    describe_unknown_value,
    get_desired_replicas,
)
from meshq.tasks import wait_for_event

TRIGGER_KEYS = ("service", "version")
POLICY_KEYS = tuple(field.name for field in fields(ScalingPolicy))
TYPO_SIMILARITY_CUTOFF = 0.8
"""The difflib similarity at which an unknown key counts as a misspelling."""
FROM_ENV_SUFFIX = "FromEnv"
"""For a key with this suffix, KEDA substitutes the variable's value but keeps the suffix."""
_MAJOR_PATTERN = re.compile(r"[=^~]?([0-9]+)(\..*)?", re.ASCII | re.DOTALL)


class Trigger(NamedTuple):
    service: str
    major: int | None
    """None: the current one, and the versions that replace it in a rollout."""

    @property
    def topic(self) -> str:
        return self.service if self.major is None else topic_name(self.service, self.major)


def parse_trigger(metadata: Mapping[str, str]) -> Trigger:
    """Ignores KEDA's own keys. Raises Refused (bad-request) with every fault."""
    values = {key.removesuffix(FROM_ENV_SUFFIX): text for key, value in metadata.items() if (text := value.strip())}
    reader = MappingReader(values, tuple(values), "{service: orders}")
    reader.errors += [(key[:40], error) for key in metadata if (error := _key_error(key))]
    if "service" not in values:
        reader.errors.append(("service", "is required: the name of a service, such as orders"))
    trigger = Trigger(
        reader.get("service", validate_service_name, ""), reader.get("version", _parse_major_version, None)
    )
    if reader.errors:
        raise problem_error(Code.BAD_REQUEST, f"the trigger's metadata: {MappingValidationError(reader.errors)}")
    return trigger


def _key_error(key: str) -> str:
    """The error for a scaling policy key or a misspelled key; "" for any other key, which may be KEDA's own."""
    key = key.removesuffix(FROM_ENV_SUFFIX)
    similar = get_close_matches(key.lower(), TRIGGER_KEYS + POLICY_KEYS, n=1, cutoff=TYPO_SIMILARITY_CUTOFF)
    if key in TRIGGER_KEYS or not similar:
        return ""
    if similar[0] in TRIGGER_KEYS:
        return f"is not a key of this trigger; did you mean {similar[0]}?"
    return (
        f"belongs to the scaling policy. Remove it from the trigger and set scale.{similar[0]} in the service's route "
        "policy (`meshq route set SERVICE --file FILE`)"
    )


def _parse_major_version(text: str) -> int:
    """The major version of `2`, `2.1`, `2.1.0`, `^2` or `~2.1`. Raises ValueError."""
    parse_selector(text)
    match = _MAJOR_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:40]!r} does not name one major version: give 2, ^2 or 2.1.0")
    return parse_major(match[1])


class KedaScaler:
    """`metadata` is always the trigger's metadata. Invalid metadata raises Refused (bad-request)."""

    def __init__(self, signals: SignalSource) -> None:
        self._signals = signals
        self._change_events = WeakValueDictionary[str, asyncio.Event]()
        """Service -> the event of its next change, for as long as a stream waits for that."""
        self._closing = False
        self._unwatch = signals.on_change(self._on_change)

    def close(self) -> None:
        """Ends every `watch_activity` stream."""
        if self._closing:
            return
        self._closing = True
        self._unwatch()
        for changed in self._change_events.values():
            changed.set()

    def validate_metadata(self, metadata: Mapping[str, str]) -> None:
        """Only validates the metadata, because all triggers have the same metric."""
        parse_trigger(metadata)

    def get_desired_replicas(self, metadata: Mapping[str, str]) -> int:
        """Raises Refused (unavailable) if the number is stale or unknown."""
        trigger = parse_trigger(metadata)
        signal = self._signals.get_signal(trigger.topic)
        if signal is None:
            if needs_first_start(self._signals, trigger.topic):
                return 1
            raise problem_error(
                Code.UNAVAILABLE, describe_missing_signal(self._signals, trigger.service, trigger.major)
            )
        replicas = get_desired_replicas(signal)
        if replicas is None:
            raise problem_error(Code.UNAVAILABLE, describe_unknown_value(self._signals, signal))
        return replicas

    async def watch_activity(self, metadata: Mapping[str, str]) -> AsyncIterator[bool]:
        """Yields whether any replica is desired, now and after each change. Yields nothing while that is unknown."""
        trigger = parse_trigger(metadata)
        last_sent: bool | None = None
        while not self._closing:
            # Taken before the look, so that a change during the look is not missed.
            changed = self._change_events.setdefault(trigger.service, asyncio.Event())
            if (signal := self._signals.get_signal(trigger.topic)) is not None:
                active = _is_active(signal)
                if active is not None and (active is not last_sent or _is_awaiting_first_replica(signal)):
                    last_sent = active
                    yield active
            elif needs_first_start(self._signals, trigger.topic, only_from_zero=True):
                last_sent = True
                yield True
            await wait_for_event(
                changed, SAMPLE_INTERVAL_SECONDS if signal is None else None
            )  # a topic without a signal reports no changes

    def _on_change(self, topic_name: str) -> None:
        if changed := self._change_events.pop(topic_name.partition(".")[0], None):
            changed.set()


def _is_active(signal: ScalingSignal) -> bool | None:
    """Stale figures may wake a workload but never put it to sleep, because a stale decision is never below the present
    replicas."""
    replicas = get_desired_replicas(signal)
    if replicas is None:
        return True if signal.decision.desired else None
    return replicas > 0


def _is_awaiting_first_replica(signal: ScalingSignal) -> bool:
    """A wake is repeated at each look until a replica exists, because the client may have failed to start one."""
    return bool(signal.decision.desired) and signal.sample.replicas == 0
