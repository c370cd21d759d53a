"""Size and structure statistics of the source. `make stats` prints them."""

import ast
from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import cache

from scripts.docs.markdown import format_table
from scripts.imports import FILES, ROOT, find_all_imports

MAX_FUNCTION_LINES = 60
"""Functions longer than this are reported."""


def count_lines_by_folder() -> dict[str, tuple[int, int]]:
    """Return the number of files and of lines in each source directory."""
    files, lines = Counter[str](), Counter[str]()
    for file in FILES.values():
        parts = file.relative_to(ROOT).parts[:-1]
        folder = "/".join(parts[: 3 if parts[0] == "sidecar" else 2])
        files[folder] += 1
        lines[folder] += len(file.read_text().splitlines())
    return {folder: (files[folder], lines[folder]) for folder in sorted(files)}


def find_import_cycles() -> list[list[str]]:
    """Return the groups of modules that import each other, directly or indirectly.

    Imports inside functions and type-checking imports count too.
    """
    imported = defaultdict(set)
    for entry in find_all_imports():
        if entry.imported in FILES and entry.imported != entry.importer:
            imported[entry.importer].add(entry.imported)
    reachable = {module: _find_reachable(module, imported) for module in FILES}
    cycles = {frozenset({module} | {m for m in reachable[module] if module in reachable[m]}) for module in FILES}
    return sorted(sorted(cycle) for cycle in cycles if len(cycle) > 1)


def _find_reachable(module: str, imported: Mapping[str, set[str]]) -> set[str]:
    reachable: set[str] = set()
    pending = [module]
    while pending:
        new = imported.get(pending.pop(), set()) - reachable
        reachable |= new
        pending += new
    return reachable


def find_long_functions() -> list[str]:
    descriptions = []
    for file, node in _definitions():
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            length = (node.end_lineno or node.lineno) - node.lineno + 1
            if length > MAX_FUNCTION_LINES:
                descriptions.append(f"{file}:{node.lineno} {node.name}, {length} lines")
    return descriptions


def find_duplicate_class_names() -> dict[str, list[str]]:
    """Return the public class names that are defined more than once, with the files that define them."""
    files_by_name = defaultdict(list)
    for file, node in _definitions():
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            files_by_name[node.name].append(file)
    return {name: files for name, files in sorted(files_by_name.items()) if len(files) > 1}


@cache
def _definitions() -> list[tuple[str, ast.AST]]:
    return [
        (file.relative_to(ROOT).as_posix(), node)
        for file in FILES.values()
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    ]


def main() -> None:
    findings = {
        "import cycles": [" ".join(cycle) for cycle in find_import_cycles()],
        f"functions over {MAX_FUNCTION_LINES} lines": find_long_functions(),
        "class names defined twice": [
            f"{name}: {' '.join(paths)}" for name, paths in find_duplicate_class_names().items()
        ],
    }
    for title, items in findings.items():
        print(f"{title}: {len(items)}", *(f"  {line}" for line in items), "", sep="\n")
    sizes = count_lines_by_folder()
    sizes["all"] = sum(files for files, _ in sizes.values()), sum(lines for _, lines in sizes.values())
    rows = [[folder, str(files), f"{lines:,}"] for folder, (files, lines) in sizes.items()]
    print(format_table(["folder", "files", "lines"], rows))


if __name__ == "__main__":
    main()
