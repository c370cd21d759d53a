"""The `meshq` command tree. Commands import their dependencies lazily, so that `meshq --help` is fast."""

from typing import Annotated

import typer

from meshq import __version__
from meshq.cli import help_examples, top
from meshq.cli.commands import (
    call,
    check,
    cleanup,
    contracts,
    control,
    dashboard,
    dead_letters,
    init,
    inspect,
    install,
    instances,
    jobs,
    migrate,
    policy,
    queues,
    route,
    scale,
    serve,
    status,
    subscriptions,
)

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
app.command("init")(init.init)
app.command("dev")(serve.dev)
app.command("call")(call.call)
app.command("publish")(call.publish)
app.command("check")(check.check)
app.command("dashboard")(dashboard.dashboard)
app.command("services")(status.services)
app.command("instances")(status.instances)
app.command("stat")(status.stat)
app.command("queues")(queues.queues)
app.command("top")(top.top)
app.command("tap")(inspect.tap)
app.command("trace")(inspect.trace)
app.add_typer(jobs.app, name="jobs")
app.add_typer(dead_letters.app, name="dead")
app.add_typer(route.app, name="route")
app.add_typer(scale.app, name="scale")
app.command("subscriptions")(subscriptions.subscriptions)
app.command("retire")(cleanup.retire)
app.command("pause")(instances.pause)
app.command("resume")(instances.resume)
app.command("drain")(instances.drain)
app.command("gc")(cleanup.gc)
app.command("contracts")(contracts.contracts)
app.command("install")(install.install)
app.command("uninstall")(install.uninstall)
app.command("inject")(install.inject)
app.command("uninject")(install.uninject)
app.add_typer(policy.app, name="policy")
app.add_typer(migrate.app, name="migrate")
app.add_typer(control.app, name="control")
app.command("signals")(serve.signals)
app.command("webhook")(install.webhook)
app.command("generate-secrets", hidden=True)(install.generate_secrets)
app.command("ebpf-agent", hidden=True)(install.ebpf_agent)
app.command("uninstall-hook", hidden=True)(install.uninstall_hook)
app.command("controller")(serve.controller)
app.command("gateway")(serve.gateway)
app.command("sidecar")(serve.sidecar)
help_examples.add_examples(app)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"meshq {__version__}")
        raise typer.Exit


@app.callback()
def meshq(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Declare the global options."""
