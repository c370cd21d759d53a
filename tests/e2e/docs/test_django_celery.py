"""Runs examples/django-celery with Django, a Celery client and RabbitMQ."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.dev_mesh import ROOT, WAIT_TIMEOUT_SECONDS, environment, http_request
from tests.support.processes.example_mesh import EXAMPLES, running_example
from tests.support.servers.requirements import MissingRequirementError

pytestmark = pytest.mark.long

CELERY_PACKAGES = ROOT / "build" / "migration" / "celery"
CLIENT = """
from datetime import date
from decimal import Decimal
from uuid import UUID
from tasks import charge, invoice

print(invoice.delay(UUID(int=7), Decimal("2.20"), ordered_on=date(2027, 1, 1)).get())
print(charge.apply_async([2], expires=600).get())
print(repr(charge.delay(failures=3).get(propagate=False)))
"""


def test_view_runs_tasks_with_their_types_retries_and_exceptions(broker_url: str, tmp_path: Path) -> None:
    if not CELERY_PACKAGES.exists():
        raise MissingRequirementError("needs Celery (make build/migration/celery)")
    env = {"CELERY_BROKER_URL": broker_url, "PYTHONPATH": f"{environment()['PYTHONPATH']}{os.pathsep}{CELERY_PACKAGES}"}

    def use_broker(folder: Path) -> None:
        file = folder / "mesh.yaml"
        file.write_text(file.read_text().replace("amqp://localhost", broker_url))

    def run_client(code: str) -> str:
        return subprocess.check_output(
            [sys.executable, "-c", code],
            cwd=EXAMPLES / "django-celery",
            env=environment(**env),
            text=True,
            timeout=WAIT_TIMEOUT_SECONDS,
        )

    run_client("import tasks; tasks.charge.delay(failures=0)")  # creates the queue
    with running_example("django-celery", tmp_path / "examples", change=use_broker, **env) as example:
        assert run_client(CLIENT).splitlines() == [
            "{'reference': '00000007', 'deposit': Decimal('1.10'), 'due_on': datetime.date(2027, 1, 31)}",
            "2",
            "ConnectionError('the bank is unreachable')",
        ]
        example.dev.wait_for("dead.letter")
        assert http_request(example.app_urls["billing"], "POST", "/tasks/tasks.charge").status == 403
