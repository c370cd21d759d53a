"""How `meshq dev` uses the machine: executables, ports, the .meshq directory and process supervision."""

import asyncio
import contextvars
import io
import json
import logging
import os
import socket
import stat
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from meshq.dev import checks, meshfile, state
from meshq.dev.output import RUNNER_LABEL, TerminalLogHandler, TerminalOutput, current_label
from meshq.dev.plan import Plan, make_plan
from meshq.dev.process import ProcessReaper, RestartPolicy, SupervisedProcess, next_restart_delay
from meshq.runtime.clock import SystemClock
from meshq.settings import Settings, load_settings


def build_plan(folder: Path, **app: Any) -> Plan:
    text = json.dumps({"apps": [{"service": "a", "version": "1.0.0", "command": "true", **app}]})
    return make_plan(meshfile.parse_mesh_file(text), folder, dict(os.environ), 0, lambda preferred, taken: preferred)


@pytest.mark.parametrize(
    ("command", "executable"),
    [
        ("python app.py", "python"),
        ("exec gunicorn --bind $PORT app:app", "gunicorn"),
        ("A=1 B=2 ./run.sh", "./run.sh"),
        ("'my program' x", "my program"),
        ("$HOME/run", ""),
        ("(cd x; run)", ""),
        ("echo 'unclosed", ""),
        ("", ""),
    ],
)
def test_executable_is_parsed_from_command(command: str, executable: str) -> None:
    assert checks.parse_executable(command) == executable


@pytest.mark.parametrize(
    ("command", "line"),
    [
        ("sh run.sh", "exec sh run.sh"),
        ("exec sh run.sh", "exec sh run.sh"),
        ("cd x && sh run.sh", "cd x && sh run.sh"),
        ("A=1 sh run.sh", "A=1 sh run.sh"),
        ("no-such-program-here x", "no-such-program-here x"),
    ],
)
def test_simple_command_is_prefixed_with_exec(command: str, line: str) -> None:
    assert checks.build_command_line(command) == line


@pytest.mark.parametrize("command", ["sh run.sh", "cd sub && x", "A=1 sh x", "./own.sh", "$X y", "while :; do :; done"])
def test_command_check_accepts_commands_that_shell_can_resolve(tmp_path: Path, command: str) -> None:
    (tmp_path / "own.sh").write_text("#!/bin/sh\n")
    (tmp_path / "own.sh").chmod(0o755)
    assert checks.check_directories_and_commands(build_plan(tmp_path, command=command)) == []


def test_missing_executable_and_directory_are_reported(tmp_path: Path) -> None:
    assert [
        str(error)
        for error in checks.check_directories_and_commands(build_plan(tmp_path, command="no-such-program-here x"))
    ] == ["apps[0] (a).command: 'no-such-program-here' was not found: install it, or add its directory to PATH"]
    assert [
        str(error) for error in checks.check_directories_and_commands(build_plan(tmp_path, directory="nowhere"))
    ] == [f"apps[0] (a).directory: {tmp_path / 'nowhere'} is not a directory"]


@pytest.mark.needs_linux
def test_get_listening_ports_finds_ports_opened_by_process_session() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        assert listener.getsockname()[1] in (checks.get_listening_ports(os.getsid(0)) or [])
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as silent:
        assert checks.get_listening_ports(silent.pid) == []


@pytest.mark.needs_linux
def test_port_conflict_message_names_the_process_that_holds_the_port(tmp_path: Path) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        port = listener.getsockname()[1]
        (message,) = [
            conflict
            for conflict in checks.check_ports(build_plan(tmp_path, sidecarPort=port, port=0).replicas)
            if f"{port} (the sidecar of a)" in conflict
        ]
        assert checks.find_free_port(port, frozenset()) != port
    assert f"(process {os.getpid()})" in message
    assert "sidecarPort of a" in message


