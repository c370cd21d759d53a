"""`meshq dev` as a user has it: real apps, real signals, on ports of this test alone."""

import json
import re
import signal
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.cli import Desk
from tests.support.processes.dev_mesh import ask, echo, free_ports, meshq, running, wait_gone, write_mesh
from tests.support.servers.processes import wait_for


def test_an_app_that_never_becomes_ready_is_named_with_its_last_words(tmp_path: Path) -> None:
    first = free_ports()
    fails = "echo no database >&2; until [ -e go ]; do sleep 0.1; done; exit 3"
    write_mesh(
        tmp_path / "mesh",
        echo("good", first),
        echo("bad", first + 10, command=fails, restart="never"),
        echo("deaf", first + 20, command="sleep 600"),
    )
    with running(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("^good +┆ ready after")
        (tmp_path / "mesh" / "go").touch()
        assert dev.ended() == 1
    assert "bad never became ready: it exits with code 3" in dev.text
    assert "bad said: no database" in dev.text
    assert re.search("deaf never became ready: (port .* accepts no connection|nothing listens on port)", dev.text)
    assert "good never" not in dev.text


def test_the_run_ends_when_an_app_is_not_ready_in_time(tmp_path: Path) -> None:
    write_mesh(tmp_path / "mesh", echo("deaf", free_ports(), command="sleep 600"))
    with running(tmp_path / "mesh", "--control-port", "0", "--ready-within", "1s") as dev:
        assert dev.ended() == 1
    assert "deaf never became ready" in dev.text


@pytest.mark.needs_linux
@pytest.mark.long  # waits several seconds for a hint
def test_an_app_that_listens_elsewhere_is_told_where_it_is_asked(tmp_path: Path) -> None:
    first = free_ports()
    command = f"{sys.executable} -m http.server --bind 127.0.0.1 {first + 50}"
    write_mesh(tmp_path / "mesh", echo("deaf", first, command=command))
    with running(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for(f"deaf +┆ not ready after .* it listens on port {first + 50}, not on {first + 5}: .*[$]PORT")
        assert dev.end() == 1
    assert f"deaf never became ready: it listens on port {first + 50}" in dev.text


def test_an_app_is_not_blamed_for_a_broker_that_is_away(tmp_path: Path) -> None:
    write_mesh(tmp_path / "mesh", echo("alpha", free_ports()))
    away = ("--broker", "amqp://127.0.0.1:1", "--registry", "redis://127.0.0.1:1")
    with running(tmp_path / "mesh", "--control-port", "0", *away) as dev:
        dev.wait_for("alpha ┆ warning: .*nothing listens on 127.0.0.1:1: is the broker running")
        assert dev.end() == 1
    assert "the sidecar of alpha never became ready: broker: nothing listens on 127.0.0.1:1" in dev.text


@pytest.mark.needs_program("node")
def test_every_client_finds_the_others_in_its_environment(tmp_path: Path) -> None:
    """Node's fetch reads no HTTP_PROXY and resolves no name under localhost; and it joins URLs, which a path before the app's would not
    outlive."""
    first = free_ports()
    script = "fetch(new URL('/x', process.env.ORDER_ITEMS_URL)).then(async a => console.log('said', a.status, await a.text()))"
    (tmp_path / "caller.mjs").write_text(script)
    caller = echo("caller", first, command="node caller.mjs", port=0)
    write_mesh(tmp_path, caller, echo("order-items", first + 10))
    with running(tmp_path, "--control-port", "0") as dev:
        dev.wait_for('said 200 .*"path": "/x".* "caller": "caller"')
        dev.wait_for("all 2 apps are ready")
        assert dev.end() == 0


def test_an_app_that_only_calls_says_by_its_exit_code_how_it_went(tmp_path: Path) -> None:
    unhappy = "trap 'echo unhappy; exit 5' TERM; echo trapped; while :; do sleep 0.1; done"
    write_mesh(tmp_path / "mesh", echo("unhappy", free_ports(), command=unhappy, port=0))
    with running(tmp_path / "mesh", "--control-port", "0", "--for", "10m") as dev:
        dev.wait_for("│ trapped")
        dev.wait_for("the app is ready")
        assert dev.end() == 1
    assert "unhappy ended with exit code 5" in dev.text


def test_for_ends_the_run_by_itself(tmp_path: Path) -> None:
    write_mesh(tmp_path, echo("idle", free_ports(), command="sleep 600", port=0))
    with running(tmp_path, "--control-port", "0", "--for", "500ms") as dev:
        dev.ended()
    assert "stopping" in dev.text


def test_ctrl_c_lets_a_request_finish_and_leaves_nobody(tmp_path: Path) -> None:
    first = free_ports()
    write_mesh(tmp_path / "mesh", echo("alpha", first, command=f"sleep 600 & {sys.executable} app.py"))
    answers: list[Any] = []
    with running(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        pids = [dev.process.pid, *dev.pids().values()]
        caller = threading.Thread(
            target=lambda: answers.append(ask(f"http://127.0.0.1:{first}", "GET", "/v1/call/alpha/slow").status)
        )
        caller.start()
        dev.wait_for("slow begins")
        assert dev.end(signal.SIGINT) == 0, dev.text
        caller.join(60)
    assert answers == [200]
    assert "ended without faults" in dev.text
    wait_gone(pids)


def test_a_command_that_has_done_its_work_is_no_failure(tmp_path: Path) -> None:
    first = free_ports()
    once = echo("once", first, command="echo done")
    again = echo("again", first + 10, command="echo more", restart="always", port=0)
    write_mesh(tmp_path, once, again)
    with running(tmp_path, "--control-port", str(first + 90)) as dev:
        dev.wait_for("all 2 apps are ready")
        dev.wait_for("^again .* starting again")
        assert dev.end() == 0, dev.text
        assert dev.text.count("│ done") == 1


LEAVING = """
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
def test_an_app_that_is_told_to_end_still_reaches_the_others(tmp_path: Path, serves: bool) -> None:
    first = free_ports()
    (tmp_path / "leaving.py").write_text(LEAVING)
    leaving = echo("shop", first, command=f"{sys.executable} leaving.py")
    write_mesh(tmp_path, leaving if serves else {**leaving, "port": 0}, echo("beta", first + 10))
    with running(tmp_path, "--control-port", str(first + 90)) as dev:
        dev.wait_for("│ open")
        dev.wait_for("beta .* ready after")
        dev.end()
        assert "said 202 200" in dev.text


def test_a_second_ctrl_c_ends_an_app_that_does_not_listen(tmp_path: Path) -> None:
    stubborn = "trap '' TERM; echo deaf to it; while :; do sleep 0.1; done"
    write_mesh(tmp_path / "mesh", echo("stubborn", free_ports(), command=stubborn, port=0))
    with running(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("│ deaf to it")
        dev.wait_for("the app is ready")
        pids = list(dev.pids().values())
        dev.process.send_signal(signal.SIGINT)
        dev.wait_for("stopping")
        assert dev.end(signal.SIGINT) == 0
    wait_gone(pids)


def test_a_killed_run_takes_its_apps_along_and_can_be_started_again(tmp_path: Path) -> None:
    first = free_ports()
    write_mesh(tmp_path / "mesh", echo("alpha", first, port=first + 7))
    with running(tmp_path / "mesh", "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        app = dev.pids()["alpha"]
        Desk(dev.folder).good("call", "alpha", "/missing", "--async")
        letters = Desk(dev.folder).until(bool, "dead", "list", "alpha.v1")
        # Its confirm follows the commit of everything before it.
        Desk(dev.folder).good("call", "alpha", "/later", "--async", "-H", "Meshq-Delay: 1h")
        dev.process.kill()
        dev.process.wait()
        stale = meshq("services", "--control", str(dev.folder), cwd=tmp_path)
        assert stale.returncode == 69
        assert f"was killed (process {dev.process.pid})" in stale.stderr
    write_mesh(tmp_path / "mesh", echo("alpha", first, port=first + 7, version="2.0.0"))
    with running(tmp_path / "mesh", "--control-port", "0") as again:
        again.wait_for("the app is ready")
        wait_gone([app])
        assert ask(f"http://127.0.0.1:{first}", "GET", "/v1/call/alpha@2/x").status == 200
        # Versions and queues outlast a run.
        versions = ask(again.control, "GET", "/v1/services/alpha").body["versions"]
        assert {version["topic"] for version in versions} == {"alpha.v1", "alpha.v2"}
        assert [each["id"] for each in Desk(again.folder).json("dead", "list", "alpha.v1")] == [letters[0]["id"]]
        assert again.end() == 0


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_on_a_real_broker(tmp_path: Path, broker_url: str, redis_url: str, rabbitmq: Any) -> None:
    first = free_ports()
    write_mesh(
        tmp_path / "mesh",
        echo("alpha", first),
        echo("beta", first + 10),
        echo("shop", first + 20, command=f"{sys.executable} ../leaving.py", port=0),
        mesh="trial",
        broker=broker_url,
        registry=redis_url,
    )
    (tmp_path / "leaving.py").write_text(LEAVING)
    environment = {"MESHQ_MANAGEMENT_URL": rabbitmq.management_url}
    with running(tmp_path / "mesh", "--control-port", "0", **environment) as dev:
        dev.wait_for("all 3 apps are ready")
        assert "***" in dev.text
        answer = ask(f"http://127.0.0.1:{first}", "GET", "/v1/call/beta/x")
        assert answer.status == 200
        assert ask(dev.control, "GET", "/v1/call/alpha/x").status == 200

        def consumers() -> dict[str, int | None]:
            rows = ask(dev.control, "GET", "/v1/queues").body
            return {row["topic"]: row["consumers"] for row in rows if row["kind"] == "call"}

        wait_for(lambda: consumers() == {"alpha.v1": 1, "beta.v1": 1}, 90, "the broker's statistics", poll=0.5)

        direct = {"MESHQ_BROKER_URL": broker_url, "MESHQ_REGISTRY_URL": redis_url, "MESHQ_MESH": "trial", **environment}
        named = meshq("services", "-o", "json", cwd=tmp_path, **direct)
        assert {service["name"] for service in json.loads(named.stdout)} == {"alpha", "beta", "shop"}
        called = meshq("call", "beta", "/y", cwd=tmp_path, **direct)
        assert json.loads(called.stdout)["path"] == "/y"
        assert dev.end() == 0, dev.text
        assert "said 202 200" in dev.text


@pytest.mark.rabbitmq
@pytest.mark.long  # an unusual combination of servers
def test_the_embedded_registry_goes_with_a_real_broker(tmp_path: Path, broker_url: str, rabbitmq: Any) -> None:
    first = free_ports()
    write_mesh(tmp_path / "mesh", echo("alpha", first), echo("beta", first + 10), broker=broker_url)
    with running(tmp_path / "mesh", "--control-port", "0", MESHQ_MANAGEMENT_URL=rabbitmq.management_url) as dev:
        dev.wait_for("all 2 apps are ready")
        assert ask(f"http://127.0.0.1:{first}", "GET", "/v1/call/beta/x").status == 200
        assert dev.end() == 0, dev.text
