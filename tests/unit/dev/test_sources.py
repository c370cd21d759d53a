"""Which apps `meshq dev --reload` restarts when a file changes."""

import pytest

from meshq.dev.meshfile import parse_mesh_file
from meshq.dev.plan import PlannedReplica, make_plan
from meshq.dev.sources import find_affected_apps

MESH = """
apps:
  - {service: orders, version: 1.0.0, command: python3 orders.py --log orders.log}
  - {service: api, version: 1.0.0, command: "uvicorn api.main:app"}
  - {service: billing, version: 1.0.0, command: node billing.mjs}
  - {service: ocr, version: 1.0.0, command: python3 ocr/main.py}
  - {service: llm, version: 1.0.0, command: python3 llm/main.py}
  - {service: web, version: 1.0.0, command: ./server, directory: web}
  - {service: pages, version: 1.0.0, command: serve, directory: pages, watch: ["**/*.html", ../assets]}
"""
FILES = {
    "orders.py": "import models",
    "models.py": "def (",
    "api/main.py": "from . import views",
    "api/views.py": "from models import Order",
    "billing.mjs": "import { serve } from './serve.mjs'",
    "ocr/main.py": "",
    "llm/main.py": "",
    "env/pyvenv.cfg": "",
}


@pytest.fixture(scope="module")
def apps(tmp_path_factory: pytest.TempPathFactory) -> tuple[PlannedReplica, ...]:
    directory = tmp_path_factory.mktemp("project")
    for name, text in FILES.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    return make_plan(parse_mesh_file(MESH), directory, {}, 0, lambda preferred, taken: preferred).replicas


@pytest.mark.parametrize(
    ("name", "services"),
    [
        ("orders.py", "orders"),
        ("models.py", "orders api"),
        ("api/views.py", "api"),
        ("serve.mjs", "billing"),
        ("plugin.py", "orders api billing"),  # no app is known to import it
        ("ocr/plugin.py", "orders api billing ocr"),
        ("pages/render.py", ""),
        ("web/main.go", "web"),
        ("web/server", "web"),
        ("pages/index.html", "pages"),
        ("assets/logo.png", "pages"),
        ("orders.log", ""),
        ("test_orders.py", ""),
        ("build/orders.py", ""),
        (".cache/module.py", ""),
        ("env/lib/module.py", ""),
        ("web/node_modules/module.js", ""),
    ],
)
def test_changed_file_affects_only_the_apps_that_use_it(
    apps: tuple[PlannedReplica, ...], name: str, services: str
) -> None:
    file = apps[0].directory / name
    indexes = find_affected_apps(apps, [file]).get(file, ())
    assert [apps[index].app.service for index in sorted(indexes)] == services.split()
