"""The command line beside a running dev mesh, which it finds by itself."""

import json
import signal
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from tests.support.processes.cli import Desk
from tests.support.processes.dev_mesh import (
    DEADLINE_SECONDS,
    Dev,
    ask,
    command,
    echo,
    environment,
    free_ports,
    meshq,
    running,
    write_mesh,
)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    folder = tmp_path_factory.mktemp("cli") / "mesh"
    first = free_ports()
    write_mesh(folder, echo("orders", first, version="2.1.0"), echo("caller", first + 10, command="sleep 600", port=0))
    (folder / "deep" / "er").mkdir(parents=True)
    with running(folder, "--control-port", "0") as dev:
        dev.wait_for("all 2 apps are ready")
        yield dev


def sidecar_port(mesh: Dev) -> int:
    """Of the first app."""
    port: int = json.loads((mesh.folder / "mesh.yaml").read_text())["apps"][0]["sidecarPort"]
    return port


def test_services_are_found_from_a_folder_below(mesh: Dev) -> None:
    done = meshq("services", "-o", "json", cwd=mesh.folder / "deep" / "er")
    assert done.returncode == 0
    assert json.loads(done.stdout) == [
        {
            "name": "caller",
            "versions": [{"version": "1.0.0", "topic": None, "instances": 1, "ready": 1, "states": {"ready": 1}}],
        },
        {
            "name": "orders",
            "versions": [
                {"version": "2.1.0", "topic": "orders.v2", "instances": 1, "ready": 1, "states": {"ready": 1}}
            ],
        },
    ]


def test_instances_of_one_service_as_yaml(mesh: Dev) -> None:
    done = meshq("instances", "orders", "-o", "yaml", cwd=mesh.folder)
    (instance,) = YAML(typ="safe").load(done.stdout)
    assert (instance["service"], instance["version"], instance["state"]) == ("orders", "2.1.0", "ready")


def test_queues_as_a_table(mesh: Dev) -> None:
    done = meshq("queues", cwd=mesh.folder)
    heading, *rows = done.stdout.splitlines()
    assert heading.split() == [
        "TOPIC",
        "QUEUE",
        "KIND",
        "READY",
        "IN",
        "FLIGHT",
        "CONSUMERS",
        "OLDEST",
        "IN/S",
        "OUT/S",
        "DEAD",
    ]
    ours = [row.split() for row in rows if row.startswith("orders.v2 ")]
    assert [row[1:3] for row in ours] == [[f"meshq.orders.v2.{kind}", kind] for kind in ("call", "dead", "work")]
    assert [row[5] for row in ours] == ["1", "0", "1"], "consumers"


@pytest.mark.parametrize("way", ["sidecar", "control"])
def test_load_on_a_service(mesh: Dev, way: str) -> None:
    through = ["--sidecar", f"http://127.0.0.1:{sidecar_port(mesh)}"] if way == "sidecar" else []
    done = meshq("bench", "orders", "/a", "--for", "500ms", "--rate", "40", "-o", "json", *through, cwd=mesh.folder)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["codes"] == {"200": found["calls"]}
    assert 0 < found["calls"] <= 20
    assert 0 < found["latencyMs"]["p50"] <= found["latencyMs"]["max"]
    failed = meshq("bench", "orders", "/broken", "-c", "1", "--for", "200ms", *through, cwd=mesh.folder)
    assert (failed.returncode, "no call succeeded" in failed.stderr) == (1, True)


@pytest.mark.parametrize("way", ["--control", "MESHQ_CONTROL_URL", "folder"])
def test_a_mesh_elsewhere_is_named(mesh: Dev, tmp_path: Path, way: str) -> None:
    if way == "MESHQ_CONTROL_URL":
        done = meshq("services", "-o", "json", cwd=tmp_path, MESHQ_CONTROL_URL=mesh.control)
    else:
        done = meshq(
            "services",
            "-o",
            "json",
            "--control",
            mesh.control if way == "--control" else str(mesh.folder),
            cwd=tmp_path,
        )
    assert [service["name"] for service in json.loads(done.stdout)] == ["caller", "orders"]


def test_watch_prints_a_document_for_each_change_until_ctrl_c(mesh: Dev) -> None:
    cli = Desk(mesh.folder)
    watch = command("instances", "orders", "-o", "json", "--watch")
    with subprocess.Popen(watch, cwd=mesh.folder, env=environment(), stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        instances = (json.loads(line)[0] for line in process.stdout)
        try:
            instance_id = next(instances)["id"]
            for verb, state in (("pause", "paused"), ("resume", "ready")):
                cli.good(verb, instance_id)
                assert any(instance["state"] == state for instance in instances)
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_SECONDS) == 0


def test_call_is_traced_through_the_dev_mesh(mesh: Dev) -> None:
    cli = Desk(mesh.folder)
    accepted = cli.json("call", "orders", "/a", "--async")
    trace = cli.until(lambda trace: "tried" in [step["step"] for step in trace["steps"]], "trace", accepted["id"])
    assert trace["request"].endswith(" /a")


def test_dev_mesh_accepts_the_registration_tokens_of_its_private_secret(mesh: Dev) -> None:
    token = Desk(mesh.folder).good("control", "token", "mailer").strip()
    assert stat.S_IMODE((mesh.folder / ".meshq" / "control.secret").stat().st_mode) == 0o600
    path = "/v1/services/mailer/instances/unknown"
    assert ask(mesh.control, "DELETE", path, Meshq_Token=token[::-1]).status == 403
    assert ask(mesh.control, "DELETE", path, Meshq_Token=token).status in (204, 404)
