"""The code in a page of documentation, for the tests that run it."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple


class CodeBlock(NamedTuple):
    language: str
    text: str
    file: str
    """Which file it is by the text before it: "`stock.py`:" at the end of a sentence; "" of a block that is none."""


def code_blocks(page: Path) -> Iterator[CodeBlock]:
    for before, language, text in re.findall(
        r"([^\n]*)\n\n```(\w+)\n(.*?)^```$", page.read_text(), re.DOTALL | re.MULTILINE
    ):
        filename_match = re.search(r"`([\w.]+)`:$", before)
        yield CodeBlock(language, text, filename_match[1] if filename_match else "")


def extract_files(blocks: Iterable[CodeBlock]) -> Iterator[tuple[str, str]]:
    """Name and text."""
    return ((block.file, block.text) for block in blocks if block.file)
