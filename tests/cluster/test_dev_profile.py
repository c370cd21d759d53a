"""The small installation: `meshq install --profile dev`."""

from tests.cluster import installations
from tests.cluster.commands import kubectl, meshq
from tests.cluster.installations import MESHQ
from tests.cluster.workloads import SHOP


def install_dev_profile() -> None:
    kubectl("apply", "-f", "-", stdin=meshq("install", "--profile=dev", *installations.get_chart_options()))
    installations.enable_injection(SHOP)
    installations.deploy_shop()


def test_dev_profile_carries_calls_and_check_reports_no_replication() -> None:
    installations.require(install_dev_profile)
    assert installations.count_restarts(MESHQ) == {}
    assert "the installation is not replicated" in meshq("check")
