"""Runs the meshes in examples/ with `meshq dev`, on ports reserved for the test."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from ruamel.yaml import YAML

from tests.support.processes.dev_mesh import (
    ROOT,
    DevProcess,
    echo_app,
    environment,
    free_port_block,
    running_dev,
    write_mesh,
)
from tests.support.servers.requirements import require_program

EXAMPLES = ROOT / "examples"
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
"""A PATH on which `python3`, `uvicorn` and `gunicorn` come from the test environment."""
SEARCH_PACKAGES = ROOT / ".venv" / "search"
"""Where `make .venv/search` installs the dependencies of examples/search."""
APP_PORT_OFFSET = 90
"""Offset from the mesh's first port for apps that specify their own port."""


class RunningExample(NamedTuple):
    dev: DevProcess
    sidecar_urls: dict[str, str]
    """The URL of each service's first sidecar."""
    app_urls: dict[str, str]
    """The URL of each app that names its port, and of the gateway."""


@contextmanager
def running_example(
    name: str, folder: Path, *arguments: str, change: Callable[[Path], None] = lambda _: None, **env: str
) -> Iterator[RunningExample]:
    """Start an example, and wait until it is ready.

    All examples are copied to `folder`, because one may run the apps of another. `change` is called with this example's
    copy before it starts.
    """
    if "command: node" in (EXAMPLES / name / "mesh.yaml").read_text():
        require_program("node")
    shutil.copytree(EXAMPLES, folder, ignore=shutil.ignore_patterns(".meshq", "__pycache__", "node_modules"))
    change(folder / name)
    sidecar_urls, app_urls, replicas = reassign_ports(folder / name / "mesh.yaml", free_port_block())
    with running_dev(folder / name, "--control-port", "0", *arguments, PATH=PATH, **env) as dev:
        dev.wait_for(f"(all {replicas} apps are|the app is) ready")
        yield RunningExample(dev, sidecar_urls, app_urls)


@contextmanager
def running_search_example(folder: Path, mesh_edits: dict[str, str]) -> Iterator[RunningExample]:
    """Start examples/search, after replacing each key of `mesh_edits` in its mesh.yaml with the value."""

    def edit_mesh(copy: Path) -> None:
        file = copy / "mesh.yaml"
        for old, new in mesh_edits.items():
            assert old in file.read_text()
            file.write_text(file.read_text().replace(old, new))

    assert SEARCH_PACKAGES.exists(), "run `make .venv/search`"
    env = {"PYTHONPATH": f"{environment()['PYTHONPATH']}{os.pathsep}{SEARCH_PACKAGES}"}
    # Download the model first: the mesh has a time limit, and no proxy settings.
    subprocess.run([sys.executable, EXAMPLES / "search" / "model.py"], env=os.environ | env, check=True)
    with running_example("search", folder, change=edit_mesh, HF_HUB_OFFLINE="1", **env) as example:
        yield example


@contextmanager
def running_documents_app(folder: Path) -> Iterator[RunningExample]:
    """Start documents_app.py at two pages a second, behind a gateway that sends each request as a job."""
    port = free_port_block()
    command = f"{sys.executable} -m tests.support.processes.documents_app"
    route = {"limits": [{"path": "/page", "label": "tenant", "rate": "2/s", "concurrency": 2}]}
    file = write_mesh(folder, echo_app("documents", port, command=command, route=route), gateway="gateway.yaml")
    (folder / "gateway.yaml").write_text(
        "listeners: [{port: 8080}]\nroutes: [{rules: [{matches: [{path: /convert}], mode: async, backendRefs: [documents]}]}]"
    )
    sidecar_urls, app_urls, _ = reassign_ports(file, port)
    with running_dev(folder, "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        yield RunningExample(dev, sidecar_urls, app_urls)


def reassign_ports(file: Path, first_port: int) -> tuple[dict[str, str], dict[str, str], int]:
    """Renumber the mesh file's ports from `first_port`. Return the sidecar URLs, app URLs and replica count."""
    mesh = YAML(typ="safe").load(file)
    sidecar_urls: dict[str, str] = {}
    app_urls: dict[str, str] = {}
    replicas = max_replicas = 0
    for app in mesh["apps"]:
        app["sidecarPort"] = first_port + 10 * max_replicas
        replicas += app.get("scale", {}).get("min", app.get("replicas", 1))
        max_replicas += app.get("scale", {}).get("max", app.get("replicas", 1))
        sidecar_urls.setdefault(app["service"], f"http://127.0.0.1:{app['sidecarPort']}")
        if app.get("port"):
            app["port"] = first_port + APP_PORT_OFFSET + len(app_urls)
            app_urls[app["service"]] = f"http://127.0.0.1:{app['port']}"
    if "gateway" in mesh:
        port, gateway_file = first_port + APP_PORT_OFFSET + len(app_urls), file.with_name(mesh["gateway"])
        gateway_file.write_text(gateway_file.read_text().replace("port: 8080", f"port: {port}"))
        app_urls["gateway"] = f"http://127.0.0.1:{port}"
    with file.open("w") as target:
        YAML().dump(mesh, target)
    return sidecar_urls, app_urls, replicas
