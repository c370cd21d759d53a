"""Entry point of `meshq-sidecar`, which runs one sidecar, configured from the environment, until SIGTERM.

The subcommands `drain` and `wait` are clients of a running sidecar.
"""

import gc
import os
import sys
from collections.abc import Sequence

from meshq.runtime.extras import require_cli_extra
from meshq.settings import EXIT_INVALID_SETTINGS, InvalidSettingsError, Settings, with_instance_defaults
from meshq.settings.loader import load_sidecar_settings


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `meshq-sidecar`. The process exits with 0 after a graceful shutdown, and with 64 if a setting is invalid."""
    args = list(sys.argv[1:] if arguments is None else arguments)
    with require_cli_extra("meshq-sidecar"):
        import uvloop  # noqa: F401 - reports a missing extra before any invalid setting

        if args not in ([], ["drain"], ["wait"]):
            sys.exit("usage: meshq-sidecar [drain|wait]\nConfigure it with MESHQ_* variables or a MESHQ_CONFIG file.")
        try:
            settings, is_complete = load_sidecar_settings(os.environ)
        except InvalidSettingsError as settings_error:
            for message in settings_error.errors:
                print(f"meshq-sidecar: {message}", file=sys.stderr)
            sys.exit(EXIT_INVALID_SETTINGS)
        if args:
            _run_hook(args[0], settings)
            return
        gc.disable()  # imports create little garbage; `run` re-enables the collector
        # Imported late, so that invalid settings are reported quickly.
        from meshq_sidecar.runner import run, run_standby

    sys.exit(run(with_instance_defaults(settings)) if is_complete else run_standby(settings))


def _run_hook(name: str, settings: Settings) -> None:
    from meshq_sidecar import hooks

    hook = hooks.drain if name == "drain" else hooks.wait
    try:
        hook(settings)
    except OSError as error:
        sys.exit(f"meshq-sidecar {name}: the sidecar is not responding: {error}")


if __name__ == "__main__":
    main()
