"""`meshq dev` as users run it, with real apps and real signals, on ports reserved for each test."""

import json
import os
import re
import shlex
import signal
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.cli import CliDriver
from tests.support.processes.dev_mesh import (
    echo_app,
    free_port_block,
    http_request,
    run_meshq,
    running_dev,
    wait_for_exit,
    write_mesh,
)
from tests.support.servers.processes import ServerProcess, wait_for


@pytest.mark.long  # starts a mesh for one error message
def test_app_that_never_becomes_ready_is_reported_with_its_last_output(tmp_path: Path) -> None:
    first = free_port_block()
    fails = "echo no database >&2; until [ -e go ]; do sleep 0.1; done; exit 3"
    write_mesh(
        tmp_path / "mesh",
        echo_app("good", first),
        echo_app("bad", first + 10, command=fails, restart="never"),
        echo_app("deaf", first + 20, command="sleep 600"),
    )
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("^good +┆ ready after")
        (tmp_path / "mesh" / "go").touch()
        assert dev.wait_exit() == 1
    assert "bad never became ready: it exited with code 3" in dev.output
    assert "bad output: no database" in dev.output
    assert re.search(
        "deaf never became ready: (nothing listens on port|cannot connect to port)",
        dev.output,
    )
    assert "good never" not in dev.output


@pytest.mark.long  # starts a mesh for one error message
def test_dev_run_fails_when_an_app_is_not_ready_in_time(tmp_path: Path) -> None:
    write_mesh(tmp_path / "mesh", echo_app("deaf", free_port_block(), command="sleep 600"))
    with running_dev(tmp_path / "mesh", "--control-port", "0", "--ready-within", "1s") as dev:
        assert dev.wait_exit() == 1
    assert "deaf never became ready" in dev.output
    assert "if deaf needs more than 1 s to start, allow more with --ready-within" in dev.output


@pytest.mark.long  # waits several seconds for a hint
def test_app_without_a_command_gets_a_sidecar_and_is_neither_started_nor_stopped(tmp_path: Path) -> None:
    first = free_port_block()
    app_port = first + 50
    write_mesh(tmp_path, {"service": "own", "version": "1.0.0", "port": app_port, "sidecarPort": first})
    server = ServerProcess([sys.executable, "app.py"], tmp_path / "log", {"PORT": str(app_port)}, tmp_path)

    def call() -> int:
        return http_request(f"http://127.0.0.1:{first}", "GET", "/v1/call/own/").status

    try:
        with running_dev(tmp_path, "--control-port", "0", "--ready-within", "1s", "--reload") as dev:
            dev.wait_for(f"own +┆ waiting for you to start it: .*{app_port}")
            server.start()
            dev.wait_for("the app is ready$")
            assert call() == 200
            assert "restart it yourself" in run_meshq("dev", "--restart", "own", cwd=tmp_path).stderr
            assert dev.stop() == 0
        with running_dev(tmp_path, "--control-port", "0") as dev:  # the server is still running
            dev.wait_for("the app is ready$")
            assert call() == 200
    finally:
        server.kill()


@pytest.mark.needs_linux
@pytest.mark.long  # waits several seconds for a hint
def test_app_listening_on_the_wrong_port_is_reported_with_the_expected_port(tmp_path: Path) -> None:
    first = free_port_block()
    command = f"{sys.executable} -m http.server --bind 127.0.0.1 {first + 50}"
    write_mesh(tmp_path / "mesh", echo_app("deaf", first, command=command))
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for(f"deaf +┆ not ready after .* it listens on port {first + 50}, not on {first + 5}: .*[$]PORT")
        assert dev.stop() == 1
    assert f"deaf never became ready: it listens on port {first + 50}" in dev.output


@pytest.mark.long  # waits several seconds for the port check
def test_sdk_worker_that_starts_slowly_or_crashes_gets_no_warning_about_a_port(tmp_path: Path) -> None:
    write_mesh(tmp_path, echo_app("ocr", free_port_block()))
    (tmp_path / "app.py").write_text(
        "import os, socket, time, meshq\n"
        "metrics = socket.create_server(('127.0.0.1', 0))\n"
        "while not os.path.exists('loaded'): time.sleep(0.05)\n"
        "os.remove('loaded')\n"
        "meshq.Service('ocr').run()\n"
    )
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for("not ready after")
        (tmp_path / "loaded").touch()
        dev.wait_for("the app is ready")
        os.kill(dev.pids()["ocr"], signal.SIGKILL)
        dev.wait_for("the app is not ready")
    assert not re.search("┆.* port", dev.output)


