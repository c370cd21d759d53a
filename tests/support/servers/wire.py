"""Simulates a network partition for one process, and a Kubernetes Service, on loopback.

The process's packets are identified by a dedicated group id, and its connections by a connection mark. Both directions
of those connections are dropped, and other processes are unaffected.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from tests.support.servers.requirements import require_program, require_root

FIRST_GROUP_ID = 60_000
"""The start of a range of unused group ids."""


class ProcessFirewall:
    """The firewall rules of a process started with `command_prefix`. `number` must be unique and below 100,000."""

    def __init__(self, number: int) -> None:
        self._group = str(FIRST_GROUP_ID + number)
        self._blocking = False

    @property
    def command_prefix(self) -> list[str]:
        """The prefix for the process's command. Empty if unsupported, in which case `block` is unavailable too."""
        setpriv = shutil.which("setpriv")
        if setpriv is None or os.geteuid() != 0:
            return []
        # Changing the group clears the parent-death signal, so set it again.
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


@contextmanager
def random_load_balancer(port: int, backend_ports: Sequence[int]) -> Iterator[None]:
    """Send each new connection to `port` to a random backend, even a dead one, as kube-proxy does.

    In nested blocks, the innermost backends apply. Raises MissingRequirementError.
    """
    require_root()
    require_program("iptables")
    with ExitStack() as stack:
        for count, backend_port in enumerate(backend_ports, 1):
            rule = (
                f"OUTPUT -t nat -o lo -p tcp --dport {port} -m statistic --mode random --probability {1 / count} "
                f"-j REDIRECT --to-ports {backend_port}"
            ).split()
            _iptables("--insert", *rule)
            stack.callback(_iptables, "--delete", *rule)
        yield


def _iptables(*arguments: str) -> None:
    subprocess.run(["iptables", "--wait", *arguments], check=True, capture_output=True)
