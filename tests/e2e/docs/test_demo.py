"""The scenes of `make demo`, without a terminal. The demo uses fixed ports, so it runs in a network namespace."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.sidecar.namespaces import in_namespaces
from tests.support import ROOT

pytestmark = pytest.mark.long

DEMO = ROOT / "examples" / "demo"


def run_demo(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = (sys.executable, str(folder / "demo.py"), *options)
    return in_namespaces("sh", "-c", 'ip link set lo up && "$@"', "sh", *command, timeout=300)


@pytest.mark.parametrize(("options", "played"), [((), 4), (("--for", "1s"), 0)])
def test_demo_plays_the_scenes_that_fit_in_plain_lines_and_exits(options: tuple[str, ...], played: int) -> None:
    result = run_demo(DEMO, *options)

    assert (result.returncode, result.stderr) == (0, ""), result.stdout + result.stderr
    assert (result.stdout.count("√"), result.stdout.count("skipped")) == (played, 4 - played)
    assert "\x1b" not in result.stdout


def test_demo_fails_if_meshq_adds_no_replicas(tmp_path: Path) -> None:
    mesh_file = shutil.copytree(DEMO, tmp_path / "demo") / "mesh.yaml"
    mesh_file.write_text(mesh_file.read_text().replace("max: 5", "max: 1"))

    result = run_demo(mesh_file.parent)

    assert (result.returncode, "more replicas" in result.stderr) == (1, True)
