"""Follows docs/tutorial.md: creates its files, runs its commands, and compares their output with the page."""

import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.documents import code_blocks
from tests.support.processes.dev_mesh import ROOT, WAIT_TIMEOUT_SECONDS, environment, free_port_block, running_dev
from tests.support.processes.example_mesh import PATH, reassign_ports


def parse_steps(block: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each command of a console block with its expected output lines."""
    for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
        command, *expected = step.splitlines()
        yield command, [line for line in expected if line != "..."]


def normalize_output(lines: list[str]) -> list[str]:
    """Remove the details that vary between runs: IDs, ages and column widths."""
    return [
        re.sub(r"\b[0-9a-f]{12,}\b", "ID", re.sub(r"\b\d[\d.m]*s\b", "AGE", " ".join(line.split()))) for line in lines
    ]


def run_command(command: str, folder: Path) -> list[str]:
    """Run a shell command, and return its output as it would appear in a terminal."""
    done = subprocess.run(
        ["bash", "-c", command.replace("curl ", "curl --silent ")],  # curl shows no progress meter in a terminal
        cwd=folder,
        env=environment(PATH=PATH),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )
    return done.stdout.splitlines()


@pytest.mark.long
@pytest.mark.needs_program("curl")
def test_tutorial_commands_print_documented_output(tmp_path: Path) -> None:
    first = free_port_block()
    with ExitStack() as first_terminal:
        for block in code_blocks(ROOT / "docs" / "tutorial.md"):
            if block.file:
                (tmp_path / block.file).write_text(block.text)
            for command, expected in parse_steps(block.text) if block.language == "console" else ():
                if command == "meshq dev":
                    first_terminal.close()
                    reassign_ports(tmp_path / "mesh.yaml", first)
                    dev = first_terminal.enter_context(running_dev(tmp_path, "--control-port", "0", PATH=PATH))
                    for line in expected:
                        dev.wait_for(r"\s+".join(map(re.escape, line.split())))
                    continue
                until = time.monotonic() + WAIT_TIMEOUT_SECONDS
                # The test runs faster than a reader and may overtake a message in flight, so retry the command.
                while normalize_output(
                    output := run_command(command.replace(":3600", f":{first}"), tmp_path)
                ) != normalize_output(expected):
                    assert time.monotonic() < until, f"$ {command}\n" + "\n".join(output)
