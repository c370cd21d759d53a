"""The modules of meshq and their imports, for the layering test and the source statistics."""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
SOURCES = (ROOT / "meshq", ROOT / "sidecar" / "meshq_sidecar")


class Import(NamedTuple):
    importer: str
    imported: str
    location: str
    """File and line of the import, for error messages."""


def module_name(file: Path) -> str:
    base = ROOT / "sidecar" if file.is_relative_to(ROOT / "sidecar") else ROOT
    return ".".join(file.relative_to(base).with_suffix("").parts).removesuffix(".__init__")


FILES = {module_name(file): file for source in SOURCES for file in sorted(source.rglob("*.py"))}


def parse_imports(module: str, text: str, location: str) -> Iterator[Import]:
    """Yield every import in a module, including those inside functions.

    `from package import name` counts as an import of `package.name` if that is a module.
    """
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{location}:{node.lineno}: relative imports are not allowed"
            source = str(node.module)
            names = [f"{source}.{a.name}" if f"{source}.{a.name}" in FILES else source for a in node.names]
        else:
            continue
        yield from (Import(module, name, f"{location}:{node.lineno}") for name in dict.fromkeys(names))


@cache
def find_all_imports() -> list[Import]:
    return [
        entry
        for module, file in FILES.items()
        for entry in parse_imports(module, file.read_text(), str(file.relative_to(ROOT)))
    ]
