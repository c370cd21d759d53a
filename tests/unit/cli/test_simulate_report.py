"""`meshq scale simulate`: what the command prints."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import typer
from ruamel.yaml import YAML
from typer.testing import CliRunner

from meshq.cli.commands.scale import simulate

APP = typer.Typer(pretty_exceptions_enable=False)
APP.command("simulate")(simulate)


@APP.callback()
def _several() -> None:
    """So that the command keeps its name."""


def write_trace(file: Path, rate: int = 2) -> str:
    """Five minutes, with three times as much in the third of them."""
    times = [at / rate / (3 if 120 <= at / rate < 180 else 1) for at in range(rate * 300)]
    header = "# lasts: 320\n# slots: 2\n# replicas: 1\n# wait: 5s\n# max: 10\nat,service\n"
    file.write_text(header + "".join(f"{at:.4f},0.6\n" for at in sorted(times)))
    return str(file)


def ran(*arguments: str) -> Any:
    result = CliRunner().invoke(APP, ["simulate", *arguments])
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result


@pytest.fixture
def file(tmp_path: Path) -> str:
    return write_trace(tmp_path / "small.csv")


def test_a_table_with_a_line_for_each_trace(file: str, tmp_path: Path) -> None:
    result = ran(file, write_trace(tmp_path / "more.csv", rate=5))
    assert result.exit_code == 0
    assert re.search(r"^TRACE +TARGET +LATE % ", result.stdout, re.MULTILINE)
    assert re.findall(r"^(\S+) +5s +\d", result.stdout, re.MULTILINE) == ["small", "more"]


def test_json_and_yaml_say_the_same(file: str) -> None:
    found = json.loads(ran(file, "-o", "json").stdout)
    assert YAML(typ="safe").load(ran(file, "-o", "yaml").stdout) == found
    assert found[0]["trace"] == "small"
    assert found[0]["overBound"] >= 1


def test_a_policy_overrules_the_trace(file: str) -> None:
    (row,) = json.loads(ran(file, "-o", "json", "--policy", "wait=60s,max=2").stdout)
    assert (row["wait"], row["max"], row["missed"]) == (60.0, 2, 0)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--policy", "wait"], "'wait' is not a setting such as wait=10s"),
        (["--policy", "wait=10"], "is not a duration"),
        (["--policy", "speed=10"], "speed"),
    ],
)
def test_wrong_usage(file: str, arguments: list[str], says: str) -> None:
    result = ran(file, *arguments)
    assert result.exit_code == 2
    assert says in " ".join(result.stderr.replace("│", " ").split())


def test_a_file_that_is_not_there(tmp_path: Path) -> None:
    result = ran(str(tmp_path / "none.csv"))
    assert result.exit_code == 2
    assert "No such file" in " ".join(result.stderr.replace("│", " ").split())
