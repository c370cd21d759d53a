"""The program `meshq-sidecar`: one sidecar, with its settings from the environment, until SIGTERM. `meshq-sidecar
drain` and `meshq-sidecar wait` talk to a running sidecar."""

import gc
import os
import sys
from collections.abc import Sequence

from meshq.extras import require_extra
from meshq.settings import EXIT_INVALID_SETTINGS, InvalidSettingsError, load_settings, with_instance_defaults


def main(arguments: Sequence[str] | None = None) -> None:
    """Exits with 0 after a drain, and with 64 if a setting is wrong."""
    args = list(sys.argv[1:] if arguments is None else arguments)
    with require_extra("sidecar", "meshq-sidecar"):
        import uvloop  # noqa: F401 - reports a missing extra before any wrong setting

        if args not in ([], ["drain"], ["wait"]):
            sys.exit(
                "usage: meshq-sidecar [drain|wait]\nSettings are in MESHQ_* and in the file that MESHQ_CONFIG names."
            )
        try:
            settings = with_instance_defaults(load_settings(os.environ))
        except InvalidSettingsError as settings_error:
            for message in settings_error.errors:
                print(f"meshq-sidecar: {message}", file=sys.stderr)
            sys.exit(EXIT_INVALID_SETTINGS)
        if args:
            from meshq_sidecar import hooks

            try:
                return hooks.drain(settings) if args == ["drain"] else hooks.wait(settings)
            except OSError as error:
                sys.exit(f"meshq-sidecar {args[0]}: the sidecar does not answer: {error}")
        gc.disable()  # imports make little garbage; `run` turns the collector on again
        from meshq_sidecar.runner import run  # imported late, so that a wrong setting is reported at once

    sys.exit(run(settings))


if __name__ == "__main__":
    main()
