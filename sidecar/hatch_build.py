"""The build hook that compiles the modules listed in pyproject.toml with mypyc, and adds them to the wheel.

The hatch-mypyc plugin cannot replace it: that plugin supports only one source root, and it writes its output into the
source tree, where it would shadow later edits.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from mypyc.build import mypycify
from setuptools import Distribution
from setuptools.command.build_ext import build_ext

# `make check` checks the types. Here third-party packages stay untyped, so the C code is the same in every environment.
MYPY_OPTIONS = ["--config-file=", "--explicit-package-bases", "--no-site-packages", "--ignore-missing-imports"]
# mypyc replaces code that mypy considers unreachable with an exception, so such code must fail the build.
MYPY_OPTIONS += ["--warn-unreachable", "--follow-imports=silent"]


class ParallelBuild(build_ext):
    """Compiles the C files of one library in parallel, which setuptools does only for separate libraries."""

    def build_extensions(self) -> None:
        compile_files = self.compiler.compile

        def compile_in_parallel(sources: list[str], **options: Any) -> list[str]:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                return list(pool.map(lambda source: compile_files([source], **options)[0], sources))

        self.compiler.compile = compile_in_parallel
        super().build_extensions()


class MypycBuildHook(BuildHookInterface):
    """Compiles the files that match a pattern in `include`, unless their name matches one in `exclude`."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._directory = TemporaryDirectory()
        work = Path(self._directory.name)
        # Relative paths keep the name of the temporary directory out of the libraries, which makes them reproducible.
        for package in self.build_config.packages:
            (work / Path(package).name).symlink_to(Path(self.root, package))
        with chdir(work):
            arguments = [*MYPY_OPTIONS, *self._find_modules()]
            # One library needs less memory than one per module. One C file per module can be compiled in parallel.
            extensions = mypycify(arguments, opt_level="1", debug_level="0", group_name="meshq", multi_file=True)
            distribution = Distribution({"ext_modules": extensions, "cmdclass": {"build_ext": ParallelBuild}})
            distribution.command_options["build_ext"] = {"build_lib": (__file__, "lib")}
            distribution.run_command("build_ext")
        for library in (work / "lib").rglob("*.so"):
            build_data["force_include"][str(library)] = os.path.relpath(library, work / "lib")
        build_data.update(pure_python=False, infer_tag=True)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._directory.cleanup()

    def _find_modules(self) -> list[str]:
        """Return the paths, in the wheel, of the modules to compile."""
        files: set[Path] = set()
        for pattern in self.config["include"]:
            if not (matches := set(Path(self.root).glob(pattern))):
                raise ValueError(f"no module matches {pattern}: correct the build hook's `include` in pyproject.toml")
            files |= {file for file in matches if not any(map(file.match, self.config["exclude"]))}
        return sorted(self.build_config.get_distribution_path(os.path.relpath(file, self.root)) for file in files)
