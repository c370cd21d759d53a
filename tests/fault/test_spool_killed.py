"""kill -9 of a process that writes its spool, again and again: what it acknowledged is there for the next one."""

import random
import subprocess
import sys
from pathlib import Path

from meshq.adapters.spool.disk import DiskSpool
from tests.support import ROOT
from tests.support.spools import record_numbers, run_with_spool, take_all

SEED = 1
KILLS = 4


def _run_and_kill(directory: Path, first: int, lines: int) -> tuple[set[int], set[int]]:
    """(acknowledged, removed) by a process that was killed after it had written so many lines, or a few more."""
    command = [sys.executable, "-m", "tests.fault.spool_process", str(directory), str(first)]
    added, removed = set[int](), set[int]()
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT) as running:
        assert running.stdout is not None
        for count, line in enumerate(running.stdout):
            if count == lines:
                running.kill()
            if not line.endswith(b"\n"):
                break  # its last word was cut off
            (added if line.startswith(b"+") else removed).add(int(line[1:]))
    return added, removed


def test_acknowledged_spool_records_survive_repeated_sigkill(tmp_path: Path) -> None:
    rng = random.Random(SEED)
    waiting: list[int] = []
    """What the last look found, in order."""
    first = 0
    for kill in range(KILLS):
        added, removed = _run_and_kill(tmp_path, first, rng.randint(1, 1500))
        assert added or removed, "it was killed before it had done anything"
        context = f"kill {kill} of seed {SEED}"

        async def read_spool(spool: DiskSpool) -> list[int]:
            assert spool.lost_count == 0
            return record_numbers(take_all(spool))

        found = run_with_spool(tmp_path, read_spool)
        assert found == sorted(set(found)), context
        missing = (set(waiting) | added) - removed - set(found)
        assert not missing, f"{context}: {sorted(missing)[:10]} were acknowledged and are gone"
        # What was being written may be there; what was removed last may come again; nothing else.
        unexpected = [n for n in found if n not in added and n not in waiting and n < first]
        assert not unexpected, f"{context}: {unexpected[:10]} were never appended or were gone"
        again = [n for n in found if n in removed]
        assert again == sorted(removed)[len(removed) - len(again) :], f"{context}: only the last may come again"
        waiting = found
        first = max([first, *added, *removed, *found]) + 1