@pytest.mark.long  # starts a mesh for one error message
def test_unavailable_broker_is_reported_as_a_sidecar_error_not_an_app_error(tmp_path: Path) -> None:
    write_mesh(tmp_path / "mesh", echo_app("alpha", free_port_block()))
    unreachable_servers = ("--broker", "amqp://127.0.0.1:1", "--registry", "redis://127.0.0.1:1")
    with running_dev(tmp_path / "mesh", "--control-port", "0", *unreachable_servers) as dev:
        dev.wait_for("alpha ┆ warning: .*nothing listens on 127.0.0.1:1: is the broker running")
        assert dev.stop() == 1
    assert "the sidecar of alpha never became ready: broker: nothing listens on 127.0.0.1:1" in dev.output


@pytest.mark.needs_program("node")
@pytest.mark.long  # test_dev_shop.py covers the addressing modes
def test_node_client_calls_a_service_through_its_url_variable(tmp_path: Path) -> None:
    """Node's fetch ignores HTTP_PROXY, cannot resolve `*.localhost`, and drops a base URL's path when joining URLs."""
    first = free_port_block()
    script = "fetch(new URL('/x', process.env.ORDER_ITEMS_URL)).then(async a => console.log('said', a.status, await a.text()))"
    (tmp_path / "caller.mjs").write_text(script)
    caller = echo_app("caller", first, command="node caller.mjs", port=0)
    write_mesh(tmp_path, caller, echo_app("order-items", first + 10))
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for('said 200 .*"path": "/x".* "caller": "caller"')
        dev.wait_for("all 2 apps are ready")
        assert dev.stop() == 0


@pytest.mark.long  # a variation of how a run ends
def test_dev_run_fails_when_a_client_only_app_exits_with_a_nonzero_code(tmp_path: Path) -> None:
    unhappy = "trap 'echo unhappy; exit 5' TERM; echo trapped; while :; do sleep 0.1; done"
    write_mesh(tmp_path / "mesh", echo_app("unhappy", free_port_block(), command=unhappy, port=0))
    with running_dev(tmp_path / "mesh", "--control-port", "0", "--for", "10m") as dev:
        dev.wait_for("│ trapped")
        dev.wait_for("the app is ready")
        assert dev.stop() == 1
    assert "unhappy exited with code 5" in dev.output


@pytest.mark.long  # a variation of how a run ends
def test_dev_run_ends_after_the_duration_given_with_the_for_option(tmp_path: Path) -> None:
    write_mesh(tmp_path, echo_app("idle", free_port_block(), command="sleep 600", port=0))
    with running_dev(tmp_path, "--control-port", "0", "--for", "500ms") as dev:
        dev.wait_exit()
    assert "stopping" in dev.output


def test_ctrl_c_lets_in_flight_request_finish_and_leaves_no_process(tmp_path: Path) -> None:
    first = free_port_block()
    write_mesh(tmp_path / "mesh", echo_app("alpha", first, command=f"sleep 600 & {sys.executable} app.py"))
    statuses: list[Any] = []
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        pids = [dev.process.pid, *dev.pids().values()]
        caller = threading.Thread(
            target=lambda: statuses.append(
                http_request(f"http://127.0.0.1:{first}", "GET", "/v1/call/alpha/slow").status
            )
        )
        caller.start()
        dev.wait_for("slow begins")
        assert dev.stop(signal.SIGINT) == 0, dev.output
        caller.join(60)
    assert statuses == [200]
    assert "stopped without errors" in dev.output
    wait_for_exit(pids)


