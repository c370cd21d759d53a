"""CLI usage errors, exit codes and tables. Output for a running mesh is tested in tests/e2e/cli."""

import io
import json
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import typer
from rich.console import Console
from ruamel.yaml import YAML
from typer.testing import CliRunner

from meshq import __version__
from meshq.cli.clients import connect
from meshq.cli.formatting import output, tables
from meshq.cli.formatting.output import OutputFormat, as_yaml
from meshq.cli.help_examples import EXAMPLES
from meshq.cli.main import app
from meshq.control.tokens import RegistrationTokens
from meshq.core.parsing.units import pluralize
from meshq.dev.meshfile import MINIMAL_EXAMPLE
from meshq.settings.yaml_loader import load_yaml
from meshq.settings.yaml_parser import FILE_LIMITS
from tests.support import ROOT
from tests.support.documents import code_blocks
from tests.support.processes.dev_mesh import environment

NOW = datetime(2026, 11, 22, 12, 0, 0, tzinfo=UTC)
VALID_MESH_FILE = "apps:\n  - {service: orders, version: 1.0.0, command: sh run.sh}\n"

run = CliRunner().invoke


@pytest.fixture(autouse=True)
def empty_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, free_port: int) -> Path:
    """Ensure that no mesh is found: an empty directory, a clean environment, and nothing on the default port."""
    for name in (
        "MESHQ_CONTROL_URL",
        "MESHQ_BROKER_URL",
        "MESHQ_REGISTRY_URL",
        "MESHQ_MANAGEMENT_URL",
        "MESHQ_MESH",
        "MESHQ_CONTROL_SECRET",
        "MESHQ_API_TOKEN",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(connect, "DEFAULT_URL", f"http://127.0.0.1:{free_port}")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    "arguments",
    [
        ["nothing"],
        ["--nothing"],
        ["call"],
        ["call", "Orders", "/"],
        ["call", "orders@x", "/"],
        ["call", "orders", "/a b"],
        ["call", "orders", "/", "--timeout", "5x"],
        ["call", "orders", "/", "-H", "no colon"],
        ["call", "orders", "/", "-H", "A: b\r\nC: d"],
        ["call", "orders", "/", "-d", "@not-there"],
        ["call", "orders", "/", "-X", "GET POST"],
        ["publish"],
        ["publish", "Payments.settled"],
        ["publish", "payments.settled@x"],
        ["publish", "payments.*"],
        ["publish", "payments.settled", "-H", "no colon"],
        ["publish", "payments.settled", "-d", "@not-there"],
        ["services", "-o", "xml"],
        ["queues", "orders", "extra"],
        ["subscriptions", "remove", "orders"],
        ["dev", "--for", "5x"],
        ["dev", "--control-port", "70000"],
        ["pause"],
        ["pause", ""],
        ["pause", "host-a", "--for", "5x"],
        ["pause", "host-a", "--for", "0s"],
        ["drain", "host-a", "--timeout", "soon"],
        ["tap", "Orders"],
        ["tap", "payments.card.settled@^1"],
        ["tap", "--slow", "5x"],
        ["queues", "orders.shop.2"],
        ["retire", "orders@^1"],
        ["retire", "Orders@1"],
        ["retire", "orders@1", "--idle-for", "soon"],
        ["route", "show", "Orders"],
        ["route", "set", "orders"],
        ["route", "set", "reply", "--weight", "1=1"],
        ["route", "set", "orders", "--file", "not-there"],
        ["control", "--port", "70000"],
        ["control", "--listen", "somewhere"],
        ["control", "--allow-host", "control:3590"],
        ["control", "token"],
        ["control", "token", "Orders"],
    ],
)
def test_usage_error_exits_with_2(arguments: list[str]) -> None:
    result = run(app, arguments)
    assert result.exit_code == 2
    assert result.output.startswith("Usage: ")


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ["check"],
        ["services"],
        ["instances"],
        ["instances", "orders"],
        ["queues", "--all"],
        ["call", "orders", "/"],
        ["publish", "payments.settled"],
        ["pause", "host-a"],
        ["resume", "host-a"],
        ["drain", "host-a", "--wait"],
        ["retire", "orders@1"],
        ["tap"],
        ["gc", "--dry-run"],
        ["route", "show"],
        ["route", "show", "orders"],
        ["route", "set", "orders", "--weight", "1=1"],
        ["route", "clear", "orders"],
    ],
)
def test_command_without_mesh_exits_with_69_and_prints_hint(arguments: list[str]) -> None:
    result = run(app, arguments)
    assert result.exit_code == 69
    assert result.stdout == ""
    assert "start one with `meshq dev`" in result.stderr
    assert "MESHQ_CONTROL_URL" in result.stderr


