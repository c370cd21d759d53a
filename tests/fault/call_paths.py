"""Runs a fault test once for each path of request-reply calls: the shared queue and the fast path."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from meshq.core.registry.route_policy import Policy
from tests.support.processes.pods import ProcessMesh, SidecarProcess
from tests.support.registries import put_policies

both_paths = pytest.mark.parametrize("fast_path", [False, True], ids=["shared queue", "fast path"])


def wait_for_call_path(caller: SidecarProcess, service: str, fast_path: bool) -> None:
    """Call `service` until calls take that path. An instance that has just begun to consume returns direct calls."""

    def takes_path() -> bool:
        sent, fallbacks = caller.metric("fast_path_sent_total"), caller.metric("fast_path_fallbacks_total")
        return (
            caller.call(service, "/warm-up").status == 200
            and (caller.metric("fast_path_sent_total") > sent) == fast_path
            and caller.metric("fast_path_fallbacks_total") == fallbacks
        )

    caller.wait(takes_path, f"a call to {service} with fastPath: {fast_path}")


@contextmanager
def call_path(mesh: ProcessMesh, caller: SidecarProcess, service: str, fast_path: bool) -> Iterator[None]:
    """Select the path of the calls to `service`, and assert that calls in the `with` block have taken it."""
    put_policies(mesh.registry_url, "default", Policy(service, fast_path=fast_path))
    wait_for_call_path(caller, service, fast_path)
    count = caller.metric("fast_path_sent_total")
    yield
    assert (caller.metric("fast_path_sent_total") > count) == fast_path
