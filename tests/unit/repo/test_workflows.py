"""The GitHub workflows agree with the files whose values they repeat, and a release passes its checks first."""

import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support import ROOT


def read_workflow(name: str) -> Any:
    """Parse a workflow. All scalars stay strings, because YAML 1.1 would turn the key `on` into True."""
    return yaml.load((ROOT / ".github" / "workflows" / name).read_text(), yaml.BaseLoader)


def read_matrix(workflow: str, job: str) -> Any:
    return read_workflow(workflow)["jobs"][job]["strategy"]["matrix"]


def test_ci_runs_on_the_oldest_python_version_and_that_of_the_images() -> None:
    (oldest,) = re.findall(r'requires-python = ">=(.+)"', (ROOT / "pyproject.toml").read_text())
    (shipped,) = re.findall(r"^python:([\d.]+)", (ROOT / "sidecar" / "base.lock").read_text())
    assert read_matrix("ci.yml", job="make")["python"] == [oldest, shipped]


def test_ci_runs_every_part_of_the_merge_gate_through_its_script() -> None:
    """The script keeps the tests from the runner's Docker engine, whose ports a job's container cannot reach."""
    (targets,) = re.findall(r"set -- (.+)", (ROOT / ".ci" / "run").read_text())
    assert set(targets.split()) <= set(read_matrix("ci.yml", job="make")["target"])
    assert read_workflow("ci.yml")["jobs"]["make"]["steps"][-1]["run"] == ".ci/run ${{ matrix.target }}"


def test_jobs_install_python_before_they_run_make() -> None:
    """A runner's own Python is too old. `make image` needs only Docker, and a container has its own Python."""
    for file in (ROOT / ".github" / "workflows").iterdir():
        for name, job in read_workflow(file.name)["jobs"].items():
            script = "\n".join(step.get("uses") or step["run"] for step in job.get("steps", []))
            command = re.search(r"(^| )make (?!image)", script, re.MULTILINE)
            if command and "container" not in job:
                assert "actions/setup-python" in script[: command.start()], f"job {name} of {file.name}"


def test_nightly_workflow_runs_every_part_of_the_extended_suite() -> None:
    (suites,) = re.findall(r"test-suites := (.+)", (ROOT / "Makefile").read_text())
    assert read_matrix("nightly.yml", job="extended")["suite"] == suites.split()


def test_release_is_published_only_after_the_tests_and_the_scan() -> None:
    jobs = read_workflow("release.yml")["jobs"]
    called = {Path(jobs[name]["uses"]).name for name in jobs["publish"]["needs"] if "uses" in jobs[name]}
    assert called == {"ci.yml", "scan.yml"}
    for name in called:
        assert "workflow_call" in read_workflow(name)["on"]


def test_release_is_published_only_after_an_upgrade_test_on_the_python_version_of_the_images() -> None:
    jobs = read_workflow("release.yml")["jobs"]
    (shipped,) = re.findall(r"^python:[\d.]+", (ROOT / "sidecar" / "base.lock").read_text())
    assert "upgrade" in jobs["publish"]["needs"]
    assert jobs["upgrade"]["container"]["image"].startswith(f"{shipped}-")
    assert jobs["upgrade"]["steps"][0]["with"]["fetch-depth"] == "0"


@pytest.mark.needs_program("git")
@pytest.mark.parametrize(
    ("tags", "commands"),
    [
        (["prototype", "v0.1.0"], ["test-upgrade"]),
        (["v0.1.0", "v0.2.0", "nightly", "v0.3.0"], ["test-upgrade SUITE=stored-data", "test-upgrade FROM=v0.2.0"]),
    ],
)
def test_release_upgrades_from_the_first_and_the_previous_release(
    tags: list[str], commands: list[str], tmp_path: Path
) -> None:
    """Each tag is on a commit of its own, and the last one is being released."""
    git = "git -c user.name=test -c user.email=test@example.com"
    history = "".join(f"{git} commit --quiet --allow-empty --message {tag}; git tag {tag}\n" for tag in tags)
    step = read_workflow("release.yml")["jobs"]["upgrade"]["steps"][-1]["run"]
    script = f'git init --quiet\n{history}make() {{ echo "$@"; }}\n{step}'
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}

    output = subprocess.check_output(["sh", "-ec", script], cwd=tmp_path, env=environment, text=True)

    assert output.splitlines() == commands


def test_release_attests_its_files_and_every_image_that_it_pushes() -> None:
    job = read_workflow("release.yml")["jobs"]["publish"]
    script = "\n".join(step.get("run", "") for step in job["steps"])
    (files,) = re.findall(r"gh release create .* (\S+)", script)
    (images,) = re.findall(r"for name in (.+); do", script)
    inputs = [step["with"] for step in job["steps"] if step.get("uses", "").startswith("actions/attest")]
    subjects = [item.get("subject-path") or item["subject-name"].rpartition("/")[2] for item in inputs]
    assert subjects == [files, *images.split()]
    assert job["permissions"]["attestations"] == job["permissions"]["id-token"] == "write"


def test_release_workflow_recognizes_the_readme_of_an_unreleased_project() -> None:
    script = "\n".join(step.get("run", "") for step in read_workflow("release.yml")["jobs"]["build"]["steps"])
    (phrase,) = re.findall(r'grep --quiet "(.+)" README.md', script)
    has_release = re.search(r"^## \S+ (?!\(unreleased\))", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert has_release or phrase in (ROOT / "README.md").read_text()