def test_help_groups_commands_by_purpose_with_servers_last() -> None:
    sections = re.findall(r"^(\w.*):\n  (\w+)", run(app, ["--help"]).stdout, re.MULTILINE)
    assert (sections[0], sections[-1]) == (("Develop", "init"), ("Run a server", "sidecar"))


def test_unreachable_control_api_exits_with_69(free_port: int) -> None:
    result = run(app, ["services", "--control", f"http://127.0.0.1:{free_port}"])
    assert result.exit_code == 69
    assert f"http://127.0.0.1:{free_port} cannot be reached" in result.stderr


def test_unreachable_broker_exits_with_69(monkeypatch: pytest.MonkeyPatch, free_port: int) -> None:
    monkeypatch.setenv("MESHQ_BROKER_URL", f"amqp://127.0.0.1:{free_port}")
    result = run(app, ["queues"])
    assert result.exit_code == 69
    assert f"nothing listens on 127.0.0.1:{free_port}" in result.stderr


def test_command_without_registry_url_exits_with_69_and_names_the_variable(
    monkeypatch: pytest.MonkeyPatch, free_port: int
) -> None:
    monkeypatch.setenv("MESHQ_BROKER_URL", f"amqp://127.0.0.1:{free_port}")
    result = run(app, ["services"])
    assert result.exit_code == 69
    assert "set MESHQ_REGISTRY_URL" in result.stderr


@pytest.mark.parametrize("url", ["http://127.0.0.1", "amqp://:99999", "embedded:"])
def test_invalid_broker_url_exits_with_64(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.setenv("MESHQ_BROKER_URL", url)
    result = run(app, ["queues"])
    assert result.exit_code == 64
    assert "MESHQ_BROKER_URL" in result.stderr


def test_control_reports_all_invalid_settings_and_exits_with_64(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "MESHQ_REGISTRY_URL": "embedded:",
        "MESHQ_MESH": "Shop",
        "MESHQ_CONTROL_SECRET": "short",
        "MESHQ_TLS_CA": "not-there",
        "MESHQ_LOG_LEVEL": "loud",
    }.items():
        monkeypatch.setenv(name, value)
    result = run(app, ["control"])
    assert result.exit_code == 64
    assert [line.split(": ")[1] for line in result.stderr.splitlines()] == [
        "MESHQ_BROKER_URL", "MESHQ_REGISTRY_URL", "MESHQ_TLS_CA", "MESHQ_MESH", "MESHQ_LOG_LEVEL", "MESHQ_CONTROL_SECRET",
    ]  # fmt: skip
    assert "short" not in result.stderr


def test_control_token_is_derived_from_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(app, ["control", "token", "orders"])
    assert (result.exit_code, result.stdout) == (69, "")
    assert "MESHQ_CONTROL_SECRET is not set" in result.stderr
    monkeypatch.setenv("MESHQ_CONTROL_SECRET", "0123456789abcdef,fedcba9876543210")
    monkeypatch.setenv("MESHQ_MESH", "shop")
    result = run(app, ["control", "token", "orders"])
    assert (result.exit_code, result.stdout) == (
        0,
        RegistrationTokens("shop", ["0123456789abcdef"]).issue("orders") + "\n",
    )
    monkeypatch.setenv("MESHQ_CONTROL_SECRET", "short")
    assert run(app, ["control", "token", "orders"]).exit_code == 64


def test_invalid_mesh_file_exits_with_64_and_lists_all_errors(empty_folder: Path) -> None:
    (empty_folder / "mesh.yaml").write_text("msh: x\napps:\n  - {service: A, version: 1, command: x}\n")
    result = run(app, ["dev", "--check"])
    assert result.exit_code == 64
    lines = result.stderr.splitlines()
    assert [line.split(": ")[1] for line in lines] == ["mesh.yaml", "mesh.yaml", "mesh.yaml"]
    assert "line 1: msh: no such key; did you mean mesh?" in lines[0]


def test_missing_mesh_file_exits_with_64() -> None:
    result = run(app, ["dev"])
    assert (result.exit_code, result.stderr) == (
        64,
        f"meshq: mesh.yaml: there is no such file; a minimal example is\n\n{MINIMAL_EXAMPLE}\n",
    )


def test_dev_check_option_prints_plan_without_starting_apps(empty_folder: Path) -> None:
    (empty_folder / "mesh.yaml").write_text(VALID_MESH_FILE)
    result = run(app, ["dev", "--check"])
    assert result.exit_code == 0
    assert result.stdout.splitlines()[-1] == "mesh.yaml: 1 app, no errors"
    assert "orders  1.0.0    3600" in result.stdout
    assert sorted(path.name for path in empty_folder.iterdir()) == ["mesh.yaml"]


def test_dev_accepts_external_broker_without_external_registry(empty_folder: Path) -> None:
    (empty_folder / "mesh.yaml").write_text(VALID_MESH_FILE)
    assert run(app, ["dev", "--check", "--broker", "amqp://h/v"]).exit_code == 0
    assert run(app, ["dev", "--check", "--broker", "amqp://h/v", "--registry", "redis://r"]).exit_code == 0


@pytest.mark.slow
def test_python_m_meshq_prints_version_help_and_usage_errors() -> None:
    def meshq(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "meshq", *arguments]
        return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)

    assert meshq("--version").stdout == f"meshq {__version__}\n"
    shown = meshq("--help")
    assert shown.returncode == 0
    for name in ("dev", "call", "services", "instances", "queues", "sidecar"):
        assert f"\n  {name} " in shown.stdout
    assert meshq("call").returncode == 2


