"""`SyncMesh` in a program that gevent has patched."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.processes.dev_mesh import echo_app, free_port_block, running_dev, write_mesh

PROGRAM = Path(__file__).with_name("gevent_app.py")


@pytest.mark.long
def test_calls_jobs_and_uploads_work_under_gevent(tmp_path: Path) -> None:
    port = free_port_block()
    write_mesh(tmp_path, echo_app("worker", port, command=f"exec {sys.executable} {PROGRAM} serve"))
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        command = [sys.executable, str(PROGRAM), f"http://localhost:{port}"]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False
        )
    assert (done.returncode, done.stderr) == (0, "")
