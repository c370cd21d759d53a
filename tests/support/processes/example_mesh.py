"""The folders of examples/ that have a mesh.yaml, run by `meshq dev` as they are, on ports of the test alone."""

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
"""On which `python3`, `uvicorn` and `gunicorn` are those of the tests."""
APP_PORT_OFFSET = 90
"""From the first port of the mesh: of the apps that name a port."""


class RunningExample(NamedTuple):
    dev: DevProcess
    sidecar_urls: dict[str, str]
    """The URL of each service's first sidecar."""
    app_urls: dict[str, str]
    """The URL of each app that names its port."""


@contextmanager
def running_example(
    name: str, folder: Path, *arguments: str, change: Callable[[Path], None] = lambda _: None
) -> Iterator[RunningExample]:
    """It is ready. `folder` is for a copy of all examples, because one may run apps of another; `change` gets that of this one before it
    runs."""
    if "command: node" in (EXAMPLES / name / "mesh.yaml").read_text():
        require_program("node")
    shutil.copytree(EXAMPLES, folder, ignore=shutil.ignore_patterns(".meshq", "__pycache__"))
    change(folder / name)
    sidecar_urls, app_urls, replicas = reassign_ports(folder / name / "mesh.yaml", free_port_block())
    with running_dev(folder / name, "--control-port", "0", *arguments, PATH=PATH) as dev:
        dev.wait_for(f"all {replicas} apps are ready")
        yield RunningExample(dev, sidecar_urls, app_urls)


def reassign_ports(file: Path, first_port: int) -> tuple[dict[str, str], dict[str, str], int]:
    """Rewrite the mesh file so that its ports count from `first_port`. Returns the URLs of an Example, and how many replicas there are."""
    mesh = YAML(typ="safe").load(file)
    sidecar_urls: dict[str, str] = {}
    app_urls: dict[str, str] = {}
    replicas = 0
    for app in mesh["apps"]:
        app["sidecarPort"] = first_port + 10 * replicas
        replicas += app.get("replicas", 1)
        sidecar_urls.setdefault(app["service"], f"http://127.0.0.1:{app['sidecarPort']}")
        if app.get("port"):
            app["port"] = first_port + APP_PORT_OFFSET + len(app_urls)
            app_urls[app["service"]] = f"http://127.0.0.1:{app['port']}"
    with file.open("w") as target:
        YAML().dump(mesh, target)
    return sidecar_urls, app_urls, replicas
