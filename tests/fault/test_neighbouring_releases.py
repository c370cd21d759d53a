"""Version skew: sidecars of two releases in one mesh, as during an upgrade.

No other release exists yet, so the second one is this checkout's wheel, patched to send unknown fields.
`MESHQ_TEST_RELEASE=FILE` selects another wheel.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.fault.call_paths import both_paths
from tests.fault.deployment import TARGETS, deploy
from tests.support.processes.pods import ROOT, environment, http_request

NEXT_RELEASE_DIR = Path(__file__).parent / "next_release"
LOGGED_EVENT = "payments.settled"
LOGGED_SENDER = str([target.path for target in TARGETS].index(f"/v1/publish/{LOGGED_EVENT}"))
"""The sender whose events are logged."""


@pytest.fixture(scope="module")
def other_release(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment that runs a sidecar of the other release, installed from its wheel."""
    folder = tmp_path_factory.mktemp("release")
    installed = folder / "installed"
    wheel = os.environ.get("MESHQ_TEST_RELEASE", "")
    first = [] if wheel else [NEXT_RELEASE_DIR]
    if not wheel:
        run("hatchling", "build", "--target", "wheel", "--directory", str(folder))
        (wheel,) = map(str, folder.glob("*.whl"))
    run("pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps", "--target", str(installed), wheel)
    path = os.pathsep.join(map(str, [*first, installed]))
    # Otherwise Python looks in the working directory first, and that is this checkout.
    found = {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"}
    where = [sys.executable, "-c", "import meshq, meshq_sidecar; print(meshq.__file__, meshq_sidecar.__file__)"]
    files = subprocess.check_output(where, cwd=ROOT, env=environment(found), text=True).split()
    assert all(Path(file).is_relative_to(installed) for file in files), files
    return found


def run(*module: str) -> None:
    subprocess.run([sys.executable, "-m", *module], cwd=ROOT, check=True)


@pytest.mark.long
@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.parametrize("sender", [True, False], ids=["the other sends", "the other receives"])
@both_paths
def test_adjacent_releases_interoperate_without_message_loss(
    broker_url: str, redis_url: str, tmp_path: Path, other_release: dict[str, str], sender: bool, fast_path: bool
) -> None:
    """Covers calls with and without a response, results, ordered and unordered events, and event log replay."""
    receiving, sending = ({}, other_release) if sender else (other_release, {})
    with deploy(
        broker_url,
        redis_url,
        tmp_path / "mesh",
        shop={"log_events": LOGGED_EVENT},
        environment=receiving,
        shop_environment=sending,
    ) as deployment:
        with deployment.load() as history, deployment.calls(fast_path) as calls:
            history.wait_for_more(200)
        deployment.assert_guarantees(history, duplicates=False)
        assert calls.failed() == []

        subscription = {"event": LOGGED_EVENT, "path": "/again", "mode": "replay", "from": "first"}
        response = http_request(
            deployment.one.sidecar.port,
            "/v1/subscriptions/again",
            "PUT",
            {"Meshq-Api": "1"},
            json.dumps(subscription).encode(),
        )
        assert response.status == 201, response.body
        sent = set(history.order[LOGGED_SENDER])
        assert sent
        deployment.one.sidecar.wait(
            lambda: sent <= {each.headers["x-id"] for each in deployment.one.app.handled("/again")}, "the logged events"
        )
