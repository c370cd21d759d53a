"""Uses Linux namespaces to give a test process its own network and resolver, like a pod."""

import fcntl
import os
import socket
import struct
import subprocess
from pathlib import Path

from tests.support.processes.pods import ROOT, environment
from tests.support.servers.requirements import MissingRequirementError, require_linux, require_program

SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP = 0x8913, 0x8914, 1


def in_namespaces(*command: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
    """Run a command in its own network and mount namespaces. No process that it starts outlives it."""
    require_linux()
    require_program("ip")
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    isolation = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    unshare = [require_program("unshare"), *as_root, *isolation, "--"]
    # Ubuntu and most containers forbid unprivileged namespaces, or the use of capabilities in them.
    if subprocess.run([*unshare, "ip", "link", "set", "lo", "up"], capture_output=True, check=False).returncode:
        raise MissingRequirementError(
            "needs permission to create Linux namespaces (root, or unprivileged user namespaces)"
        )
    return subprocess.run(
        [*unshare, *command],
        capture_output=True, text=True, check=False, timeout=timeout, cwd=ROOT, env=environment({}),
    )  # fmt: skip


def enter(folder: Path, resolv_conf: str) -> None:
    """Set up a process started by `in_namespaces`: bring up loopback, and make the resolver use `resolv_conf`."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        request = struct.pack("16sh14x", b"lo", 0)
        flags = struct.unpack("16sh14x", fcntl.ioctl(any_socket, SIOCGIFFLAGS, request))[1]
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", flags | IFF_UP))
    (folder / "resolv.conf").write_text(resolv_conf)
    subprocess.run(["mount", "--bind", folder / "resolv.conf", "/etc/resolv.conf"], check=True)