@pytest.mark.slow
def test_command_does_not_import_unrelated_commands() -> None:
    script = (
        "import sys; sys.argv = ['meshq', 'queues', '--help']\nfrom meshq.__main__ import main\n"
        "try: main()\nexcept SystemExit: pass\nprint('|'.join(sys.modules))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], env=environment(), capture_output=True, text=True, timeout=60, check=True
    )
    modules = set(done.stdout.splitlines()[-1].split("|"))
    assert "Usage: meshq queues [OPTIONS]" in done.stdout
    assert "meshq.cli.commands.queues" in modules
    assert not modules & {"meshq.cli.commands.jobs", "meshq.cli.commands.install", "meshq.cli.top"}


@pytest.mark.slow
def test_help_imports_no_server_code() -> None:
    """The help is fast only because the commands import their dependencies lazily."""
    script = (
        "import sys; sys.argv = ['meshq', '--help']\nfrom meshq.__main__ import main\n"
        "try: main()\nexcept SystemExit: pass\nprint('|'.join(sys.modules))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], env=environment(), capture_output=True, text=True, timeout=60, check=True
    )
    modules = set(done.stdout.splitlines()[-1].split("|"))
    assert "typer" in modules
    assert not modules & {
        "pika",
        "redis",
        "pydantic",
        "ruamel.yaml",
        "yaml",
        "rich.console",
        "textual",
        "http.client",
        "httptools",
        "asyncio",
        "sqlite3",
    }


# --- formats ------------------------------------------------------------------------------------------------------------------

SERVICES = [
    {
        "name": "orders",
        "versions": [
            {"version": "1.4.2", "topic": "orders.v1", "instances": 2, "ready": 1, "states": {"ready": 1, "down": 1}},
            {"version": "2.0.0", "topic": None, "instances": 0, "ready": 0, "states": {}},
        ],
    }
]
INSTANCES = [
    {
        "id": "host-a", "service": "orders", "version": "1.4.2", "state": "ready", "lastSeen": "2026-11-22T11:58:50.000Z",
        "address": "host:3600", "inFlight": 3, "capacity": 16, "metadata": {},
    },
    {
        "id": "host-b", "service": "shopper", "version": "1.0.0", "state": "down", "lastSeen": None,
        "address": "", "inFlight": 0, "capacity": 0, "metadata": {},
    },
]  # fmt: skip
QUEUES = [
    {
        "topic": "orders.v1", "queue": "meshq.orders.v1.call", "kind": "call", "ready": 12, "inFlight": 0, "consumers": 0,
        "oldestAgeSeconds": 3725.2, "inRate": 0.25, "outRate": 0.0, "dead": 0,
    },
    {
        "topic": None, "queue": "meshq.lost", "kind": "lost", "ready": 1, "inFlight": None, "consumers": None,
        "oldestAgeSeconds": None, "inRate": None, "outRate": None, "dead": None,
    },
]  # fmt: skip


