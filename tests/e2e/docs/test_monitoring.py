"""A real Prometheus that scrapes a running mesh accepts every alert rule and every Grafana dashboard query."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.support.monitoring import MONITORING_DIR, load_queries
from tests.support.processes.cli import until
from tests.support.processes.dev_mesh import echo_app, free_port_block, http_request, running_dev, write_mesh
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port, is_listening
from tests.support.servers.requirements import require_program


@contextmanager
def prometheus(folder: Path, *targets: str) -> Iterator[str]:
    """Start Prometheus, and yield its URL once it responds."""
    program = require_program("prometheus")
    intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    scraped = [{"job_name": "meshq", "static_configs": [{"targets": targets}]}]
    config = {"global": intervals, "rule_files": [str(MONITORING_DIR / "alerts.yaml")], "scrape_configs": scraped}
    (folder / "prometheus.yaml").write_text(json.dumps(config))  # JSON is YAML
    port = free_port()
    files = [f"--config.file={folder}/prometheus.yaml", f"--storage.tsdb.path={folder}/prometheus"]
    server = ServerProcess([program, *files, f"--web.listen-address={LOOPBACK}:{port}"], folder / "prometheus.log")
    server.start()
    url = f"http://{LOOPBACK}:{port}"
    try:
        until(lambda: is_listening(port) and http_request(url, "GET", "/-/ready").status == 200)
        yield url
    finally:
        server.stop()


@pytest.mark.long
def test_prometheus_accepts_all_alert_rules_and_dashboard_queries(tmp_path: Path) -> None:
    first = free_port_block()
    write_mesh(tmp_path / "mesh", echo_app("orders", first), echo_app("shop", first + 10))
    admin = [f"{LOOPBACK}:{first + 1}", f"{LOOPBACK}:{first + 11}"]
    with running_dev(tmp_path / "mesh", "--control-port", "0") as dev, prometheus(tmp_path, *admin) as url:

        def run_query(query: str) -> dict[str, Any]:
            return dict(http_request(url, "GET", f"/api/v1/query?{urlencode({'query': query})}").body)

        dev.wait_for("all 2 apps are ready")
        assert http_request(f"http://{LOOPBACK}:{first + 10}", "GET", "/v1/call/orders/a").status == 200
        until(lambda: run_query('meshq_outbound_requests_total{service="orders"}')["data"]["result"])
        for location, query in load_queries().items():
            expression = re.sub(r"^label_values\((.*), \w+\)$", r"\1", query).replace("$service", "orders")
            result = run_query(expression)
            assert result["status"] == "success", (location, result)

        def health() -> set[str]:
            groups = http_request(url, "GET", "/api/v1/rules").body["data"]["groups"]
            return {rule["health"] for group in groups for rule in group["rules"]}

        until(lambda: "unknown" not in health())  # every rule has been evaluated
        assert health() == {"ok"}
