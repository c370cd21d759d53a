"""Copies the labels in a file, such as a pod's downward API volume, to the instance's metadata."""

import logging
from pathlib import Path

from meshq.core.registry.instance_updates import merge_metadata
from meshq.runtime.tasks import run_periodically
from meshq.settings.loader import parse_instance_labels
from meshq_sidecar.membership.registration import Registration

logger = logging.getLogger(__name__)

POLL_INTERVAL_SECONDS = 2.0


class LabelFile:
    """Applies only the labels that have changed, so that the entries from `PATCH /v1/self` remain."""

    def __init__(self, path: Path, registration: Registration) -> None:
        self._path = path
        self._registration = registration
        self._labels: dict[str, str] = {}
        self._error = ""

    async def run(self) -> None:
        await run_periodically(self.refresh, POLL_INTERVAL_SECONDS)

    def refresh(self) -> None:
        try:
            labels = parse_instance_labels(self._path.read_text("utf-8-sig"))
        except (OSError, ValueError) as error:
            if str(error) != self._error:
                logger.warning("failed to read MESHQ_LABELS: %s; keeping the previous labels", error)
            self._error = str(error)
            return
        removals = dict.fromkeys(self._labels.keys() - labels.keys())  # the value None removes an entry
        metadata = merge_metadata(self._registration.instance.metadata, removals)
        changed_labels = labels.items() - self._labels.items()
        # The shortest come first, so that a few long labels do not displace those that selectors use.
        for name, value in sorted(changed_labels, key=lambda item: (len("".join(item)), item)):
            try:
                metadata = merge_metadata(metadata, {name: value})
            except ValueError as error:
                logger.warning("not registering the label %s, so no split can match it: %s", name, error)
        self._labels = labels
        self._error = ""
        self._registration.set_metadata(metadata)
