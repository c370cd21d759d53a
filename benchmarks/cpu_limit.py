"""Confines a process with a cgroup, as a container's CPU limit does. It needs root."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
PERIOD_MICROSECONDS = 100_000
"""The default of the kernel and of Kubernetes."""


def _find_controller() -> tuple[Path, str]:
    """Return the root of the CPU controller, and the name of a group's quota file."""
    version_1 = CGROUPS / "cpu"
    return (version_1, "cpu.cfs_quota_us") if (version_1 / "cpu.cfs_quota_us").exists() else (CGROUPS, "cpu.max")


def can_limit_cpu() -> bool:
    root, _ = _find_controller()
    return os.access(root / "cgroup.procs", os.W_OK)


@contextmanager
def limit_cpu(pid: int, millicores: int) -> Iterator[None]:
    """Confine a process during the block. It then moves to the root group."""
    root, quota_file = _find_controller()
    group = root / f"meshq-bench-{secrets.token_hex(4)}"
    group.mkdir()
    try:
        (group / quota_file).write_text(str(PERIOD_MICROSECONDS * millicores // 1000))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with suppress(ProcessLookupError):
            (root / "cgroup.procs").write_text(str(pid))
        group.rmdir()