def render_lines(table: tables.Table, width: int | None = None) -> list[str]:
    return str(output.render_table(table, width)).splitlines()


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (None, ["NAME    ADDRESS    DEAD  STATE    NOTE", "orders  host:3600     2  suspect  the last heartbeat of host-a was 40s ago"]),
        (66, ["NAME    ADDRESS    DEAD  STATE    NOTE", "orders  host:3600     2  suspect  the last heartbeat of host-a was", f"{' ' * 34}40s ago"]),
        (30, ["NAME    DEAD  STATE", "orders     2  suspect", "  └ the last heartbeat of", "    host-a was 40s ago", "(-o wide adds ADDRESS)"]),
        (14, ["NAME", "orders", "  └ state:", "    suspect", "  └ the last", "    heartbeat", "    of host-a", "    was 40s", "    ago", "(-o wide adds", "ADDRESS, DEAD)"]),
    ],
)  # fmt: skip
def test_narrow_table_drops_optional_columns_and_wraps_the_rest(width: int | None, expected: list[str]) -> None:
    note = "the last heartbeat of host-a was 40s ago"
    row = {"NAME": "orders", "ADDRESS": "host:3600", ">DEAD": 2, "STATE": "suspect", "NOTE": note}
    assert (
        render_lines(tables.build_table([row], "", {key: key for key in row}, ("ADDRESS", "DEAD")), width) == expected
    )


def test_services_table_has_expected_layout() -> None:
    assert render_lines(tables.services_table(SERVICES)) == [
        "SERVICE  VERSION  TOPIC     READY  WEIGHT  STATES",
        "orders   1.4.2    orders@1    1/2    100%  1 ready, 1 down",
        "orders   2.0.0    -           0/0       -  -",
    ]


def test_instances_table_has_expected_layout() -> None:
    assert render_lines(tables.instances_table(INSTANCES, NOW)) == [
        "SERVICE  VERSION  INSTANCE  STATE  LAST SEEN  IN FLIGHT  ADDRESS",
        "orders   1.4.2    host-a    ready  1m10s ago       3/16  host:3600",
        "shopper  1.0.0    host-b    down           -          -  -",
    ]


def test_instances_table_shows_why_instance_is_not_ready() -> None:
    error = {"reason": "GET /healthz returned 503", "since": "2026-11-22T11:58:50.000Z"}
    unhealthy = {**INSTANCES[0], "state": "unhealthy", "error": error}
    unsure = {**unhealthy, "error": {**error, "since": None}}
    gateway = {**INSTANCES[0], "metadata": {"error": "port 443 is taken\x1b"}}
    assert [row[-1].text for row in tables.instances_table([unhealthy, unsure, gateway], NOW).rows] == [
        "unhealthy for 1m10s: GET /healthz returned 503",
        "unhealthy: GET /healthz returned 503",
        "port 443 is taken?",
    ]


def test_queues_table_shows_unknown_values_as_dash() -> None:
    assert render_lines(tables.queues_table(QUEUES)) == [
        "TOPIC     QUEUE                 KIND  QUEUED  IN FLIGHT  DEAD  CONSUMERS  OLDEST  IN/S  OUT/S",
        "orders@1  meshq.orders.v1.call  call      12          0     0          0  ~1h02m   0.2    0.0",
        "-         meshq.lost            lost       1          -     -          -       -     -      -",
    ]


def test_topics_table_adds_up_the_queues_of_a_topic_and_keeps_their_notes() -> None:
    call = QUEUES[0]
    more_queues = [
        {"kind": "work", "limited": 5, "delayed": 4},
        {"kind": "dead", "ready": 3},
        {"kind": "delay", "ready": 2, "failures": ["503"]},
    ]
    assert render_lines(tables.topics_table([call, *(call | queue for queue in more_queues)]), 100) == [
        "TOPIC     QUEUED  LIMITED  DELAYED  IN FLIGHT  RETRYING  DEAD  CONSUMERS  OLDEST  IN/S  OUT/S",
        "orders@1      24        5        4          0         2     3          0  ~1h02m   0.5    0.0",
        "  └ messages await a retry; the last attempt failed with 503",
    ]


