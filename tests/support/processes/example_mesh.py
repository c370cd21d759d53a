"""Runs the meshes in examples/ with `meshq dev`, on ports reserved for the test."""

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from ruamel.yaml import YAML

from tests.support.processes.dev_mesh import ROOT, DevProcess, free_port_block, running_dev
from tests.support.servers.requirements import require_program

EXAMPLES = ROOT / "examples"
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
"""A PATH on which `python3`, `uvicorn` and `gunicorn` come from the test environment."""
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
    name: str, folder: Path, *arguments: str, change: Callable[[Path], None] = lambda _: None
) -> Iterator[RunningExample]:
    """Start an example, and wait until it is ready.

    All examples are copied to `folder`, because one may run the apps of another. `change` is called with this example's
    copy before it starts.
    """
    if "command: node" in (EXAMPLES / name / "mesh.yaml").read_text():
        require_program("node")
    shutil.copytree(EXAMPLES, folder, ignore=shutil.ignore_patterns(".meshq", "__pycache__"))
    change(folder / name)
    sidecar_urls, app_urls, replicas = reassign_ports(folder / name / "mesh.yaml", free_port_block())
    with running_dev(folder / name, "--control-port", "0", *arguments, PATH=PATH) as dev:
        dev.wait_for(f"(all {replicas} apps are|the app is) ready")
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
