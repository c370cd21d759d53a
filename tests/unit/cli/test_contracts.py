"""`meshq contracts` imports an application and prints its OpenAPI document."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from ruamel.yaml import YAML
from typer.testing import CliRunner, Result

from meshq.cli.main import app

SERVICE = """
from meshq import Service

app = Service("orders", version="1.0.0")

@app.post("/create")
async def create() -> None: ...

@app.on("payments.settled@1")
async def settled(event: dict) -> None: ...

print("starting")
app.run()
"""

FASTAPI = """
import meshq
from fastapi import FastAPI

app = FastAPI(title="orders", version="1.0.0")

@app.post("/create")
async def create() -> None: ...

meshq.run(app)
"""

FAILING = """
from fastapi import FastAPI

app = FastAPI()
app.openapi = lambda: 1 / 0
"""


@pytest.fixture(autouse=True)
def working_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    # Like the console script, start without the current directory on the path.
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    monkeypatch.chdir(tmp_path)
    yield
    sys.modules.pop("orders_app", None)


def contracts(source: str, *arguments: str) -> Result:
    Path("orders_app.py").write_text(source)
    return CliRunner().invoke(app, ["contracts", *arguments])


@pytest.mark.parametrize(
    ("source", "paths"),
    [(SERVICE, {"/create", "/.meshq/on/payments-settled-v1"}), (FASTAPI, {"/create"})],
    ids=["service", "fastapi"],
)
def test_contracts_command_prints_only_openapi_document_and_does_not_start_app(source: str, paths: set[str]) -> None:
    result = contracts(source, "orders_app:app")

    assert result.exit_code == 0, result.output
    document = json.loads(result.stdout)
    assert document["info"] == {"title": "orders", "version": "1.0.0"}
    assert set(document["paths"]) == paths


def test_contracts_yaml_output_matches_json_output() -> None:
    as_json, as_yaml = (contracts(SERVICE, "orders_app:app", "-o", output).stdout for output in ("json", "yaml"))

    assert as_yaml.startswith("openapi: 3.1")
    assert YAML(typ="safe").load(as_yaml) == json.loads(as_json)


@pytest.mark.parametrize(
    ("source", "name", "expected"),
    [
        pytest.param("", "orders_app.py", "does not name a module and an object", id="file name"),
        pytest.param("", "missing:app", "No module named 'missing'", id="missing module"),
        pytest.param("", "orders_app:app", "has no attribute 'app'", id="missing object"),
        pytest.param("1 / 0", "orders_app:app", "ZeroDivisionError", id="import raises"),
        pytest.param("raise SystemExit(0)", "orders_app:app", "SystemExit", id="import exits"),
        pytest.param("app = 1", "orders_app:app", "has no openapi() method", id="not an application"),
        pytest.param(FAILING, "orders_app:app", "cannot generate the OpenAPI document", id="openapi raises"),
    ],
)
def test_contracts_command_reports_unloadable_application_as_usage_error(source: str, name: str, expected: str) -> None:
    result = contracts(source, name)

    assert (result.exit_code, result.stdout) == (2, "")
    assert expected in result.stderr
