"""The repository's Markdown files: all links resolve, and the examples in the SDK pages run."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support import ROOT
from tests.support.documents import code_blocks, extract_files

FOLDERS = ("docs", "examples", "broker-config", "meshq", "sidecar", "tests", "benchmarks", "scripts")
PAGES = sorted([*ROOT.glob("*.md"), *(page for folder in FOLDERS for page in (ROOT / folder).rglob("*.md"))])


def strip_code(page: Path) -> str:
    """Return the page's text without its code."""
    return re.sub(r"^```.*?^```$|`[^`\n]*`", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def heading_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    slugs: list[str] = []
    for heading in re.findall(r"^#+ (.+)$", text, re.MULTILINE):
        words = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading)
        slugs.append(re.sub(r"[^\w\- ]", "", words.lower()).replace(" ", "-"))
    return {
        f"{name}-{slugs[:index].count(name)}" if name in slugs[:index] else name for index, name in enumerate(slugs)
    }


def find_broken_links(page: Path) -> Iterator[str]:
    for link in re.findall(r"\]\(([^)\s]+)\)", strip_code(page)):
        path, _, anchor = link.partition("#")
        if re.match(r"[a-z]+:", path):
            continue
        target = (page.parent / path).resolve() if path else page
        if not target.exists() or (anchor and anchor not in heading_anchors(target)):
            yield link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_in_markdown_resolve(page: Path) -> None:
    assert list(find_broken_links(page)) == []


@pytest.mark.slow
def test_example_test_in_the_docs_passes_against_the_example_service(tmp_path: Path) -> None:
    blocks = [
        *code_blocks(ROOT / "docs" / "develop" / "write-a-service.md"),
        *code_blocks(ROOT / "docs" / "develop" / "test-services.md"),
    ]
    for name, text in extract_files(blocks):
        (tmp_path / name).write_text(text)
    (tmp_path / "pytest.ini").write_text("[pytest]\n")  # else pytest looks for settings in every folder above
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-W",
        "error",
        "-p",
        "meshq.testing.pytest_plugin",
        "test_orders.py",
    ]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": f"{ROOT}:{ROOT / 'sidecar'}:{tmp_path}"}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100, check=False
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
def test_approval_example_passes_its_own_tests() -> None:
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-W", "error", "-p", "meshq.testing.pytest_plugin"]
    done = subprocess.run(
        [*command, "-p", "no:cacheprovider"],
        cwd=ROOT / "examples" / "approval",
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": f"{ROOT}:{ROOT / 'sidecar'}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_outbox_page_shows_the_files_of_its_tested_example() -> None:
    files = [file for file in (ROOT / "examples" / "outbox").glob("*.*") if file.name not in ("README.md", "mesh.yaml")]
    shown = dict(extract_files(code_blocks(ROOT / "docs" / "events" / "transactional-outbox.md")))
    assert shown == {file.name: file.read_text() for file in files}


@pytest.mark.parametrize(("example", "page"), [("search", "document-search.md"), ("approval", "approvals.md")])
def test_job_guide_quotes_its_tested_example(example: str, page: str) -> None:
    files = [file for file in (ROOT / "examples" / example).iterdir() if file.suffix in (".py", ".yaml")]
    source = " ".join(word for file in files for word in file.read_text().split())
    for block in code_blocks(ROOT / "docs" / "jobs" / page):
        if block.language in ("python", "yaml"):
            assert " ".join(block.text.split()) in source


def test_model_guide_configures_the_tested_recipe_locally_and_in_kubernetes() -> None:
    (recipe,) = code_blocks(ROOT / "examples" / "llm" / "README.md", section="Serve a real model")
    (tested_app,) = yaml.safe_load(recipe.text)["apps"]
    blocks = code_blocks(ROOT / "docs" / "develop" / "serve-a-model.md")
    mesh, pod, mesh_service = (yaml.safe_load(block.text) for block in blocks if block.language == "yaml")

    app = mesh["apps"][-1]
    assert app == {**tested_app, "route": {"timeout": "10m"}}
    assert pod["metadata"]["annotations"] == {"meshq.io/app-max-open": str(app["sidecar"]["appMaxOpen"])}
    assert pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"] == app["health"]
    assert mesh_service["spec"] == {"scale": app["scale"], "route": app["route"]}


def test_ingress_guide_matches_its_tested_examples() -> None:
    page = ROOT / "docs" / "mesh" / "ingress-controllers.md"
    objects = {
        (item["kind"], item["metadata"]["name"]): item
        for file in re.findall(r"-f (examples/\S+)", page.read_text())
        for item in yaml.safe_load_all((ROOT / file).read_text())
    }
    (flag,) = (block.text.strip() for block in code_blocks(page) if block.language == "text")

    assert flag in objects["Deployment", "traefik"]["spec"]["template"]["spec"]["containers"][0]["args"]
    for name, usage in (("greeter", "=greeter:{port}'"), ("traefik", "service/traefik 8080:{port}\n")):
        assert usage.format(**objects["Service", name]["spec"]["ports"][0]) in page.read_text()