def test_preferred_port_is_chosen_when_free(free_port: int) -> None:
    assert checks.find_free_port(free_port, frozenset()) == free_port
    assert checks.find_free_port(free_port, frozenset({free_port})) != free_port


def test_state_directory_is_locked_exclusively_and_found_from_subdirectories(tmp_path: Path) -> None:
    below = tmp_path / "src" / "deep"
    below.mkdir(parents=True)
    folder = state.StateDirectory(tmp_path)
    running = state.RunInfo("http://127.0.0.1:1", os.getpid(), str(tmp_path / "mesh.yaml"))
    folder.write_run_info(running)
    assert state.find_dev_mesh(below) == state.DevMeshLookup(running, "", tmp_path / ".meshq")
    with pytest.raises(state.AlreadyRunningError, match=f"process {os.getpid()}"):
        state.StateDirectory(tmp_path)
    folder.release()
    assert state.find_dev_mesh(below) == state.DevMeshLookup(None, "")
    reopened = state.StateDirectory(tmp_path)
    assert not reopened.had_unclean_exit
    reopened.release()


def test_control_secret_persists_across_runs_and_is_readable_only_by_owner(tmp_path: Path) -> None:
    folder = state.StateDirectory(tmp_path)
    secret = folder.get_or_create_secret()
    assert len(secret) == 64
    assert stat.S_IMODE((folder.path / state.SECRET_FILE).stat().st_mode) == 0o600
    folder.release()
    reopened = state.StateDirectory(tmp_path)
    assert reopened.get_or_create_secret() == secret == state.read_secret(reopened.path)
    (reopened.path / state.SECRET_FILE).write_text("\n")
    assert reopened.get_or_create_secret() != secret, "an empty one makes no tokens"
    assert state.read_secret(tmp_path) == ""
    reopened.release()


def test_killed_dev_mesh_is_not_reported_as_running(tmp_path: Path) -> None:
    (tmp_path / ".meshq").mkdir()
    file = tmp_path / ".meshq" / "dev.json"
    pid = os.posix_spawnp("true", ["true"], os.environ)
    os.waitpid(pid, 0)
    file.write_text(json.dumps({"control": "http://127.0.0.1:1", "pid": pid, "file": "x"}))
    found = state.find_dev_mesh(tmp_path)
    assert found.run_info is None
    assert f"process {pid}" in found.hint
    file.write_text("{")
    assert state.find_dev_mesh(tmp_path) == state.DevMeshLookup(None, "")
    folder = state.StateDirectory(tmp_path)
    assert folder.had_unclean_exit
    folder.release()


def test_restart_backoff_doubles_to_maximum_and_resets_after_long_uptime() -> None:
    assert [next_restart_delay(before, 0.1) for before in (0, 0.5, 1, 2, 4, 8, 10)] == [0.5, 1, 2, 4, 8, 10, 10]
    assert next_restart_delay(10, 30.0) == 0.5


def sidecar_settings(**values: str) -> Settings:
    return load_settings(
        {}, service="a", service_version="1.0.0", broker_url="embedded", registry_url="embedded", **values
    )


def test_repeated_warnings_are_summarised_until_they_stop() -> None:
    stream = io.StringIO()
    output = TerminalOutput(stream, [], False, lambda: None)
    handler = TerminalLogHandler(output, {}, "warning")

    for interval in ([f"job {'c0ffee' * 8} failed", "job 2 failed", "disk full", "job 3 failed"], [], ["job 4 failed"]):
        for message in interval:
            handler.handle(logging.LogRecord("meshq", logging.WARNING, "", 0, message, None, None))
        handler.flush()
    output.close()

    assert [line.split(maxsplit=2)[2] for line in stream.getvalue().splitlines()][1:] == [
        "warning: disk full",
        "2 more in the last 10 s like: warning: job 3 failed",
        "warning: job 4 failed",
    ]


