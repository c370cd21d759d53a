"""The capture rules and the CNI plugin, in real network namespaces."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.sidecar.namespaces import in_namespaces
from tests.support import ROOT
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS
from tests.support.servers.processes import wait_for
from tests.support.servers.requirements import require_program

NETWORK = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]}
RESULT = {"cniVersion": "1.0.0", "ips": [{"address": "10.0.0.2/24"}], "dns": {"domain": '}"\\'}}


def test_only_the_services_port_is_captured_and_only_while_the_sidecar_runs(tmp_path: Path) -> None:
    require_program("nft")
    process = in_namespaces(sys.executable, "-m", "tests.e2e.sidecar.capture_pod", str(tmp_path))
    assert process.returncode == 0, process.stderr + (tmp_path / "log").read_text()

    def expect(route: str, strict: str = "") -> dict[str, str]:
        return {
            "IPv4": route,
            "IPv6": route,
            "IPv4-mapped": route,
            "passthrough": route.replace("mesh", "direct"),
            "strict": strict or route,
            "other port": "direct",
            "other address": "direct",
        }

    assert json.loads(process.stdout) == {
        "before": expect("direct"),
        "sources": [[source, False, True] for source in ("10.96.0.0", "10.97.0.255", "fd00:96::8001")],
        "running": expect("mesh"),
        "explicit": "mesh",
        "own port": "misdirected",
        "direct traffic": [False, False, False, False, True],
        "after a remote reset": "mesh",
        "killed": expect("direct", strict="ConnectionRefusedError"),
        "restarted": expect("mesh"),
        "stopped": expect("direct", strict="ConnectionRefusedError"),
    }


@pytest.fixture
def installer(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    for program in ("nft", "jq", "busybox"):
        require_program(program)
    (tmp_path / "10-pods.conflist").write_text(json.dumps(NETWORK))
    with subprocess.Popen([ROOT / "sidecar/cni/install", tmp_path / "bin", tmp_path]) as process:
        try:
            wait_for_plugins(tmp_path, "bridge", "meshq-cni")
            yield process
        finally:
            process.terminate()


def wait_for_plugins(folder: Path, *names: str) -> None:
    def list_plugins() -> list[str]:
        return [plugin["type"] for plugin in json.loads((folder / "10-pods.conflist").read_text())["plugins"]]

    wait_for(lambda: list_plugins() == list(names), WAIT_TIMEOUT_SECONDS, f"the plugins {names}", poll=0.05)


def add_pod(folder: Path) -> str:
    """Call the plugin as a container runtime does, verify its result, and return the pod's nftables tables."""
    request = json.dumps({"cniVersion": "1.0.0", "type": "meshq-cni", "prevResult": RESULT})
    script = 'printf %s "$1" | env -i CNI_COMMAND=ADD CNI_NETNS=/proc/$$/ns/net "$0" && nft list tables'
    process = in_namespaces("sh", "-c", script, str(folder / "bin/meshq-cni"), request)
    result, _, tables = process.stdout.partition("\n")
    assert (process.returncode, json.loads(result)) == (0, RESULT), process.stderr
    return tables.strip()


def test_plugin_installs_the_rules_and_lets_pods_start_after_a_fault_or_its_removal(
    installer: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    assert add_pod(tmp_path) == "table inet meshq"

    installer.terminate()
    wait_for_plugins(tmp_path, "bridge")
    next(tmp_path.glob("bin/*/ld.so")).unlink()

    assert add_pod(tmp_path) == ""


@pytest.mark.long
def test_installer_repairs_deleted_files_and_a_rewritten_configuration(
    installer: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    shutil.rmtree(tmp_path / "bin")
    (tmp_path / "new").write_text(json.dumps(NETWORK))
    (tmp_path / "new").replace(tmp_path / "10-pods.conflist")

    wait_for_plugins(tmp_path, "bridge", "meshq-cni")
    wait_for((tmp_path / "bin/meshq-cni").exists, WAIT_TIMEOUT_SECONDS, "the plugin", poll=0.05)

    assert add_pod(tmp_path) == "table inet meshq"
