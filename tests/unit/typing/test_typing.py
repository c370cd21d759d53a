"""The SDK as a user's type checker sees it: what is right passes strictly, what is wrong is found where it is."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import ROOT

HERE = Path(__file__).parent
VALID_APP, INVALID_APP = HERE / "user_app.py", HERE / "wrong_app.py"
TypeChecker = Callable[[Path, Path], set[int]]


def run_module(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True, timeout=110, check=False
    )


def mypy_error_lines(file: Path, folder: Path) -> set[int]:
    """The lines with errors, of that file."""
    settings = folder / "mypy.ini"  # a user's, and not this project's
    settings.write_text(
        f"[mypy]\nstrict = true\nfollow_imports = silent\nexplicit_package_bases = true\nmypy_path = {ROOT}\n"
    )
    cache = folder.parent / "mypy-cache"  # for both files: reading the SDK takes most of the time
    done = run_module("mypy", "--config-file", str(settings), "--cache-dir", str(cache), str(file))
    assert done.returncode in (0, 1), done.stdout + done.stderr
    found = re.findall(r"^\S*?(\w+)\.py:(\d+): error: .*$", done.stdout, re.MULTILINE)
    assert {name for name, _ in found} <= {file.stem}, done.stdout
    return {int(line) for _, line in found}


def pyright_error_lines(file: Path, folder: Path) -> set[int]:
    shutil.copy(file, folder)  # a project of its own: files outside it are not looked at
    settings = folder / "pyrightconfig.json"
    settings.write_text(json.dumps({"typeCheckingMode": "strict", "extraPaths": [str(ROOT)], "include": [file.name]}))
    done = run_module("pyright", "--outputjson", "--pythonpath", sys.executable, "--project", str(settings))
    report = json.loads(done.stdout)
    assert report["summary"]["filesAnalyzed"] == 1, done.stdout
    return {each["range"]["start"]["line"] + 1 for each in report["generalDiagnostics"] if each["severity"] == "error"}


@pytest.mark.parametrize("check", [mypy_error_lines, pytest.param(pyright_error_lines, marks=pytest.mark.long)])
def test_valid_sdk_usage_passes_strict_type_check(check: TypeChecker, tmp_path: Path) -> None:
    assert check(VALID_APP, tmp_path) == set()


@pytest.mark.parametrize("check", [mypy_error_lines, pytest.param(pyright_error_lines, marks=pytest.mark.long)])
def test_invalid_sdk_usage_fails_type_check_on_marked_lines(check: TypeChecker, tmp_path: Path) -> None:
    lines = INVALID_APP.read_text().splitlines()
    assert check(INVALID_APP, tmp_path) == {at for at, line in enumerate(lines, 1) if line.endswith("# wrong")}
