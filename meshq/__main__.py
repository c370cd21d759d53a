"""The entry point of the `meshq` command and of `python -m meshq`."""

import sys

from meshq.runtime.extras import require_cli_extra
from meshq.runtime.startup import pause_gc


def main() -> None:
    if sys.argv[1:] == ["--version"]:  # fast path: scripts run this often, and it needs no argument parser
        from meshq import __version__

        print(f"meshq {__version__}")
        return
    with require_cli_extra("meshq"):
        with pause_gc():
            from meshq.cli.tree import build_app

            app = build_app(*sys.argv[1:2])
        app(prog_name="meshq")


if __name__ == "__main__":
    main()
