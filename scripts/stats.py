"""Size and structure statistics of the source. `make figures` prints them and updates docs/architecture.md."""

import ast
from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import cache

from scripts.docs.reference import table
from scripts.imports import FILES, ROOT, imports

PAGE = ROOT / "docs" / "architecture.md"
BEGIN, END = "<!-- `make figures` writes from here -->", "<!-- to here -->"
LONG = 60
"""Lines of a function above which it is named."""


def folders() -> dict[str, tuple[int, int]]:
    """Folder -> its files and their lines."""
    files, lines = Counter[str](), Counter[str]()
    for file in FILES.values():
        parts = file.relative_to(ROOT).parts[:-1]
        folder = "/".join(parts[: 3 if parts[0] == "sidecar" else 2])
        files[folder] += 1
        lines[folder] += len(file.read_text().splitlines())
    return {folder: (files[folder], lines[folder]) for folder in sorted(files)}


def circles() -> list[list[str]]:
    """Modules that import each other, directly or not; imports inside functions and those for types count too."""
    imported = defaultdict(set)
    for each in imports():
        if each.imported in FILES and each.imported != each.importer:
            imported[each.importer].add(each.imported)
    reached = {module: _reached(module, imported) for module in FILES}
    found = {frozenset({module} | {m for m in reached[module] if module in reached[m]}) for module in FILES}
    return sorted(sorted(circle) for circle in found if len(circle) > 1)


def _reached(module: str, imported: Mapping[str, set[str]]) -> set[str]:
    found: set[str] = set()
    ahead = [module]
    while ahead:
        new = imported.get(ahead.pop(), set()) - found
        found |= new
        ahead += new
    return found


def long_functions() -> list[str]:
    found = []
    for file, node in _definitions():
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            length = (node.end_lineno or node.lineno) - node.lineno + 1
            if length > LONG:
                found.append(f"{file}:{node.lineno} {node.name}, {length} lines")
    return found


def classes_defined_twice() -> dict[str, list[str]]:
    """Name -> the files that define a class of that name; names with an underscore are a file's own."""
    found = defaultdict(list)
    for file, node in _definitions():
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            found[node.name].append(file)
    return {name: places for name, places in sorted(found.items()) if len(places) > 1}


@cache
def _definitions() -> list[tuple[str, ast.AST]]:
    return [
        (file.relative_to(ROOT).as_posix(), node)
        for file in FILES.values()
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    ]


def main() -> None:
    found = {
        "import circles": [" ".join(circle) for circle in circles()],
        f"functions over {LONG} lines": long_functions(),
        "class names defined twice": [f"{name}: {' '.join(at)}" for name, at in classes_defined_twice().items()],
    }
    for what, each in found.items():
        print(f"{what}: {len(each)}", *(f"  {line}" for line in each), "", sep="\n")
    sums = table(["figure", "now"], [[what, str(len(each))] for what, each in found.items()])
    sizes = folders()
    sizes["all"] = sum(files for files, _ in sizes.values()), sum(lines for _, lines in sizes.values())
    rows = [[folder, str(files), f"{lines:,}"] for folder, (files, lines) in sizes.items()]
    shown = f"{sums}\n\n{table(['folder', 'files', 'lines'], rows)}"
    print(shown)
    before, _, rest = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(f"{before}{BEGIN}\n\n{shown}\n\n{END}{rest.partition(END)[2]}")


if __name__ == "__main__":
    main()
