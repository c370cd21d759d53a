"""Cuts and blocks the peer connections of sidecar processes with firewall rules, which needs root."""

import random
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.support.processes.pods import SidecarProcess
from tests.support.servers.requirements import require_program, require_root

PEER_MARKS = [pytest.mark.long, pytest.mark.peers]
PEER_FAULTS = {
    "cut": "tcp dport @ports reject with tcp reset; tcp sport @ports tcp flags & rst == 0 reject with tcp reset",
    "blocked": "tcp dport @ports drop; tcp sport @ports drop",
    "calls blocked": "tcp dport @ports drop",
    "replies blocked": "tcp sport @ports drop",
}
"""The nftables rules of each fault."""


def count_peer_messages(sidecar: SidecarProcess, direction: str) -> float:
    return sidecar.metric("peer_messages_total", direction=direction)


def wait_for_peer_connection(caller: SidecarProcess, service: str) -> None:
    """Call `service` until several calls in a row and their replies have bypassed the broker."""

    def bypasses_broker() -> bool:
        counts = {direction: count_peer_messages(caller, direction) for direction in ("sent", "received")}
        responses = [caller.call(service, "/warm-up") for _ in range(5)]
        return all(
            count_peer_messages(caller, direction) >= count + len(responses) for direction, count in counts.items()
        )

    caller.wait(bypasses_broker, f"a peer connection to {service}")


@contextmanager
def peer_fault(instances: Sequence[SidecarProcess], name: str) -> Iterator[None]:
    """Apply one of `PEER_FAULTS` to the connections that `instances` accept."""
    require_root()
    nft = require_program("nft")
    table = f"table inet meshq_test_{instances[0].peer_port}"
    ports = ", ".join(str(instance.peer_port) for instance in instances)
    ruleset = f"""{table} {{
        set ports {{ type inet_service; elements = {{ {ports} }}; }}
        chain input {{ type filter hook input priority 0; iif != lo accept; {PEER_FAULTS[name]}; }}
    }}"""
    subprocess.run([nft, ruleset], check=True)
    since = time.monotonic()
    try:
        yield
    finally:
        subprocess.run([nft, f"delete {table}"], check=True)
        print(f"peer fault: {since:.1f} to {time.monotonic():.1f}: {name}")


@contextmanager
def random_peer_faults(
    instances: Sequence[SidecarProcess], *, is_enabled: bool = True, seed: int | None = None
) -> Iterator[None]:
    """Inject faults during the `with` block. The first comes almost at once, and callers can reconnect between two."""
    rng = random.Random(seed)
    stopped = threading.Event()

    def inject() -> None:
        stopped.wait(rng.uniform(0, 0.3))
        while is_enabled and not stopped.is_set():
            with peer_fault(instances, rng.choice(list(PEER_FAULTS))):
                stopped.wait(rng.uniform(0.5, 5))  # a connection survives the shorter blocks
            stopped.wait(rng.uniform(10, 30))

    with ThreadPoolExecutor(1) as threads:
        injection = threads.submit(inject)
        try:
            yield
        finally:
            stopped.set()
        injection.result()
