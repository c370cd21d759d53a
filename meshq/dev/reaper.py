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

KILL_GRACE_SECONDS = 1.0
"""Seconds between SIGTERM and SIGKILL."""


def main() -> None:
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    process_group_ids: set[int] = set()
    for line in sys.stdin:
        process_group_id = int(line[1:])
        if line[0] == "+":
            process_group_ids.add(process_group_id)
        else:
            process_group_ids.discard(process_group_id)
    for process_group_id in process_group_ids:
        signal_process_group(process_group_id, signal.SIGTERM)
    if process_group_ids:
        time.sleep(KILL_GRACE_SECONDS)
    for process_group_id in process_group_ids:
        signal_process_group(process_group_id, signal.SIGKILL)


def signal_process_group(process_group_id: int, signum: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process_group_id, signum)


if __name__ == "__main__":
    main()
