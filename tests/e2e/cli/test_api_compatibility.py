"""Runs the recipe in docs/develop/check-an-api.md, with the oasdiff that `make` builds."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.documents import code_blocks, extract_files
from tests.support.processes.dev_mesh import environment
from tests.support.servers.requirements import MissingRequirementError

pytestmark = pytest.mark.long

TOOLS = ROOT / "build" / "tools"
BLOCKS = list(code_blocks(ROOT / "docs" / "develop" / "check-an-api.md"))
SERVICE = dict(extract_files(BLOCKS))["orders.py"]
INSTALL, SAVE, CHECK = (block.text for block in BLOCKS if block.language == "sh")

REMOVE_ROUTE = {'@orders.delete("/orders/{order_id}")\n': ""}
ADD_HANDLERS = """
@orders.get("/orders")
async def search() -> list[Order]: ...

@orders.on("payments.refunded@1")
async def refunded(payment: Payment) -> None: ...

@orders.post"""


def shell(script: str, directory: Path) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([str(TOOLS), str(Path(sys.executable).parent), os.environ["PATH"]])
    env = environment(PATH=path, PYTHONDONTWRITEBYTECODE="1")
    return subprocess.run(
        ["sh", "-c", script], cwd=directory, env=env, capture_output=True, text=True, timeout=100, check=False
    )


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the saved document of the released service."""
    if not (TOOLS / "oasdiff").exists():
        raise MissingRequirementError("needs oasdiff: install Go and run `make build/tools/oasdiff`")
    directory = tmp_path_factory.mktemp("project")
    (directory / "orders.py").write_text(SERVICE)
    saved = shell(SAVE, directory)
    assert saved.returncode == 0, saved.stderr
    return directory


def check(project: Path, replacements: dict[str, str]) -> subprocess.CompletedProcess[str]:
    source = SERVICE
    for old, new in replacements.items():
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    (project / "orders.py").write_text(source)
    return shell(CHECK, project)


def test_makefile_installs_the_oasdiff_version_given_in_the_docs() -> None:
    assert f"{INSTALL.strip()} " in (ROOT / "scripts/setup.mk").read_text()


@pytest.mark.parametrize(
    ("replacements", "rule"),
    [
        (REMOVE_ROUTE, "api-path-removed-without-deprecation"),
        ({"    item: str\n": "    item: str\n    count: int\n"}, "new-required-request-property"),
        ({"    order_id: int\n": "    order_id: str\n"}, "request-property-type-changed"),
    ],
    ids=["removed route", "required request field", "event payload"],
)
def test_breaking_api_change_fails_the_oasdiff_check_without_a_new_major_version(
    project: Path, replacements: dict[str, str], rule: str
) -> None:
    result = check(project, {**replacements, "1.4.0": "1.5.0"})

    assert result.returncode == 1, result.stderr
    assert f"[{rule}]" in result.stdout


def test_compatible_api_changes_pass_the_oasdiff_check(project: Path) -> None:
    additions = {
        "    item: str\n": "    item: str\n    count: int = 1\n",
        "    order_id: int\n": "    order_id: int\n    note: str | None = None\n",
        "\n@orders.post": ADD_HANDLERS,
    }

    result = check(project, additions)

    assert result.returncode == 0, result.stdout + result.stderr


def test_breaking_api_change_passes_the_oasdiff_check_with_a_new_major_version(project: Path) -> None:
    result = check(project, {**REMOVE_ROUTE, "1.4.0": "2.0.0"})

    assert result.returncode == 0, result.stdout + result.stderr
    assert "[api-path-removed-without-deprecation]" in result.stdout
