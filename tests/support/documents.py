"""Extracts the code blocks of a documentation page, for the tests that run them."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple


class CodeBlock(NamedTuple):
    language: str
    text: str
    file: str
    """The file name that ends the preceding sentence, as in "`stock.py`:". Empty if the block is not a file."""


def code_blocks(page: Path, *, section: str | None = None) -> Iterator[CodeBlock]:
    """Yield the code blocks of a page, or only those under the second-level heading `section`."""
    markdown = page.read_text()
    if section is not None:
        markdown = markdown[markdown.index(f"## {section}\n") :].partition("\n## ")[0]
    for before, language, text in re.findall(r"([^\n]*)\n\n```(\w+)\n(.*?)^```$", markdown, re.DOTALL | re.MULTILINE):
        filename_match = re.search(r"`([\w.]+|\w+/\w+\.\w+)`:$", before)
        yield CodeBlock(language, text, filename_match[1] if filename_match else "")


def extract_files(blocks: Iterable[CodeBlock]) -> Iterator[tuple[str, str]]:
    """Yield the name and content of each block that is a file."""
    return ((block.file, block.text) for block in blocks if block.file)
