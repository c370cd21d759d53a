"""A real Prometheus that scrapes a running mesh takes every alert rule and every question of the Grafana dashboards."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.support.monitoring import FOLDER, questions
from tests.support.processes.cli import until
from tests.support.processes.dev_mesh import ask, echo, free_ports, running, write_mesh
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port, listening
from tests.support.servers.requirements import require_program


@contextmanager
def prometheus(folder: Path, *targets: str) -> Iterator[str]:
    """Its URL, once it answers."""
    program = require_program("prometheus")
    every = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    scraped = [{"job_name": "meshq", "static_configs": [{"targets": targets}]}]
    config = {"global": every, "rule_files": [str(FOLDER / "alerts.yaml")], "scrape_configs": scraped}
    (folder / "prometheus.yaml").write_text(json.dumps(config))  # JSON is YAML
    port = free_port()
    files = [f"--config.file={folder}/prometheus.yaml", f"--storage.tsdb.path={folder}/prometheus"]
    server = ServerProcess([program, *files, f"--web.listen-address={LOOPBACK}:{port}"], folder / "prometheus.log")
    server.start()
    url = f"http://{LOOPBACK}:{port}"
    try:
        until(lambda: listening(port) and ask(url, "GET", "/-/ready").status == 200)
        yield url
    finally:
        server.stop()


@pytest.mark.long
def test_what_alerts_and_dashboards_ask_has_an_answer(tmp_path: Path) -> None:
    first = free_ports()
    write_mesh(tmp_path / "mesh", echo("orders", first), echo("shop", first + 10))
    admin = [f"{LOOPBACK}:{first + 1}", f"{LOOPBACK}:{first + 11}"]
    with running(tmp_path / "mesh", "--control-port", "0") as dev, prometheus(tmp_path, *admin) as url:

        def answer(question: str) -> dict[str, Any]:
            return dict(ask(url, "GET", f"/api/v1/query?{urlencode({'query': question})}").body)

        dev.wait_for("all 2 apps are ready")
        assert ask(f"http://{LOOPBACK}:{first + 10}", "GET", "/v1/call/orders/a").status == 200
        until(lambda: answer('meshq_outbound_requests_total{service="orders"}')["data"]["result"])
        for where, question in questions().items():
            asked = re.sub(r"^label_values\((.*), \w+\)$", r"\1", question).replace("$service", "orders")
            said = answer(asked)
            assert said["status"] == "success", (where, said)

        def health() -> set[str]:
            groups = ask(url, "GET", "/api/v1/rules").body["data"]["groups"]
            return {rule["health"] for group in groups for rule in group["rules"]}

        until(lambda: "unknown" not in health())  # each was evaluated
        assert health() == {"ok"}