@pytest.mark.long  # a variation of how a run ends
def test_app_that_exits_with_code_0_does_not_fail_the_dev_run(tmp_path: Path) -> None:
    first = free_port_block()
    once = echo_app("once", first, command="echo done")
    again = echo_app("again", first + 10, command="echo more", restart="always", port=0)
    write_mesh(tmp_path, once, again)
    with running_dev(tmp_path, "--control-port", str(first + 90)) as dev:
        dev.wait_for("all 2 apps are ready")
        dev.wait_for("^again .* starting again")
        assert dev.stop() == 0, dev.output
        assert dev.output.count("│ done") == 1


CALL_ON_SHUTDOWN_SCRIPT = """
import os, signal, urllib.request
def leave(*_):
    ask = lambda path, data=None: urllib.request.urlopen(os.environ["MESHQ_URL"] + path, data, timeout=60).status
    print("said", ask("/v1/publish/shop.closed", b"{}"), ask("/v1/call/beta/shop/closed"), flush=True)
    raise SystemExit
signal.signal(signal.SIGTERM, leave)
print("open", flush=True)
while True: signal.pause()
"""


@pytest.mark.parametrize("serves", [True, False])
@pytest.mark.long  # a variation of how a run ends
def test_app_can_call_other_services_while_shutting_down(tmp_path: Path, serves: bool) -> None:
    first = free_port_block()
    (tmp_path / "leaving.py").write_text(CALL_ON_SHUTDOWN_SCRIPT)
    leaving = echo_app("shop", first, command=f"{sys.executable} leaving.py")
    write_mesh(tmp_path, leaving if serves else {**leaving, "port": 0}, echo_app("beta", first + 10))
    with running_dev(tmp_path, "--control-port", str(first + 90)) as dev:
        dev.wait_for("│ open")
        dev.wait_for("beta .* ready after")
        dev.stop()
        assert "said 202 200" in dev.output


@pytest.mark.long  # a variation of how a run ends
def test_second_ctrl_c_kills_and_reports_an_app_that_ignores_sigterm(tmp_path: Path) -> None:
    stubborn = "trap '' TERM; echo deaf to it; while :; do sleep 0.1; done"
    write_mesh(tmp_path / "mesh", echo_app("stubborn", free_port_block(), command=stubborn, port=0))
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("│ deaf to it")
        dev.wait_for("the app is ready")
        pids = list(dev.pids().values())
        dev.process.send_signal(signal.SIGINT)
        dev.wait_for("stopping")
        dev.wait_for(r"waiting up to \d+ s for stubborn to exit")
        assert dev.stop(signal.SIGINT) == 0
    assert "stopped after killing stubborn" in dev.output
    assert "without errors" not in dev.output
    wait_for_exit(pids)


