"""`meshq dev --reload`: watches the apps' files, and restarts the apps that a change affects."""

import asyncio
import logging
import os
import time
from pathlib import Path

import watchfiles

from meshq.core.diagnostics.findings import abbreviate_list
from meshq.dev import sources
from meshq.dev.output import RUNNER_LABEL, TerminalOutput
from meshq.dev.plan import Plan
from meshq.dev.replica import ReplicaPool
from meshq.dev.state import STATE_DIR_NAME
from meshq.interfaces import Clock

MAX_DEBOUNCE_MS = 300
"""Maximum time for which changes are collected. The embedded broker writes constantly, so there may be no pause."""


class Reloader:
    """Restarts apps when their files change. sources.py describes which files count."""

    def __init__(
        self, plan: Plan, mesh_file: Path, replicas: ReplicaPool, output: TerminalOutput, clock: Clock
    ) -> None:
        self._first_replicas = [specs[0] for specs in plan.replicas_by_app if specs[0].app.command]
        self._mesh_file = mesh_file
        self._replicas = replicas
        self._output = output
        self._clock = clock
        self._possibly_generated_files: set[Path] = set()
        """The files that changed during a startup, before the user had edited anything."""
        self._has_seen_edit = False
        """Whether a file has changed while no app was starting, which shows that the user is editing."""

    async def run(self, stop_event: asyncio.Event) -> None:
        logging.getLogger("watchfiles").setLevel(logging.ERROR)
        roots = {self._mesh_file.parent}
        for spec in self._first_replicas:
            roots |= sources.get_watch_roots(spec)
        self._output.write_mesh_line(RUNNER_LABEL, "watching for changes to the apps' files")
        try:
            async for changes in watchfiles.awatch(
                *roots,
                watch_filter=watchfiles.DefaultFilter(ignore_dirs=[STATE_DIR_NAME]),  # also ignores editors' backups
                debounce=MAX_DEBOUNCE_MS,
                stop_event=stop_event,
                ignore_permission_denied=True,
            ):
                await self._on_change({Path(path) for _, path in changes})
        except (OSError, RuntimeError) as error:
            hint = "set WATCHFILES_FORCE_POLLING=1, or use `meshq dev --restart`"
            self._output.write_mesh_line(RUNNER_LABEL, f"cannot watch for changes: {error}; {hint}", is_error=True)

    async def _on_change(self, files: set[Path]) -> None:
        if self._mesh_file in files:
            message = f"{self._mesh_file.name} changed: to apply it, press Ctrl-C and run `meshq dev` again"
            self._output.write_mesh_line(RUNNER_LABEL, message, is_error=True)
        indexes_by_file = await asyncio.to_thread(
            sources.find_affected_apps, self._first_replicas, files - {self._mesh_file}
        )
        edited_files = [file for file in sorted(indexes_by_file) if not self._record_and_check_if_generated(file)]
        for replica in self._replicas.all:
            names = [
                self._format_path(file) for file in edited_files if replica.spec.app_index in indexes_by_file[file]
            ]
            if names and replica.can_restart:
                replica.restart(f"{abbreviate_list(names)} changed")

    def _record_and_check_if_generated(self, file: Path) -> bool:
        """Record a change of `file`, and return whether to ignore it because an app appears to generate the file.

        An app that writes a source file at startup would otherwise restart forever. The first change during a startup
        is only recorded, because the user may have saved the file at that moment. The file's further changes
        during a startup are ignored.
        """
        try:
            age = time.time() - file.stat().st_mtime  # noqa: TID251 - file times follow the wall clock
        except OSError:
            age = 0.0
        modified_at = self._clock.monotonic() - age
        if not any(replica.was_starting_at(modified_at) for replica in self._replicas.all):
            self._has_seen_edit = True
            return False
        if file in self._possibly_generated_files:
            message = (
                f"ignoring {self._format_path(file)}: it changes whenever an app starts, so it appears to be generated"
            )
            self._output.write_mesh_line(RUNNER_LABEL, message)
            return True
        if not self._has_seen_edit:
            self._possibly_generated_files.add(file)
        return False

    def _format_path(self, file: Path) -> str:
        return os.path.relpath(file, self._mesh_file.parent)
