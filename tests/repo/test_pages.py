"""The pages in docs/: generated pages are up to date, and names cited in the others exist."""

import re
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path

import pytest

from meshq.settings.loader import OTHER_COMPONENT_VARIABLES
from meshq.settings.model import Settings
from scripts.docs import metrics, reference
from tests.support import EXTENDED_MARKS, ROOT


@pytest.mark.parametrize("file", [reference.SETTINGS_PATH, reference.MESH_YAML_PATH], ids=lambda file: file.name)
def test_generated_reference_page_is_up_to_date(file: Path) -> None:
    assert file.read_text() == reference.render_pages()[file], "it differs: run `make docs` and look at the change"


def test_metrics_page_is_up_to_date() -> None:
    assert metrics.METRICS_PATH.read_text() == metrics.render_metrics_page(), (
        "it differs: run `make docs` and look at the change"
    )


def test_every_environment_variable_read_by_the_code_is_a_known_setting() -> None:
    shown = {*OTHER_COMPONENT_VARIABLES, *(f"MESHQ_{name.upper()}" for name in Settings.__dataclass_fields__)}
    assert set(reference.find_variable_readers()) <= shown


def runs_in_main_suite(path: str, name: str) -> bool:
    """Whether `make test` selects at least one case of the test function."""
    module = import_module(path.removesuffix(".py").replace("/", "."))
    module_marks = getattr(module, "pytestmark", [])
    marks = [
        *(module_marks if isinstance(module_marks, list) else [module_marks]),
        *getattr(getattr(module, name), "pytestmark", []),
    ]

    def is_selected(marks: Iterable[pytest.Mark]) -> bool:
        return EXTENDED_MARKS.isdisjoint(mark.name for mark in marks)

    parameters = [mark.args[1] for mark in marks if mark.name == "parametrize"]
    return is_selected(marks) and all(
        any(is_selected(getattr(case, "marks", [])) for case in cases) for cases in parameters
    )


def test_every_documented_guarantee_cites_a_test_in_the_main_suite() -> None:
    guarantees = re.split(r"\n## (?=\d)", (ROOT / "docs" / "behaviour.md").read_text())[1:]
    assert guarantees
    untested = [
        guarantee.partition("\n")[0]
        for guarantee in guarantees
        if not any(
            runs_in_main_suite(*test) for test in re.findall(r"\]\(\.\./(tests/[^)]+)\) `(test_\w+)`", guarantee)
        )
    ]
    assert untested == []


@pytest.mark.parametrize("page", ["docs/architecture.md", "docs/behaviour.md", "docs/deploying.md", "CONTRIBUTING.md"])
def test_tests_code_symbols_and_make_targets_cited_in_the_docs_exist(page: str) -> None:
    """Checks names that follow a link to their file, and make targets. test_documents.py checks the links."""
    file = ROOT / page
    text = file.read_text()
    tests = re.findall(r"\]\(([^)]+\.py)\) `(test_\w+)`", text)
    unknown = [name for path, name in tests if f"def {name}(" not in (file.parent / path).read_text()]
    assert unknown == []
    for line in re.findall(r"^\|.*\?.*\|$", text, re.MULTILINE):  # table rows of the form: question, files, names
        sources = "".join((file.parent / path).read_text() for path in re.findall(r"\]\(([^)]+)\)", line))
        assert [name for name in re.findall(r"`([\w.]+)`", line) if name.rpartition(".")[2] not in sources] == []
    targets = set(re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert set(re.findall(r"`make ([a-z0-9-]+)", text)) <= targets


def test_docs_pages_and_headings_cited_in_source_exist() -> None:
    """Checks citations such as `docs/behaviour.md`, or `docs/architecture.md, "The broker"` with a heading."""
    sources = [
        file
        for folder in ("meshq", "sidecar", "tests", "examples", "benchmarks", "scripts")
        for file in (ROOT / folder).rglob("*.py")
    ]
    named = {
        found for file in sources for found in re.findall(r'docs/([a-z-]+\.md)(?:, "([^"\n]+)")?', file.read_text())
    }
    assert named
    for page, heading in named:
        text = (ROOT / "docs" / page).read_text()
        assert not heading or f"\n## {heading}\n" in text, f"{page} has no heading {heading!r}"