@pytest.mark.long  # a variation of how a run ends
def test_dev_restarted_after_sigkill_keeps_dead_letters_and_leaves_no_old_app_running(tmp_path: Path) -> None:
    first = free_port_block()
    write_mesh(tmp_path / "mesh", echo_app("alpha", first, port=first + 7))
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        app = dev.pids()["alpha"]
        CliDriver(dev.folder).run_ok("call", "alpha", "/missing", "--async")
        dead_letters = CliDriver(dev.folder).until(bool, "dead", "list", "alpha.v1")
        # The broker confirms this message only after committing everything before it.
        CliDriver(dev.folder).run_ok("call", "alpha", "/later", "--async", "-H", "Meshq-Delay: 1h")
        dev.process.kill()
        dev.process.wait()
        stale = run_meshq("services", "--control", str(dev.folder), cwd=tmp_path)
        assert stale.returncode == 69
        assert f"was killed (process {dev.process.pid})" in stale.stderr
    write_mesh(tmp_path / "mesh", echo_app("alpha", first, port=first + 7, version="2.0.0"))
    with running_dev(tmp_path / "mesh", "--control-port", "0") as again:
        again.wait_for("the app is ready")
        wait_for_exit([app])
        assert http_request(f"http://127.0.0.1:{first}", "GET", "/v1/call/alpha@2/x").status == 200
        # Versions and queues survive a restart.
        versions = http_request(again.control_url, "GET", "/v1/services/alpha").body["versions"]
        assert {version["topic"] for version in versions} == {"alpha.v1", "alpha.v2"}
        assert [row["id"] for row in CliDriver(again.folder).json("dead", "list", "alpha.v1")] == [
            dead_letters[0]["id"]
        ]
        assert again.stop() == 0


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_dev_mesh_runs_on_rabbitmq_and_redis(tmp_path: Path, broker_url: str, redis_url: str, rabbitmq: Any) -> None:
    first = free_port_block()
    write_mesh(
        tmp_path / "mesh",
        echo_app("alpha", first),
        echo_app("beta", first + 10),
        echo_app("shop", first + 20, command=f"{sys.executable} ../leaving.py", port=0),
        mesh="trial",
        broker=broker_url,
        registry=redis_url,
    )
    (tmp_path / "leaving.py").write_text(CALL_ON_SHUTDOWN_SCRIPT)
    environment = {"MESHQ_MANAGEMENT_URL": rabbitmq.management_url}
    with running_dev(tmp_path / "mesh", "--control-port", "0", **environment) as dev:
        dev.wait_for("all 3 apps are ready")
        assert "[redacted]@" in dev.output
        response = http_request(f"http://127.0.0.1:{first}", "GET", "/v1/call/beta/x")
        assert response.status == 200
        assert http_request(dev.control_url, "GET", "/v1/call/alpha/x").status == 200

        def consumers() -> dict[str, int | None]:
            rows = http_request(dev.control_url, "GET", "/v1/queues").body
            return {row["topic"]: row["consumers"] for row in rows if row["kind"] == "call"}

        wait_for(lambda: consumers() == {"alpha.v1": 1, "beta.v1": 1}, 90, "the broker's statistics", poll=0.5)

        direct = {"MESHQ_BROKER_URL": broker_url, "MESHQ_REGISTRY_URL": redis_url, "MESHQ_MESH": "trial", **environment}
        named = run_meshq("services", "-o", "json", cwd=tmp_path, **direct)
        assert {service["name"] for service in json.loads(named.stdout)} == {"alpha", "beta", "shop"}
        called = run_meshq("call", "beta", "/y", cwd=tmp_path, **direct)
        assert json.loads(called.stdout)["path"] == "/y"
        assert dev.stop() == 0, dev.output
        assert "said 202 200" in dev.output


@pytest.mark.rabbitmq
@pytest.mark.long  # an unusual combination of servers
def test_dev_mesh_runs_on_rabbitmq_with_the_embedded_registry(tmp_path: Path, broker_url: str, rabbitmq: Any) -> None:
    first = free_port_block()
    write_mesh(tmp_path / "mesh", echo_app("alpha", first), echo_app("beta", first + 10), broker=broker_url)
    with running_dev(tmp_path / "mesh", "--control-port", "0", MESHQ_MANAGEMENT_URL=rabbitmq.management_url) as dev:
        dev.wait_for("all 2 apps are ready")
        assert http_request(f"http://127.0.0.1:{first}", "GET", "/v1/call/beta/x").status == 200
        assert dev.stop() == 0, dev.output


@pytest.mark.long  # e2e/gateway covers the gateway process
def test_gateway_named_in_the_mesh_file_routes_to_an_app(tmp_path: Path) -> None:
    first = free_port_block()
    gateway = {"listeners": [{"port": first + 50}], "routes": [{"rules": [{"backendRefs": ["alpha"]}]}]}
    (tmp_path / "gateway.yaml").write_text(json.dumps(gateway))
    write_mesh(tmp_path, echo_app("alpha", first), gateway="gateway.yaml")
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for(f"^gateway: +http://127.0.0.1:{first + 50}")
        dev.wait_for("the app is ready")
        assert http_request(f"http://127.0.0.1:{first + 50}", "GET", "/x").body["caller"] == "gateway"
        assert dev.stop() == 0


def test_app_can_use_the_control_api_as_soon_as_it_starts(tmp_path: Path) -> None:
    first = free_port_block()
    control_port = first + 50
    code = f"import urllib.request as r; print('status', r.urlopen('http://127.0.0.1:{control_port}/v1/status').status)"
    command = shlex.join([sys.executable, "-c", code])
    write_mesh(tmp_path, echo_app("early", first, command=command, port=0, restart="never"))
    with running_dev(tmp_path, "--control-port", str(control_port)) as dev:
        dev.wait_for("^early +│ status 200")
