"""Uses the mesh, forks, and uses it in both processes: `python -m tests.fault.sdk.fork SCENARIO URL RUN`."""

import asyncio
import os
import sys
import warnings
from collections.abc import Callable

from meshq import Mesh, SyncMesh

# Python warns about this, but it is exactly the case under test.
warnings.filterwarnings("ignore", "This process .* is multi-threaded, use of fork", DeprecationWarning)


def log(text: object) -> None:
    print(text, flush=True)


def run_in_child(work: Callable[[], None]) -> int:
    """Run `work` in a forked child and return the child's PID."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            work()
            code = 0
        finally:
            os._exit(code)
    return child


def wait_for_child(child: int) -> None:
    log(f"child ended with {os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])}")


def fork_with_sync_mesh(url: str) -> None:
    mesh = SyncMesh(url)
    log(f"parent {mesh.call('orders', '/items/1')['id']}")

    def work() -> None:
        log(f"child {mesh.call('orders', '/items/2')['id']}")
        mesh.close()

    wait_for_child(run_in_child(work))
    log(f"parent {mesh.call('orders', '/items/3')['id']}")
    mesh.close()


async def fork_in_a_loop(url: str) -> None:
    mesh = Mesh(url)
    log(f"parent {(await mesh.call('orders', '/items/1'))['id']}")

    async def use() -> None:
        log(f"child {(await mesh.call('orders', '/items/2'))['id']}")

    wait_for_child(run_in_child(lambda: asyncio.run(use())))
    log(f"parent {(await mesh.call('orders', '/items/3'))['id']}")


async def fork_during_call(url: str, run: str) -> None:
    """Make a call in the child while the parent is waiting for a response."""
    mesh = Mesh(url)
    log(f"parent {(await mesh.call('orders', '/items/1'))['id']}")
    held = asyncio.ensure_future(mesh.call("orders", f"POST /held/{run}", timeout=30))
    await mesh.services()  # sent after the call, so the call is in flight

    async def use() -> None:
        assert await mesh.call("orders", f"POST /held/{run}", timeout=30) == "released"
        log("child 2")

    child = run_in_child(lambda: asyncio.run(use()))
    assert await held == "released"
    await asyncio.to_thread(wait_for_child, child)
    log(f"parent {(await mesh.call('orders', '/items/3'))['id']}")


if __name__ == "__main__":
    scenario, url, run = sys.argv[1:]
    if scenario == "blocking":
        fork_with_sync_mesh(url)
    elif scenario == "async":
        asyncio.run(fork_in_a_loop(url))
    else:
        asyncio.run(fork_during_call(url, run))
