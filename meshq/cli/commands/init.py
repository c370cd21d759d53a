"""`meshq init`, which copies the project template in meshq/dev/template."""

import os
import shlex
from importlib import resources
from pathlib import Path
from typing import Annotated

import typer

from meshq.cli.exit_codes import EXIT_FAILURE, exit_with_error

NEXT_STEPS = """\
  meshq dev --reload

Call them from a second terminal:
  meshq call orders /orders -d '{"item": "tea", "quantity": 2}'
  meshq call inventory /stock/tea

Run the test (needs pytest):
  pytest"""


def init(
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Directory for the project. It is created if it does not exist.")
    ] = Path(),
) -> None:
    """Create a project with two services and a test.

    Writes a mesh.yaml, two Python services with a call and an event between them, a test and a README. Existing files
    are never overwritten: an existing README.md is kept, and any other conflict stops the command before it writes.
    """
    # pip adds a __pycache__ directory to the template.
    templates = {file.name: file for file in (resources.files("meshq.dev") / "template").iterdir() if file.is_file()}
    existing_names = {name for name in templates if os.path.lexists(directory / name)}
    if conflicts := sorted(existing_names - {"README.md"}):  # a new repository often has a README
        exit_with_error(
            EXIT_FAILURE,
            f"{directory.resolve()} already contains {', '.join(conflicts)}, so no files were written: "
            "choose another directory, as in `meshq init my-project`",
        )
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, template in sorted(templates.items()):
            if name in existing_names:
                typer.echo(f"kept    {directory / name} (already exists)")
                continue
            with (directory / name).open("xb") as file:
                file.write(template.read_bytes())
            typer.echo(f"created {directory / name}")
    except OSError as error:
        exit_with_error(EXIT_FAILURE, f"cannot create {error.filename}: {error.strerror}; choose another directory")
    typer.echo("\nStart the services:")
    if not directory.samefile("."):
        typer.echo(f"  cd {shlex.quote(str(directory))}")
    typer.echo(NEXT_STEPS)
