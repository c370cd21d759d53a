"""The command `meshq` and its subcommands. Each imports its modules only when it runs, so that `meshq --help` is fast."""

from typing import Annotated

import typer

from meshq import __version__
from meshq.cli import help_examples as examples
from meshq.cli import output as show
from meshq.cli import top
from meshq.cli.commands import (
    bench,
    call,
    check,
    contracts,
    control,
    install,
    migrate,
    policy,
    route,
    scale,
    subscriptions,
)
from meshq.cli.commands import cleanup as removing
from meshq.cli.commands import dead_letters as dead
from meshq.cli.commands import inspect as messages
from meshq.cli.commands import instances as commands
from meshq.cli.commands import serve as programs

app = typer.Typer(
    cls=examples.InOrder,
    help="A message-queue service mesh: see its services, call them, and run several apps on this machine.",
    epilog=f"{examples.shown('')}\n\n"
    "Exit codes: 0 success, 1 failure, 2 wrong usage, 64 wrong settings, 69 the mesh cannot be reached.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
app.command("dev")(programs.dev)
app.command("call")(call.call)
app.command("publish")(call.publish)
app.command("check")(check.check)
app.command("services")(show.services)
app.command("instances")(show.instances)
app.command("queues")(show.queues)
app.command("top")(top.top)
app.command("tap")(messages.tap)
app.command("trace")(messages.trace)
app.add_typer(dead.app, name="dead")
app.add_typer(route.app, name="route")
app.add_typer(scale.app, name="scale")
app.command("subscriptions")(subscriptions.subscriptions)
app.command("retire")(removing.retire)
app.command("pause")(commands.pause)
app.command("resume")(commands.resume)
app.command("drain")(commands.drain)
app.command("gc")(removing.gc)
app.command("bench")(bench.bench)
app.command("contracts")(contracts.contracts)
app.command("install")(install.install)
app.command("uninstall")(install.uninstall)
app.command("inject")(install.inject)
app.command("uninject")(install.uninject)
app.add_typer(policy.app, name="policy")
app.add_typer(migrate.app, name="migrate")
app.add_typer(control.app, name="control")
app.command("signals")(programs.signals)
app.command("webhook")(install.webhook)
app.command("gateway")(programs.gateway)
app.command("sidecar")(programs.sidecar)
examples.show_in(app)


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"meshq {__version__}")
        raise typer.Exit


@app.callback()
def meshq(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """The options of `meshq` itself."""
