"""The short form of `make compat`: every client with every server, without a look at the clock."""

import os

import pytest

from tests.compat.pod import measured
from tests.compat.programs import CLIENTS, SERVERS, build, missing, present


@pytest.mark.long
def test_clients_and_servers_as_they_are_see_no_difference() -> None:
    if os.environ.get("CI"):
        assert missing() == []
    build()
    cells = measured(present(CLIENTS), present(SERVERS))
    found = [f"{cell.client} with {cell.server}: {each}" for cell in cells for each in cell.differences]
    assert found == [], f"{len(found)} differences:\n" + "\n".join(found)
