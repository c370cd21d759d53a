"""Builds the `meshq` command tree. Commands import their dependencies lazily, so that `meshq --help` is fast."""

from importlib import import_module
from typing import Annotated

import typer

from meshq import __version__
from meshq.cli import help_examples

COMMANDS = {
    "init": "commands.init:init",
    "dev": "commands.serve:dev",
    "call": "commands.call:call",
    "publish": "commands.call:publish",
    "check": "commands.check:check",
    "dashboard": "commands.dashboard:dashboard",
    "services": "commands.status:services",
    "instances": "commands.status:instances",
    "stat": "commands.status:stat",
    "queues": "commands.queues:queues",
    "top": "top:top",
    "tap": "commands.inspect:tap",
    "trace": "commands.inspect:trace",
    "jobs": "commands.jobs:app",
    "dead": "commands.dead_letters:app",
    "route": "commands.route:app",
    "scale": "commands.scale:app",
    "subscriptions": "commands.subscriptions:subscriptions",
    "retire": "commands.cleanup:retire",
    "pause": "commands.instances:pause",
    "resume": "commands.instances:resume",
    "drain": "commands.instances:drain",
    "gc": "commands.cleanup:gc",
    "contracts": "commands.contracts:contracts",
    "install": "commands.install:install",
    "uninstall": "commands.install:uninstall",
    "inject": "commands.install:inject",
    "uninject": "commands.install:uninject",
    "policy": "commands.policy:app",
    "migrate": "commands.migrate:app",
    "control": "commands.control:app",
    "signals": "commands.serve:signals",
    "webhook": "commands.install:webhook",
    "generate-secrets": "commands.install:generate_secrets",
    "ebpf-agent": "commands.install:ebpf_agent",
    "uninstall-hook": "commands.install:uninstall_hook",
    "controller": "commands.serve:controller",
    "gateway": "commands.serve:gateway",
    "sidecar": "commands.serve:sidecar",
}
"""Each command's function or Typer group, as `module:name` in this package."""
HIDDEN_COMMANDS = frozenset({"generate-secrets", "ebpf-agent", "uninstall-hook"})


def build_app(first_argument: str = "") -> typer.Typer:
    """Return the command tree. If `first_argument` names a command, the tree has only that one, which starts faster."""
    app = typer.Typer(
        cls=help_examples.SectionedCommandGroup,
        help="meshq is a service mesh that carries HTTP requests over message queues. "
        "Use this command to run a mesh locally, install it in Kubernetes, and inspect and operate it.",
        epilog=f"{help_examples.format_examples(command='')}\n\n"
        "Exit codes: 0 success, 1 failure, 2 usage error, 64 invalid settings, 69 mesh unreachable.",
        no_args_is_help=True,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_declare_global_options)
    for name in [first_argument] if first_argument in COMMANDS else COMMANDS:
        module, _, attribute = COMMANDS[name].partition(":")
        command = getattr(import_module(f"meshq.cli.{module}"), attribute)
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name)
        else:
            app.command(name, hidden=name in HIDDEN_COMMANDS)(command)
    help_examples.add_examples(app)
    return app


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"meshq {__version__}")
        raise typer.Exit


def _declare_global_options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    pass
