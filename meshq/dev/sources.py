"""Determines which apps a changed file affects, for `meshq dev --reload`.

An app with a `watch:` list is affected only by the files that match it. For the others, only source files count, so
that logs and databases cannot cause a reload loop. Apps often share a directory, so a source file affects:

1. The Python and JavaScript apps that import it, directly or indirectly, starting from the files in their commands.
2. The apps whose directory is the closest one above the file, if their imports are unknown (`npm start`, `go run .`),
   or if no app is known to import the file, which may be loaded dynamically. Tests are excluded, and so are files
   outside the directory of the app's script (`ocr/` for `python ocr/main.py`).
"""

import ast
import os
import re
import shlex
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatch
from itertools import pairwise, takewhile
from pathlib import Path

from meshq.dev.checks import parse_executable
from meshq.dev.plan import PlannedReplica

JAVASCRIPT_SUFFIXES = (".js", ".mjs", ".cjs", ".jsx", ".ts", ".mts", ".cts", ".tsx")
SOURCE_SUFFIXES = (
    ".py",
    *JAVASCRIPT_SUFFIXES,
    ".c",
    ".cc",
    ".cpp",
    ".cs",
    ".ex",
    ".exs",
    ".go",
    ".h",
    ".java",
    ".kt",
    ".lua",
    ".php",
    ".pl",
    ".rb",
    ".rs",
    ".scala",
    ".sh",
    ".swift",
)
DEPENDENCY_DIRECTORIES = frozenset({"__pycache__", "node_modules", "site-packages"})
"""Directories that are never watched, like hidden directories and virtual environments."""
NON_SOURCE_DIRECTORIES = frozenset({"build", "dist", "obj", "target", "test", "tests"})
"""Directories whose files count only if an app imports them."""
_TEST_FILE = re.compile(r"test_.*|conftest\.py|.*[._](test|spec)\.\w+")
_RELATIVE_JAVASCRIPT_IMPORT = re.compile(r"""\b(?:from|import|require)[\s(]*["'](\.\.?/[^"'\n]*)["']""")


def get_watch_roots(replica: PlannedReplica) -> set[Path]:
    """Return the existing directories that contain the files to watch for an app."""
    paths = [replica.directory] if replica.app.watch is None else [root for root, _ in _iter_watch_patterns(replica)]
    return {_find_closest_directory(path) for path in paths}


def _find_closest_directory(path: Path) -> Path:
    while not path.is_dir():
        path = path.parent
    return path


def find_affected_apps(replicas: Sequence[PlannedReplica], files: Iterable[Path]) -> dict[Path, set[int]]:
    """Return the `app_index` of each app that a file affects, by file. `replicas` has one replica of each app."""
    without_watch_list = [replica for replica in replicas if replica.app.watch is None]
    imports_by_app: dict[int, set[Path]] | None = None
    indexes_by_file = {}
    for file in files:
        indexes = {replica.app_index for replica in replicas if _matches_watch_list(replica, file)}
        indexes |= {
            replica.app_index
            for replica in without_watch_list
            if file == replica.directory / parse_executable(replica.app.command)
        }
        if _is_source_file(replicas, file):
            if imports_by_app is None:  # read them only when needed, and again for each change
                imports_by_app = {replica.app_index: _find_imported_files(replica) for replica in replicas}
            indexes |= {
                replica.app_index for replica in without_watch_list if file in imports_by_app[replica.app_index]
            }
            indexes |= _find_possible_users(replicas, file, imports_by_app)
        if indexes and not file.is_dir():
            indexes_by_file[file] = indexes
    return indexes_by_file


def _is_source_file(replicas: Sequence[PlannedReplica], file: Path) -> bool:
    if file.suffix not in SOURCE_SUFFIXES or file.name.startswith("."):
        return False
    return any(_is_watched_under(replica.directory, file) for replica in replicas)


def _find_possible_users(
    replicas: Sequence[PlannedReplica], file: Path, imports_by_app: dict[int, set[Path]]
) -> set[int]:
    """Return the apps that may use a source file without a known import. This is rule 2 of the module docstring."""
    directories = [replica.directory for replica in replicas if _is_watched_under(replica.directory, file)]
    closest = max(directories, key=lambda directory: len(directory.parts))
    if _TEST_FILE.fullmatch(file.name) or NON_SOURCE_DIRECTORIES.intersection(file.relative_to(closest).parts):
        return set()
    candidates = [replica for replica in replicas if replica.app.watch is None and replica.directory == closest]
    has_known_importer = any(file in imported_files for imported_files in imports_by_app.values())
    if has_known_importer:
        # Rule 1 covers the apps whose imports are known, so keep only the others.
        candidates = [replica for replica in candidates if not imports_by_app[replica.app_index]]
    return {replica.app_index for replica in candidates if file.is_relative_to(_find_code_directory(replica))}


