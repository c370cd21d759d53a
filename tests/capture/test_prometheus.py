"""Prometheus as a server for queries, and as a client that scrapes it and writes to it."""

import json
from functools import partial

import pytest

from tests.capture.cluster import Cluster, Pod, Service
from tests.capture.network import TIMEOUT_SECONDS
from tests.support.servers.processes import ServerProcess, wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs_program("prometheus")]

PORT = 9090


def start_prometheus(pod: Pod, scheme: str, config: object) -> ServerProcess:
    web_config = {"tls_server_config": {"cert_file": "tls.crt", "key_file": "tls.key"}} if scheme == "https" else {}
    (pod.folder / "web.yml").write_text(json.dumps(web_config))
    (pod.folder / "prometheus.yml").write_text(json.dumps(config))
    process = pod.start(
        "prometheus",
        "--config.file=prometheus.yml",
        "--web.config.file=web.yml",
        "--web.enable-remote-write-receiver",
        "--storage.tsdb.path=data",
        log="prometheus.log",
    )
    wait_for(lambda: process.has_logged("Server is ready"), TIMEOUT_SECONDS, "Prometheus is ready")
    return process


@pytest.fixture(scope="module")
def servers(cluster: Cluster) -> dict[str, Service]:
    return {
        scheme: cluster.deploy(
            f"prometheus-{scheme}", {"http": PORT}, partial(start_prometheus, scheme=scheme, config={})
        )
        for scheme in ("http", "https")
    }


@pytest.mark.parametrize(("query", "status"), [("vector(time())", 200), ("sum(", 400)])
def test_compressed_query_result_is_unchanged(
    servers: dict[str, Service], scheme: str, query: str, status: int
) -> None:
    server = servers[scheme]

    def query_range(pod: Pod) -> tuple[int, list[str], bytes]:
        url = f"{scheme}://{server.ip}:{PORT}/api/v1/query_range"
        response = pod.curl(url, "--compressed", "--data", f"query={query}&start=0&end=5000&step=1")
        return response.status, response.headers["content-encoding"], response.body

    assert server.compare(query_range, uses_mesh=scheme == "http")[0] == status


def test_scraped_sample_arrives_by_remote_write(servers: dict[str, Service], scheme: str) -> None:
    server = servers[scheme]
    address = f"{server.ip}:{PORT}"
    tls_config = {"ca_file": "ca.crt"}

    def read_scraped_versions(job: str) -> list[str]:
        query = f'query=prometheus_build_info{{job="{job}"}}'
        response = server.cluster.plain_client.curl(f"{scheme}://{address}/api/v1/query", "--data", query)
        return [series["metric"]["version"] for series in json.loads(response.body)["data"]["result"]]

    def scrape_and_write(pod: Pod) -> list[str]:
        targets = [{"targets": [address]}]
        config = {
            "global": {"scrape_interval": "2s"},
            "scrape_configs": [
                {"job_name": pod.name, "scheme": scheme, "tls_config": tls_config, "static_configs": targets}
            ],
            "remote_write": [{"url": f"{scheme}://{address}/api/v1/write", "tls_config": tls_config}],
        }
        process = start_prometheus(pod, scheme="http", config=config)
        try:
            wait_for(lambda: read_scraped_versions(pod.name), TIMEOUT_SECONDS, "a written sample", poll=0.5)
        finally:
            process.stop()
        return read_scraped_versions(pod.name)

    assert len(server.compare(scrape_and_write, uses_mesh=scheme == "http")) == 1
