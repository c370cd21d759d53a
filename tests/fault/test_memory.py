"""A sidecar lives with the memory that its container is given, whatever large bodies come, and loses none of them."""

import json
import resource
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.processes.pods import Answer, Sidecar, ask, mesh
from tests.support.servers.processes import wait_for

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]

GIVEN = 256 * 2**20
"""What examples/kubernetes/pod.yaml gives its sidecar."""
BODY = bytes(4 * 2**20)
EACH = 24
AT_ONCE = 12
DURABLE = {"Prefer": "respond-async"}


@pytest.mark.needs_linux
@pytest.mark.long  # it moves a gigabyte; the harness tests check each limit of MESHQ_MAX_MEMORY
def test_large_bodies_in_all_ways_at_once(broker_url: str, redis_url: str, tmp_path: Path) -> None:
    with mesh(broker_url, redis_url, tmp_path / "mesh") as found:
        pod = found.pod("orders", subscribe="settled:payments.settled@1=/on/settled", retry="2:1s")
        payments = found.sidecar("payments")
        filer = found.sidecar("filer", spool_dir=str(tmp_path / "spool"), ack="spool")
        sidecars = [pod.sidecar, payments, filer]
        pod.app.wait_ready()
        for sidecar in sidecars:
            sidecar.wait_ready()
            # The kernel gives it no more than this. Untouched stacks of threads count too, so it is a little less than it seems.
            resource.prlimit(sidecar.pid, resource.RLIMIT_DATA, (GIVEN, GIVEN))

        def post(sidecar: Sidecar, path: str, **headers: str) -> Answer:
            """Again where there was no room for it, as that answer says; never where it may have been done."""
            while (answer := sidecar.call("orders@1", path, "POST", headers, BODY, timeout=120)).code == "unavailable":
                assert json.loads(answer.body)["retryable"]
            return answer

        ways: list[Callable[[int], Answer]] = [
            lambda number: post(payments, f"/waited/{number}"),
            lambda number: payments.call("orders@1", f"/bytes/{len(BODY)}?{number}", timeout=120),
            lambda number: post(payments, f"/durable/{number}", **DURABLE),
            lambda number: post(filer, f"/spooled/{number}", **DURABLE),
            lambda number: post(payments, f"/status/500?{number}", **DURABLE),
            lambda number: ask(payments.port, "/v1/publish/payments.settled", "POST", None, BODY, timeout=120),
        ]
        with ThreadPoolExecutor(AT_ONCE) as threads:
            asked = [(way, threads.submit(ways[way], number)) for number in range(EACH) for way in range(len(ways))]
            answers = [(way, answer.result()) for way, answer in asked]
        assert [answer.code for way, answer in answers if way < 2] == [""] * 2 * EACH
        assert {len(answer.body) for way, answer in answers if way < 2} == {len(BODY)}
        assert {answer.status for way, answer in answers if way >= 2} == {202}

        def begun() -> dict[str, int]:
            paths = [record.path for record in pod.app.handled()]
            kinds = ("/waited/", "/durable/", "/spooled/", "/status/500?")
            return {kind: len({path for path in paths if path.startswith(kind)}) for kind in kinds}

        wait_for(lambda: set(begun().values()) == {EACH}, 120, "all messages at the app")
        wait_for(lambda: len(pod.app.handled("/on/settled")) >= EACH, 120, "all events at the app")
        wait_for(lambda: pod.sidecar.metric("dead_lettered_total") >= EACH, 120, "the dead letters")
        assert all(sidecar.running for sidecar in sidecars)
        peaks = {sidecar.service: sidecar.peak() // 2**20 for sidecar in sidecars}
        assert max(peaks.values()) * 2**20 < GIVEN, peaks
