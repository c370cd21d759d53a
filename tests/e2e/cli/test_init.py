"""`meshq init`, and the project that it creates."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.dev_mesh import environment, run_meshq


def test_new_project_passes_its_test_and_the_check_without_an_activated_environment(tmp_path: Path) -> None:
    assert "cd shop" in run_meshq("init", "shop", cwd=tmp_path).stdout
    project = tmp_path / "shop"

    checked = run_meshq("dev", "--check", cwd=project, PATH=str(tmp_path), VIRTUAL_ENV="", CONDA_DEFAULT_ENV="base")
    assert (checked.returncode, checked.stderr) == (0, "")

    tested = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "meshq.testing.pytest_plugin"],
        cwd=project,
        env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),  # the repository's other plugins are slow to import
        capture_output=True,
        text=True,
        check=False,
    )
    assert tested.returncode == 0, tested.stdout


@pytest.mark.parametrize(("name", "exit_code"), [("orders.py", 1), ("README.md", 0)])
def test_init_never_overwrites_a_file(tmp_path: Path, name: str, exit_code: int) -> None:
    (tmp_path / name).write_text("mine")
    result = run_meshq("init", cwd=tmp_path)
    assert result.returncode == exit_code
    assert name in result.stdout + result.stderr
    assert (tmp_path / name).read_text() == "mine"
    assert (tmp_path / "mesh.yaml").exists() is (exit_code == 0)