def test_each_sidecar_has_its_own_log_level_and_format() -> None:
    stream = io.StringIO()
    output = TerminalOutput(stream, ["a", "b"], False, lambda: None)
    sidecars = {"a": sidecar_settings(log_level="debug", log_format="json"), "b": sidecar_settings(log_level="error")}
    handler = TerminalLogHandler(output, sidecars, "warning")

    for label, logger in (("a", "meshq"), ("b", "meshq"), (RUNNER_LABEL, "meshq"), ("b", "meshq.access")):
        context = contextvars.copy_context()
        context.run(current_label.set, label)
        context.run(handler.emit, logging.LogRecord(logger, logging.INFO, "", 0, logger, None, None))
    output.close()

    as_json, access = (line.split(maxsplit=2)[2] for line in stream.getvalue().splitlines())
    assert (json.loads(as_json)["message"], access) == ("meshq", "meshq.access")


def render_output(*, colour: bool) -> str:
    stream = io.TextIOWrapper(io.BytesIO(), "utf-8")
    output = TerminalOutput(stream, ["a", "orders@1"], colour, lambda: None)
    output.write_app_line("a", "hello")
    output.write_mesh_line("orders@1", "ready")
    logged = TerminalLogHandler(output, {"a": sidecar_settings()}, "warning")
    for level, message in ((logging.WARNING, "careful"), (logging.INFO, "Traceback")):
        context = contextvars.copy_context()
        context.run(current_label.set, "a")
        context.run(logged.emit, logging.LogRecord("x", level, "", 0, message, None, None))
    output.write_mesh_line(RUNNER_LABEL, "ended")
    output.close()
    stream.seek(0)
    return stream.read()


def test_output_lines_are_prefixed_with_aligned_app_labels() -> None:
    assert render_output(colour=False) == (
        "a        │ hello\norders@1 ┆ ready\na        ┆ warning: careful\na        ┆ Traceback\nmeshq    ┆ ended\n"
    )


def test_colour_distinguishes_apps_and_highlights_errors() -> None:
    lines = render_output(colour=True).splitlines()
    assert lines[0] == "\033[36ma        │\033[0m hello"
    assert lines[1].endswith("\033[2mready\033[0m")
    assert lines[2].endswith("\033[31mwarning: careful\033[0m")


def test_ascii_terminal_gets_ascii_separators() -> None:
    stream = io.TextIOWrapper(io.BytesIO(), "ascii")
    output = TerminalOutput(stream, ["a"], False, lambda: None)
    output.write_app_line("a", "hello")
    output.close()
    stream.seek(0)
    assert stream.read() == "a     | hello\n"


def test_output_retains_last_lines_of_each_app() -> None:
    output = TerminalOutput(io.StringIO(), ["a"], False, lambda: None)
    for number in range(50):
        output.write_app_line("a", str(number))
    output.close()
    assert output.tail("a") == [str(number) for number in range(38, 50)]


@pytest.mark.parametrize(
    ("restart", "code", "restarts"),
    [
        (RestartPolicy.ALWAYS, 0, True),
        (RestartPolicy.ON_FAILURE, 0, False),
        (RestartPolicy.ON_FAILURE, 3, True),
        (RestartPolicy.NEVER, 3, False),
    ],
)
async def test_exited_process_is_restarted_according_to_restart_policy(
    tmp_path: Path, restart: RestartPolicy, code: int, restarts: bool
) -> None:
    messages: asyncio.Queue[tuple[str, bool]] = asyncio.Queue()
    command = [checks.SHELL, "-c", f"exit {code}"]
    on_status = lambda text, is_error: messages.put_nowait((text, is_error))
    process = SupervisedProcess(command, tmp_path, {}, print, on_status, ProcessReaper(), SystemClock(), restart)
    process.start()
    text, is_error = await asyncio.wait_for(messages.get(), 60)
    assert ("starting again" in text, process.has_finished) == (restarts, not restarts)
    assert is_error == (restarts or code != 0)
    await asyncio.wait_for(process.terminate(), 60)
    await process.close()
    assert (process.exit_code, process.start_count) == (code, 1)
