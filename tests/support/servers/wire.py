"""The network of one process on loopback, to be cut: what it sends is recognised by a group of its own, the connections that
it takes part in by a mark on them, so both directions of each are dropped and everybody else's are left alone."""

import os
import shutil
import subprocess

from tests.support.servers.requirements import require_program, require_root

FIRST_GROUP_ID = 60_000
"""Group ids that nobody has."""


class ProcessFirewall:
    """Of a process that is started by `command_prefix` and what follows it. `number` is this wire's own, below 100,000."""

    def __init__(self, number: int) -> None:
        self._group = str(FIRST_GROUP_ID + number)
        self._blocking = False

    @property
    def command_prefix(self) -> list[str]:
        """What a command has to begin with; [] where that is not possible, and neither is `block` then."""
        setpriv = shutil.which("setpriv")
        if setpriv is None or os.geteuid() != 0:
            return []
        # A change of the group takes away the signal that ends it with its parent: set it anew.
        return [setpriv, "--regid", self._group, "--clear-groups", "--pdeathsig", "KILL", "--"]

    def block(self) -> None:
        """Raises MissingRequirementError."""
        require_root()
        require_program("setpriv")
        require_program("iptables")
        self._blocking = True
        for rule in self._rules():
            _iptables("--insert", *rule)

    def unblock(self) -> None:
        if self._blocking:
            for rule in self._rules():
                _iptables("--delete", *rule)
            self._blocking = False

    def _rules(self) -> tuple[tuple[str, ...], ...]:
        owner_match = ("-m", "owner", "--gid-owner", self._group)
        return (
            ("INPUT", "-i", "lo", "-m", "connmark", "--mark", self._group, "-j", "DROP"),
            ("OUTPUT", "-o", "lo", *owner_match, "-j", "CONNMARK", "--set-mark", self._group),
        )


def _iptables(*arguments: str) -> None:
    subprocess.run(["iptables", "--wait", *arguments], check=True, capture_output=True)
