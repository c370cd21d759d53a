"""Bootstraps a workload whose topic is not in the registry yet.

Such a workload has no queues and no subscriptions, so no message can activate it. It needs one replica to create them.
The topic exists as soon as that replica registers. From then on the normal algorithm applies, and its idle timeout
starts only when the replica is ready (see `meshq.scaling.algorithm.recommender`). The registry holds the only state, so
restarting `meshq signals` does not repeat the first start.
"""

import logging
from functools import lru_cache

from meshq.core.names import format_topic
from meshq.core.registry.recovery import REREGISTRATION_WINDOW_SECONDS
from meshq.scaling.signals import SignalSource

logger = logging.getLogger(__name__)


def needs_first_start(signals: SignalSource, topic: str, *, only_from_zero: bool = False) -> bool:
    """Return whether to start one replica for a topic that has no scaling signal, so that it can register.

    Args:
        signals: The source of the scaling signals, which has none for `topic`.
        topic: The topic, or the name of a service.
        only_from_zero: True if the caller only ever scales up from zero. The replica is then requested without first
            waiting for running instances to register again.
    """
    available_seconds = signals.registry_available_seconds
    if available_seconds is None:
        return False
    # A registry that has just become available may have lost its data, and instances need time to register again.
    if available_seconds < REREGISTRATION_WINDOW_SECONDS and not only_from_zero:
        return False
    _log_first_start_once(topic)
    return True


@lru_cache(maxsize=1000)
def _log_first_start_once(topic: str) -> None:
    logger.warning(
        "%s is not in the registry; requesting one replica so that it can register and subscribe. "
        "If it is already running, correct the service name and version in its autoscaler",
        format_topic(topic),
    )
