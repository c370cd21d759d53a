"""Runs `meshq check` against a test cluster."""

import json
import os
from pathlib import Path

from typer.testing import CliRunner

from meshq.cli.main import app
from tests.support.servers.kubernetes import require_executable


def check(kubeconfig: Path, *arguments: str) -> tuple[int, dict[str, str]]:
    """Return the exit code and the Kubernetes findings, as a map from "status: message" to hint."""
    path = f"{Path(str(require_executable('kubectl'))).parent}{os.pathsep}{os.environ['PATH']}"
    result = CliRunner(env={"KUBECONFIG": str(kubeconfig), "PATH": path}).invoke(
        app, ["check", *arguments, "-o", "json"]
    )
    rows = [row for row in json.loads(result.stdout) if row["group"] == "Kubernetes"]
    return result.exit_code, {f"{row['status']}: {row['message']}": row["hint"] for row in rows}