def imports_sdk(replica: PlannedReplica) -> bool:
    """Return whether the app is known to import meshq.

    `_find_imported_files` lists every candidate path of an import, so `import meshq` adds `meshq.py` although no such
    file exists.
    """
    return replica.directory / "meshq.py" in _find_imported_files(replica)


def _find_code_directory(replica: PlannedReplica) -> Path:
    """Return the subdirectory that contains the app's script, or else the app's directory."""
    match list(_iter_entry_files(replica)):
        case [script] if os.path.isfile(script) and script.resolve().is_relative_to(replica.directory):
            return script.resolve().parent
    return replica.directory


def _iter_watch_patterns(replica: PlannedReplica) -> Iterator[tuple[Path, str]]:
    """Yield each `watch:` entry as an absolute path without wildcards, and the pattern below it ("" if it has none)."""
    for entry in replica.app.watch or ():
        parts = Path(entry).parts
        fixed_parts = list(takewhile(lambda part: not re.search(r"[*?\[]", part), parts))
        root = replica.directory.joinpath(*fixed_parts).resolve()
        pattern = "/".join(parts[len(fixed_parts) :])
        yield root, pattern.replace("**/", "*")  # in fnmatch, `*` also matches `/`


def _matches_watch_list(replica: PlannedReplica, file: Path) -> bool:
    return any(
        _is_watched_under(root, file) and fnmatch(str(file.relative_to(root)), pattern or "*")
        for root, pattern in _iter_watch_patterns(replica)
    )


def _is_watched_under(root: Path, file: Path) -> bool:
    """Return whether `file` is `root` or is below it, outside hidden directories, caches and installed packages."""
    if not file.is_relative_to(root):
        return False
    directory = root
    for name in file.relative_to(root).parent.parts:
        directory /= name
        if name.startswith(".") or name in DEPENDENCY_DIRECTORIES or os.path.exists(directory / "pyvenv.cfg"):
            return False
    return True


def _find_imported_files(replica: PlannedReplica) -> set[Path]:
    """Return the files that the app's command names, and the local files that they import. Empty if it names none.

    The result includes the paths at which an import was not found, since creating a file there changes the app.
    """
    pending = [file for file in _iter_entry_files(replica) if os.path.isfile(file)]
    search_path = {replica.directory, replica.directory / "src"} | {file.parent for file in pending}
    files: set[Path] = set()
    while pending:
        file = Path(os.path.normpath(pending.pop()))
        if file in files:
            continue
        files.add(file)
        with suppress(OSError, SyntaxError, ValueError, RecursionError):  # missing, or being edited
            if file.suffix == ".py":
                pending += _iter_python_imports(file, search_path)
            else:
                pending += _iter_javascript_imports(file)
    return files


def _iter_entry_files(replica: PlannedReplica) -> Iterator[Path]:
    """Yield the possible paths of the code in commands like `node app.js`, `python -m shop` and `uvicorn shop:app`."""
    with suppress(ValueError):
        for previous_word, word in pairwise(["", *shlex.split(replica.app.command)]):
            if word.endswith((".py", *JAVASCRIPT_SUFFIXES)):
                yield replica.directory / word
            elif previous_word == "-m":
                yield from _iter_module_files(replica.directory, f"{word}.__main__")
            elif re.match(r"[\w.]+:[A-Za-z_]", word):
                yield from _iter_module_files(replica.directory, word.partition(":")[0])


def _iter_module_files(directory: Path, module: str) -> Iterator[Path]:
    """Yield the possible paths of a Python module and of the packages that contain it."""
    for name in filter(None, module.split(".")):
        yield directory / f"{name}.py"
        directory /= name
        yield directory / "__init__.py"


def _iter_python_imports(file: Path, search_path: Iterable[Path]) -> Iterator[Path]:
    with warnings.catch_warnings(action="ignore"):  # the app itself reports them
        tree = ast.parse(file.read_bytes())
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        package = ""
        directories = search_path
        if isinstance(node, ast.ImportFrom):
            package = node.module or ""
            if node.level:  # the number of leading dots; the slice is empty if they lead beyond the root
                directories = file.parents[node.level - 1 : node.level]
        for directory in directories:
            for alias in node.names:
                yield from _iter_module_files(directory, f"{package}.{alias.name}")


def _iter_javascript_imports(file: Path) -> Iterator[Path]:
    for specifier in _RELATIVE_JAVASCRIPT_IMPORT.findall(file.read_text("utf-8")):
        yield file.parent / specifier
        for suffix in JAVASCRIPT_SUFFIXES:
            yield file.parent / f"{specifier.removesuffix('.js')}{suffix}"  # TypeScript imports x.ts as x.js
            yield file.parent / specifier / f"index{suffix}"
