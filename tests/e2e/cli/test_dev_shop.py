"""`meshq dev` runs the example shop."""

import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from tests.support.processes.dev_mesh import (
    ROOT,
    DevProcess,
    echo_app,
    free_port_block,
    http_request,
    run_meshq,
    running_dev,
    wait_for_exit,
    write_mesh,
)
from tests.support.servers.processes import wait_for
from tests.support.servers.requirements import require_program

SHOP = ROOT / "examples" / "shop"
SUMMARY = r"(\d+) calls, (\d+) responses, 0 failed, 0 unexpected"


def copy_shop(folder: Path) -> tuple[Path, dict[str, int]]:
    """Copy the example shop and assign it free ports. Return the folder and the ports by name."""
    require_program("node")
    shutil.copytree(SHOP, folder, ignore=shutil.ignore_patterns(".meshq", "__pycache__"))
    first = free_port_block()
    mesh = YAML(typ="safe").load(folder / "mesh.yaml")
    ports = {"billing": first + 90, "storefront": first + 91}
    replicas = 0
    for app in mesh["apps"]:
        app["sidecarPort"] = first + 10 * replicas
        app["command"] = app["command"].replace("python3", sys.executable)
        replicas += app.get("replicas", 1)
        if app["service"] == "storefront":
            ports["sidecar"] = app["sidecarPort"]
            app["intercept"] = {ports["billing"]: "billing@1"}
        elif app["service"] == "shopper":
            app["intercept"] = {ports["storefront"]: "storefront"}
            app["env"] |= {"STORE_URL": f"http://localhost:{ports['storefront']}", "RATE": "20"}
    with (folder / "mesh.yaml").open("w") as file:
        YAML().dump(mesh, file)
    return folder, ports


class Shop:
    def __init__(self, dev: DevProcess, ports: dict[str, int]) -> None:
        self.dev = dev
        self.sidecar = f"http://127.0.0.1:{ports['sidecar']}"
        self.storefront_port = f"http://localhost:{ports['storefront']}"


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder, ports = copy_shop(tmp_path_factory.mktemp("running") / "shop")
    with running_dev(folder, "--control-port", "0") as dev:
        dev.wait_for("all 6 apps are ready")
        yield Shop(dev, ports)


@pytest.mark.long  # starts a second shop; the tests below call the first
def test_every_call_in_the_example_shop_gets_a_response(tmp_path: Path) -> None:
    folder, _ = copy_shop(tmp_path / "shop")
    with running_dev(folder, "--control-port", "0", "--for", "10m") as dev:
        dev.wait_for("all 6 apps are ready")
        pids = [dev.process.pid, *dev.pids().values()]
        dev.wait_for(r"^shopper .* /buy +400 ")  # the last kind of call that the shopper makes
        assert dev.stop() == 0, dev.output
    summary = re.search(SUMMARY, dev.output)
    assert summary is not None, dev.output
    assert summary[1] == summary[2]
    assert int(summary[1]) > 0
    wait_for_exit(pids)
    assert not (folder / ".meshq" / "dev.json").exists()


def test_app_is_reachable_by_path_host_proxy_and_port_addressing(shop: Shop) -> None:
    port = shop.sidecar.rpartition(":")[2]
    by_path = http_request(shop.sidecar, "GET", "/v1/call/storefront/")
    by_host = http_request(shop.sidecar, "GET", "/", Host=f"storefront.localhost:{port}")
    by_proxy = http_request(shop.sidecar, "GET", "http://storefront.mesh/", Host="storefront.mesh")
    by_port = http_request(shop.storefront_port, "GET", "/")
    for response in (by_path, by_host, by_proxy, by_port):
        assert response.status == 200
        assert [item["item"] for item in response.body["items"]] == ["tea", "teapot", "samovar"]
        assert response.headers["Meshq-Served-By"].startswith("storefront/1.0.0/")


def test_versioned_call_is_served_by_the_requested_major_version(shop: Shop) -> None:
    for major, version in (("1", "1.4.2"), ("2", "2.0.0")):
        response = http_request(shop.sidecar, "GET", f"/v1/call/orders@{major}/orders?limit=1")
        assert response.headers["Meshq-Served-By"].startswith(f"orders/{version}/")


def test_order_events_of_both_versions_reach_the_subscriber(shop: Shop) -> None:
    def ordered(item: str) -> int:
        return int(http_request(shop.sidecar, "GET", "/v1/call/storefront/bestsellers").body["ordered"].get(item, 0))

    for major in ("1", "2"):
        line = {"customer": "ada", "item": f"kettle {major}", "quantity": 3, "unit_cents": 5, "charge": "c"}
        placed = http_request(shop.sidecar, "POST", f"/v1/call/orders@{major}/orders", json.dumps(line))
        assert placed.status == 201
    wait_for(lambda: ordered("kettle 1") == ordered("kettle 2") == 3, 60, "the storefront to hear of both")


def test_call_succeeds_after_dev_restarts_a_killed_app(shop: Shop) -> None:
    before = len(shop.dev.lines)
    first = shop.dev.pids()["orders@2"]
    os.kill(first, signal.SIGKILL)
    shop.dev.wait_for(r"^orders@2 +┆ exited on SIGKILL after .* starting again in 0.5 s", before)
    response = http_request(shop.sidecar, "GET", "/v1/call/orders@2/orders?limit=1")
    assert response.status == 200
    shop.dev.wait_for(r"^orders@2 +┆ ready again", before)
    after = {app["name"]: app for app in shop.dev.status()["apps"]}["orders@2"]
    assert after["pid"] != first
    assert after["restarts"] >= 1


@pytest.mark.long  # starts a process for one error message
def test_second_dev_run_in_the_same_folder_is_rejected(shop: Shop) -> None:
    second = run_meshq("dev", cwd=shop.dev.folder)
    assert second.returncode == 64
    assert "is already running" in second.stderr
    assert f"(process {shop.dev.process.pid}" in second.stderr


@pytest.mark.long  # starts a process for one error message
def test_port_conflict_error_names_the_owning_process_and_the_setting_to_change(shop: Shop, tmp_path: Path) -> None:
    taken = int(shop.sidecar.rpartition(":")[2])
    write_mesh(tmp_path / "other", echo_app("alpha", taken))
    result = run_meshq("dev", "--control-port", "0", cwd=tmp_path / "other")
    assert result.returncode == 64
    assert f"{taken} (the sidecar of alpha)" in result.stderr
    if sys.platform == "linux":  # the owner of a port is read from /proc
        assert f"(process {shop.dev.process.pid})" in result.stderr
    assert "sidecarPort of alpha" in result.stderr


def test_output_lines_are_prefixed_with_the_app_name(shop: Shop) -> None:
    shop.dev.wait_for(r"^shopper    │ \d\d:\d\d:\d\d  GET ")
    assert "\033" not in shop.dev.output
    assert re.search(r"^  billing/2 +1\.1\.0 +\d+ +\d+$", shop.dev.output, re.MULTILINE)
    assert "curl http://localhost:" in shop.dev.output
