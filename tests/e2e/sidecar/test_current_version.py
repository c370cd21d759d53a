"""The calls that name no version, while majors come and go: on real servers, with the processes of a mesh."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.pods import ProcessMesh, Sidecar, ask, mesh

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]


@pytest.fixture
def world(broker_url: str, redis_url: str, tmp_path: Path) -> Iterator[ProcessMesh]:
    with mesh(broker_url, redis_url, tmp_path / "mesh") as found:
        yield found


def majors(caller: Sidecar, count: int) -> set[str]:
    """Those that served so many calls."""
    answers = [caller.call("orders", f"/{number}") for number in range(count)]
    assert {answer.status for answer in answers} == {200}
    return {answer.headers["Meshq-Served-By"].split("/")[1][0] for answer in answers}


def wait_for_ready(caller: Sidecar, *versions: str) -> None:
    def there() -> bool:
        found = json.loads(ask(caller.port, "/v1/services/orders").body)
        return {row["version"] for row in found["versions"] if row["ready"]} == set(versions)

    caller.wait(there, f"orders {', '.join(versions)}")


@pytest.mark.long
def test_a_new_major_takes_over_when_the_old_one_has_ended(world: ProcessMesh) -> None:
    old = world.pod("orders", service_version="1.0.0")
    shop = world.sidecar("shop")
    old.sidecar.wait_ready()
    shop.wait_ready()
    assert majors(shop, 5) == {"1"}
    new = world.pod("orders", service_version="2.0.0")
    new.sidecar.wait_ready()
    wait_for_ready(shop, "1.0.0", "2.0.0")
    assert majors(shop, 20) == {"1"}, "it broke its callers by merely starting"
    old.sidecar.terminate()
    served = [majors(shop, 1) for _ in range(50)]
    assert served[-1] == {"2"}
    old.sidecar.wait_exit()
    again = world.pod("orders", service_version="1.0.0")
    again.sidecar.wait_ready()
    wait_for_ready(shop, "1.0.0", "2.0.0")
    assert majors(shop, 20) == {"2"}


def test_majors_of_one_deployment_share_the_calls_while_they_replace_each_other(world: ProcessMesh) -> None:
    shop = world.sidecar("shop")
    pods = [world.pod("orders", service_version=version, workload="orders") for version in ("1.0.0", "2.0.0")]
    for sidecar in (shop, *(pod.sidecar for pod in pods)):
        sidecar.wait_ready()
    wait_for_ready(shop, "1.0.0", "2.0.0")
    assert majors(shop, 60) == {"1", "2"}
    pods[1].sidecar.stop()
    assert majors(shop, 20) == {"1"}, "rolled back"
