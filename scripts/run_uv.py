"""Runs uv with pip's package index and the system's certificates: `python -m scripts.run_uv ARGUMENTS`.

uv ignores both by default, so it would fail on a machine that reaches PyPI only through a mirror or a proxy.
"""

import ast
import os
import subprocess
import sys

from uv import find_uv_bin

UV_VARIABLES = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "trusted-host": "UV_INSECURE_HOST",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "HTTPS_PROXY",
}
"""The environment variable of uv for each pip option."""

PIP_SECTIONS = ("global", "install", ":env:")
"""A later section overrides an earlier one."""


def read_pip_settings() -> dict[str, str]:
    """Return pip's configuration as environment variables for uv."""
    # PIP_QUIET would suppress the listing.
    environment = os.environ | {"PIP_QUIET": "0"}
    listing = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], env=environment, text=True)
    options = dict(line.split("=", maxsplit=1) for line in listing.splitlines() if line.startswith(PIP_SECTIONS))
    variables = {}
    for section in PIP_SECTIONS:
        for option, variable in UV_VARIABLES.items():
            if value := options.get(f"{section}.{option}"):
                variables[variable] = ast.literal_eval(value).strip().replace("\n", " ")
    return variables


if __name__ == "__main__":
    os.execve(find_uv_bin(), ["uv", *sys.argv[1:]], {"UV_SYSTEM_CERTS": "true", **read_pip_settings(), **os.environ})