@pytest.mark.parametrize(
    ("count", "expected"), [(None, "an unknown number of events"), (1, "1 event"), (1200, "1,200 events")]
)
def test_pluralize_formats_known_and_unknown_counts(count: int | None, expected: str) -> None:
    assert pluralize(count, "event") == expected


def test_queues_table_highlights_only_backlog_without_consumers() -> None:
    abandoned, lost = tables.queues_table(QUEUES).rows
    assert [cell.style for cell in abandoned] == [""] * 6 + ["red"] + [""] * 3
    assert {cell.style for cell in lost} == {""}
    written = io.StringIO()
    Console(file=written, force_terminal=True, color_system="standard").print(
        output.render_table(tables.queues_table(QUEUES))
    )
    assert "\033[31m" in written.getvalue()


@pytest.mark.parametrize(
    ("as_table", "expected"),
    [
        (tables.services_table, "no services"),
        (tables.instances_table, "no instances"),
        (tables.topics_table, "no topics"),
    ],
)
def test_empty_table_prints_message_to_stderr(
    as_table: Callable[[Any], tables.Table], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    output.write_output([], as_table, OutputFormat.TABLE)
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith(expected)


def test_json_and_yaml_output_contain_the_unchanged_api_response(capsys: pytest.CaptureFixture[str]) -> None:
    output.write_output(QUEUES, tables.queues_table, OutputFormat.JSON)
    assert json.loads(capsys.readouterr().out) == QUEUES
    output.write_output(QUEUES, tables.queues_table, OutputFormat.YAML)
    assert YAML(typ="safe").load(capsys.readouterr().out) == QUEUES


def test_watch_prints_one_json_line_per_response_until_ctrl_c(capsys: pytest.CaptureFixture[str]) -> None:
    def bodies() -> Iterator[Any]:
        yield from [SERVICES] * 3
        raise KeyboardInterrupt

    output.show(bodies(), tables.services_table, OutputFormat.JSON, True)
    lines = capsys.readouterr().out.splitlines()
    assert [json.loads(line) for line in lines] == [SERVICES] * 3


def walk_commands(command: Any) -> Iterator[Any]:
    """Yield the command and, recursively, its subcommands."""
    yield command
    for subcommands in getattr(command, "commands", {}).values():
        yield from walk_commands(subcommands)


@pytest.fixture(scope="module")
def program() -> Any:
    return typer.main.get_command(app)


def test_every_command_has_examples_and_untruncated_summary(program: Any) -> None:
    for command in walk_commands(program):
        assert "\n  meshq " in (command.epilog or ""), command.name
    listed = {name: each for name, each in program.commands.items() if not each.hidden}
    max_width = 78 - 6 - max(map(len, listed))  # in an 80-column terminal
    assert [name for name, each in listed.items() if each.get_short_help_str(max_width).endswith("...")] == []


START_PAGE_COMMANDS = [
    command
    for page in ("mesh/index.md", "operate/index.md", "operate/deploy.md")
    for block in code_blocks(ROOT / "docs" / page)
    for command in re.findall(r"^meshq ([^#&\n]+)", block.text, re.MULTILINE)
]


@pytest.mark.parametrize("example", [*(line for lines in EXAMPLES.values() for line in lines), *START_PAGE_COMMANDS])
def test_documented_example_parses_without_error(program: Any, example: str) -> None:
    """Only the argument validation that happens before the command runs is covered."""
    args = shlex.split(example.partition(" | ")[0])
    command = program
    while args and args[0] in (subcommands := getattr(command, "commands", {})):
        command = subcommands[args.pop(0)]
    command.make_context("meshq", args)


def test_yaml_output_with_a_long_key_can_be_read_again() -> None:
    body = {"body": {"word " * 20 + "end": "word " * 30 + "end"}}
    assert load_yaml(as_yaml(body), FILE_LIMITS) == body
