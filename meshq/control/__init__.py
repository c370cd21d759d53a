"""The control API (port 3590), which serves the CLI and the dashboard."""

from meshq.core.names import OPERATOR_NAME

SERVICE = OPERATOR_NAME
DOMAIN = "mesh"
PORT = 3590
DEFAULT_URL = f"http://127.0.0.1:{PORT}"
"""The URL of a local control API on the default port."""
