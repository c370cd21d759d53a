"""`meshq`, and `python -m meshq`."""

import sys

from meshq.extras import require_extra


def main() -> None:
    if sys.argv[1:] == ["--version"]:  # scripts ask this often, and it needs no parser
        from meshq import __version__

        print(f"meshq {__version__}")
        return
    with require_extra("cli", "meshq"):
        from meshq.cli.main import app

        app(prog_name="meshq")


if __name__ == "__main__":
    main()
