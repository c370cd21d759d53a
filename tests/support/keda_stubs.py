"""Generates KEDA client stubs with protoc, as KEDA does, so that the test client shares no code with the server."""

import subprocess
import sys
from pathlib import Path

from tests.support import ROOT

PROTO_FILE = ROOT / "meshq" / "scaling" / "keda_proto" / "externalscaler.proto"


def generate_stubs(proto: str, folder: Path) -> Path:
    """Generate externalscaler_pb2 and externalscaler_pb2_grpc in `folder`, and return it."""
    (folder / PROTO_FILE.name).write_text(proto)
    options = [f"-I{folder}", f"--python_out={folder}", f"--grpc_python_out={folder}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, PROTO_FILE.name], check=True, cwd=folder)
    return folder
