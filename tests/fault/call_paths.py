"""Runs a fault test once for each path of request-reply calls: the shared queue and the fast path."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from meshq.core.registry.route_policy import Policy
from tests.support.processes.pods import ProcessMesh, SidecarProcess
from tests.support.registries import put_policies

both_paths = pytest.mark.parametrize("fast_path", [False, True], ids=["shared queue", "fast path"])


def enable_fast_path(mesh: ProcessMesh, service: str) -> None:
    put_policies(mesh.registry_url, "default", Policy(service, fast_path=True))


def wait_for_fast_path(caller: SidecarProcess, service: str) -> None:
    """Call `service` until the fast path is in use. An instance that has just begun to consume returns such calls."""

    def is_served_directly() -> bool:
        sent, fallbacks = caller.metric("fast_path_sent_total"), caller.metric("fast_path_fallbacks_total")
        return (
            caller.call(service, "/warm-up").status == 200
            and caller.metric("fast_path_sent_total") > sent
            and caller.metric("fast_path_fallbacks_total") == fallbacks
        )

    caller.wait(is_served_directly, f"a fast-path call to {service}")


@contextmanager
def call_path(mesh: ProcessMesh, caller: SidecarProcess, service: str, fast_path: bool) -> Iterator[None]:
    """Select the path of the calls to `service`, and assert that calls in the `with` block have taken it."""
    if fast_path:
        enable_fast_path(mesh, service)
        wait_for_fast_path(caller, service)
    count = caller.metric("fast_path_sent_total")
    yield
    assert (caller.metric("fast_path_sent_total") > count) == fast_path
