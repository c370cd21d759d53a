"""Controls the wall clock of one process with libfaketime."""

from pathlib import Path

from tests.support.servers.requirements import MissingRequirementError


def find_library() -> str | None:
    """The shared library; None where it is not installed."""
    paths = sorted(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"))
    return str(paths[0]) if paths else None


class SteppedClock:
    """The environment of a process whose wall clock can be stepped while it runs; its monotonic clock stays the machine's."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.step(0)

    @property
    def environment(self) -> dict[str, str]:
        """Raises MissingRequirementError."""
        preload = find_library()
        if preload is None:
            raise MissingRequirementError("needs libfaketime (on Debian: apt-get install libfaketime)")
        return {
            "LD_PRELOAD": preload,
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def step(self, seconds: int) -> None:
        """Set the clock's offset from the machine's clock."""
        self._file.write_text(f"{seconds:+d}\n")
