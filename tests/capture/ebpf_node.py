"""A node with an eBPF data plane. Its programs are attached only to cgroups that it creates."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv6Address
from itertools import cycle
from pathlib import Path
from uuid import uuid4

from meshq.kube.ebpf import libbpf
from meshq.kube.ebpf.programs import CapturePrograms
from tests.capture.network import IPV4, TIMEOUT_SECONDS, Addresses, Host, Node, get_own_cgroup
from tests.support import ROOT
from tests.support.servers.processes import wait_for
from tests.support.servers.requirements import LIBBPF_HEADER, MissingRequirementError, require_program

ADDRESS_BYTES = 16


class EbpfNode(Node):
    """Translates cluster IPs only in `connect`, and has meshq's capture programs attached.

    Its pods take turns at the three QoS classes, whose cgroups have different depths.
    """

    def __init__(self, folder: Path, addresses: Addresses = IPV4) -> None:
        require_program("clang")
        if not LIBBPF_HEADER.exists():
            raise MissingRequirementError("needs libbpf (on Debian: apt-get install libbpf-dev)")
        own_cgroup = get_own_cgroup()
        super().__init__(folder, addresses)
        try:
            self._start(own_cgroup)
        except BaseException:
            self.close()
            raise

    def _start(self, own_cgroup: Path) -> None:
        self.root_cgroup = self.enter_context(_temporary_cgroup(own_cgroup / f"meshq-test-{os.getpid()}-{self.pid}"))
        self.pods_cgroup = self.root_cgroup / "kubepods"
        qos_cgroups = [self.pods_cgroup, self.pods_cgroup / "burstable", self.pods_cgroup / "besteffort"]
        for cgroup in qos_cgroups:
            cgroup.mkdir()
        self._qos_cgroups = cycle(qos_cgroups)

        self.bpf_mount = self.folder / "bpf"
        self.bpf_mount.mkdir()
        subprocess.run(["mount", "-t", "bpf", "bpf", self.bpf_mount], check=True)
        self.callback(subprocess.run, ["umount", "--lazy", self.bpf_mount], check=True)
        with libbpf.load_object(self.compile("tests/capture/balancer.bpf.c"), self.bpf_mount) as balancer:
            for program in balancer.programs:
                libbpf.attach(program, self.root_cgroup, self.bpf_mount / program.name)
        self._services = libbpf.HashMap(self.bpf_mount / "services", ADDRESS_BYTES, ADDRESS_BYTES)

        self.object_file = self.compile("sidecar/capture.bpf.c")
        self.programs = CapturePrograms(self.pods_cgroup, self.bpf_mount)
        self.programs.attach(self.object_file)

    def compile(self, source: str) -> Path:
        object_file = self.folder / Path(source).with_suffix(".o").name
        subprocess.run([ROOT / "sidecar/compile-bpf", ROOT / source, object_file], check=True)
        return object_file

    def uninstall(self) -> None:
        asyncio.run(self.programs.detach())

    def create_container_cgroup(self) -> Path:
        cgroup = next(self._qos_cgroups) / f"pod{uuid4()}" / "container"
        cgroup.mkdir(parents=True)
        return cgroup

    def set_backend(self, cluster_ip: str, pod: Host | None) -> None:
        self._services.put(_pack(cluster_ip), _pack("::" if pod is None else pod.ip))


def _pack(ip: str) -> bytes:
    return IPv6Address(ip if ":" in ip else f"::ffff:{ip}").packed


@contextmanager
def _temporary_cgroup(cgroup: Path) -> Iterator[Path]:
    cgroup.mkdir()
    try:
        yield cgroup
    finally:
        remove_cgroup(cgroup)


def remove_cgroup(cgroup: Path) -> None:
    """Remove a cgroup and its descendants, once their killed processes have exited."""
    events = cgroup / "cgroup.events"
    wait_for(lambda: "populated 0" in events.read_text(), TIMEOUT_SECONDS, f"{cgroup} to be empty")
    for folder, _, _ in os.walk(cgroup, topdown=False):
        Path(folder).rmdir()
