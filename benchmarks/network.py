"""A network namespace in which one sidecar captures calls, with the rules that injection installs in a pod."""

import os
import subprocess
import sys
from collections.abc import Sequence

from meshq import backends
from meshq.core.names import qualify
from meshq.core.registry.capture import CaptureCaller, CaptureTable, ServicePort, get_table_prefix
from meshq.runtime.clock import SystemClock
from tests.support import ROOT

NAMESPACE = "bench"
"""The Kubernetes namespace of the sidecars that send and serve captured calls."""
POD = "pod-0"
APP_HOST_VARIABLE = "BENCH_APP_HOST"
"""The address on which the apps listen. It is set only inside the network namespace."""


def enter_network_namespace() -> None:
    """Restart this program in a new network namespace, in which every cluster IP leads to the apps."""
    if APP_HOST_VARIABLE not in os.environ:
        user_namespace = [] if os.geteuid() == 0 else ["--map-root-user"]
        command = ["unshare", "--net", *user_namespace, sys.executable, *sys.orig_argv[1:]]
        os.execvpe(command[0], command, {**os.environ, APP_HOST_VARIABLE: "0.0.0.0"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "address", "add", "10.96.0.1/24", "dev", "lo"], check=True)
    subprocess.run(["nft", "--file", str(ROOT / "sidecar" / "capture.nft")], check=True)


def build_service_port(name: str, port: int, number: int) -> ServicePort:
    """Return the `number`-th Kubernetes Service. It selects the one pod of the mesh service `name`."""
    return ServicePort(
        name=name,
        port=port,
        service=qualify(name, NAMESPACE),
        addresses=(f"10.96.0.{10 + number}",),
        selector=(("app", name),),
        target_port=str(port),
        ready=frozenset({POD}),
    )


async def write_capture_table(registry_url: str, caller: str, ports: Sequence[ServicePort]) -> None:
    """Publish the Services for a calling service, as the controller does."""
    table = CaptureTable(ports=tuple(ports), callers=(CaptureCaller(service=qualify(caller, NAMESPACE)),))
    registry = backends.create_registry(registry_url, "default", SystemClock())
    try:
        await registry.put_capture_table(get_table_prefix("a") + NAMESPACE, table)
    finally:
        await registry.close()
