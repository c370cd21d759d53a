"""Fixtures of the delivery tests."""

from collections.abc import Iterator

import pytest

from tests.contract.delivery.external_client import ExternalClient, connect
from tests.support.harness import Harness


@pytest.fixture
def external(harness: Harness) -> Iterator[ExternalClient]:
    with connect(harness) as client:
        yield client
