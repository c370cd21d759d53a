"""The pages in docs/: generated pages are up to date, and names cited in the others exist."""

import re
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path

import pytest

from meshq.settings.loader import OTHER_COMPONENT_VARIABLES
from meshq.settings.model import Settings
from scripts.docs.pages import REFERENCE_DIR, render_files
from scripts.docs.settings import find_variable_readers
from tests.simulation.invariants import CHECKS
from tests.simulation.planted_bugs import PLANTED_BUGS
from tests.support import EXTENDED_MARKS, ROOT

GUARANTEES_PAGE = ROOT / "docs/concepts/delivery-guarantees.md"
EVIDENCE_PAGE = ROOT / "docs/internals/guarantee-tests.md"
CITED_TEST = re.compile(r"`(tests/[\w/]+\.py)::(test_\w+)`")


def test_generated_files_are_up_to_date() -> None:
    stale = [str(file.relative_to(ROOT)) for file, text in render_files().items() if file.read_text() != text]
    assert stale == [], "run `make docs` and review the changes"


@pytest.mark.parametrize(("package", "page"), [("meshq", "sdk.md"), ("meshq.testing", "testing.md")])
def test_api_reference_includes_every_exported_name(package: str, page: str) -> None:
    included = re.findall(r"^::: [\w.]+\.(\w+)$", (REFERENCE_DIR / page).read_text(), re.MULTILINE)
    assert set(import_module(package).__all__) - {"__version__", *included} == set()


def test_site_navigation_lists_every_page_once_except_the_internals() -> None:
    listed = re.findall(r": ([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    pages = [page.relative_to(ROOT / "docs").as_posix() for page in ROOT.glob("docs/**/*.md")]
    assert sorted(listed) == sorted(page for page in pages if not page.startswith("internals/"))


@pytest.mark.slow
def test_every_environment_variable_read_by_the_code_is_a_known_setting() -> None:
    shown = {*OTHER_COMPONENT_VARIABLES, *(f"MESHQ_{name.upper()}" for name in Settings.__dataclass_fields__)}
    assert set(find_variable_readers()) <= shown


def runs_in_main_suite(path: str, name: str) -> bool:
    """Whether the main suite selects at least one case of the test function."""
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


def read_sections(page: Path, prefix: str) -> dict[str, str]:
    """Return the text between each heading that starts with `prefix` and the next heading, by heading."""
    return dict(re.findall(rf"^({re.escape(prefix)}[^\n]+)(.*?)(?=^#|\Z)", page.read_text(), re.MULTILINE | re.DOTALL))


def read_invariants() -> dict[int, str]:
    """Return the title of each invariant in the table of the guarantees page, by number."""
    rows = re.findall(r"^\| (\d+) \| \*\*(.+?)\.\*\*", GUARANTEES_PAGE.read_text(), re.MULTILINE)
    return {int(number): title for number, title in rows}


def test_documented_invariants_are_those_that_the_simulation_checks() -> None:
    assert set(read_invariants()) == set(CHECKS.values())


@pytest.mark.parametrize("number", sorted(set(CHECKS.values())))
def test_invariant_links_to_its_checks_a_planted_bug_and_a_real_server_test(number: int) -> None:
    """The test of citations below checks that the real-server tests exist."""
    evidence = read_sections(EVIDENCE_PAGE, prefix="## ")[f"## {number}. {read_invariants()[number]}"]
    table, real_server_tests = evidence.split("On real servers:")
    checks = {check.__name__ for check in CHECKS if CHECKS[check] == number}
    bugs = {name for name, bug in PLANTED_BUGS.items() if CHECKS[bug.check] == number}

    assert set(re.findall(r"`([^`]+)`", table)) == checks | bugs
    assert CITED_TEST.search(real_server_tests)


def test_every_documented_guarantee_cites_a_test_in_the_main_suite() -> None:
    guarantees = read_sections(EVIDENCE_PAGE, prefix="### ")
    assert guarantees
    tested = [
        heading
        for heading, text in guarantees.items()
        if any(runs_in_main_suite(*test) for test in CITED_TEST.findall(text))
    ]
    assert tested == list(guarantees)


@pytest.mark.parametrize(
    "page",
    [
        ROOT / "README.md",
        ROOT / "CONTRIBUTING.md",
        *sorted(ROOT.glob("docs/concepts/*.md")),
        *sorted(ROOT.glob("docs/internals/*.md")),
    ],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_paths_code_symbols_and_make_targets_cited_in_the_docs_exist(page: Path) -> None:
    """Checks citations of the form `path`, `path::name` and `make target`. test_documents.py checks the links."""
    text = page.read_text()
    folders = "meshq|sidecar|tests|examples|benchmarks|scripts|broker-config|deploy|docs"
    citations = re.findall(rf"`((?:{folders})/[\w/.-]+)(?:::([\w.]+))?`", text)
    assert [path for path, _ in citations if not (ROOT / path).exists()] == []
    undefined = [
        f"{path}::{symbol}"
        for path, symbol in citations
        for name in re.findall(r"\w+", symbol)
        if not re.search(rf"\b(def|class) {name}\b|^{name}\b", (ROOT / path).read_text(), re.MULTILINE)
    ]
    assert undefined == []
    rules = (ROOT / "Makefile").read_text() + (ROOT / "scripts/setup.mk").read_text()
    targets = set(re.findall(r"^([a-z0-9-]+):", rules, re.MULTILINE))
    assert set(re.findall(r"`make ([a-z0-9-]+)", text)) <= targets


def test_folders_and_files_in_the_code_tours_map_exist() -> None:
    sections = read_sections(ROOT / "docs/internals/code-tour.md", prefix="### ")
    roots = {
        "The sidecar": "sidecar/meshq_sidecar",
        "The inbound side": "sidecar/meshq_sidecar/inbound",
        "Sending, servers and rules": "meshq",
        "Programs and the SDK": "meshq",
    }
    missing = []
    for heading, root in roots.items():
        for folders, text in re.findall(r"^\| (`.+?) \| (.+)", sections[f"### {heading}"], re.MULTILINE):
            paths = [ROOT / root / folder for folder in re.findall(r"`(.+?)`", folders)]
            missing += [str(path) for path in paths if not path.exists()]
            if not paths[0].is_dir():
                continue
            for name in re.findall(r"`([a-z][\w/]*)`", text):
                if not any((path / name).is_dir() or (path / f"{name}.py").exists() for path in paths):
                    missing.append(f"{folders}: {name}")
    assert missing == []


@pytest.mark.slow
def test_docs_pages_and_headings_cited_in_source_exist() -> None:
    """Checks citations such as `docs/reference/cli.md`, or `docs/reference/cli.md, "Exit codes"` with a heading."""
    folders = ("meshq", "sidecar", "tests", "examples", "benchmarks", "scripts", "broker-config", "deploy")
    suffixes = {".py", ".js", ".lua", ".yaml", ".json", ".conf", ".txt", ".mk"}
    sources = [file for folder in folders for file in (ROOT / folder).rglob("*") if file.suffix in suffixes]
    broken = []
    for source in (*sources, ROOT / "Makefile", ROOT / "pyproject.toml"):
        text = "\n".join(line for line in source.read_text().splitlines() if "docs/" in line)
        for path, heading in re.findall(r'(?<![a-z]/)\b(docs/[\w/-]+\.md)(?:, "([^"\n]+)")?', text):
            page = ROOT / path
            headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE) if page.exists() else []
            if not page.exists() or (heading and heading not in headings):
                broken.append(f"{source.relative_to(ROOT)}: {path} {heading}")
    assert broken == []
