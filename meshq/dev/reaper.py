"""A watchdog process that kills the apps if `meshq dev` dies.

It reads `+<group>` from stdin when a process group starts, and `-<group>` when it exits. At end of input, it kills the
remaining groups.

A pipe is used because it closes however `meshq dev` dies, on every platform. Process groups are used because they
include children that PR_SET_PDEATHSIG misses. For a fast start, this file is run by path, without the package, and uses
only the standard library.
"""

import contextlib
import os
import signal
import sys
import time

GRACE_SECONDS = 1.0
"""Seconds between SIGTERM and SIGKILL."""


def main() -> None:
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    groups: set[int] = set()
    for line in sys.stdin:
        group = int(line[1:])
        if line[0] == "+":
            groups.add(group)
        else:
            groups.discard(group)
    for group in groups:
        signal_group(group, signal.SIGTERM)
    if groups:
        time.sleep(GRACE_SECONDS)
    for group in groups:
        signal_group(group, signal.SIGKILL)


def signal_group(group: int, signum: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, signum)


if __name__ == "__main__":
    main()
