"""The small installation: `meshq install --profile dev`."""

from tests.cluster import installations
from tests.cluster.commands import meshq
from tests.cluster.installations import MESHQ


def test_dev_profile_carries_calls_and_check_reports_no_replication() -> None:
    installations.require(installations.install_dev_profile)
    assert installations.count_restarts(MESHQ) == {}
    assert "the installation is not replicated" in meshq("check")
