"""Makes Python import meshq from the directory of this file, whatever comes first on `sys.path`.

The Makefile copies it into the site-packages of build/compiled, and a .pth file imports it at every start. Tests and
benchmarks run with the repository on their path, so they and their subprocesses would otherwise import the source.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder


class InstalledPackageFinder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [os.path.dirname(__file__)]) if name in ("meshq", "meshq_sidecar") else None


sys.meta_path.insert(0, InstalledPackageFinder)
