"""A KEDA client's stubs, made by protoc from a .proto as KEDA's own are: what drives the server is not what it is built of."""

import subprocess
import sys
from pathlib import Path

from tests.support import ROOT

PROTO_FILE = ROOT / "meshq" / "adapters" / "keda_proto" / "externalscaler.proto"


def generate_stubs(proto: str, folder: Path) -> Path:
    """`folder`, with externalscaler_pb2 and externalscaler_pb2_grpc in it."""
    (folder / PROTO_FILE.name).write_text(proto)
    options = [f"-I{folder}", f"--python_out={folder}", f"--grpc_python_out={folder}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, PROTO_FILE.name], check=True, cwd=folder)
    return folder
