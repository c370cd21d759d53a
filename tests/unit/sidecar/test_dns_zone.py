"""The zone that a sidecar's settings give its mesh DNS."""

import pytest

from meshq.settings import load_settings
from meshq_sidecar.api.listeners import build_zone


@pytest.mark.parametrize(
    ("settings", "port"),
    [
        ({}, 3600),
        ({"MESHQ_PORT": "4000"}, 4000),
        ({"MESHQ_HOST_PORTS": "8080,80"}, 80),
        ({"MESHQ_HOST_PORTS": "8080,8081"}, 8080),
    ],
)
def test_srv_records_prefer_port_80_then_the_first_host_port(settings: dict[str, str], port: int) -> None:
    required = {"MESHQ_SERVICE": "checkout", "MESHQ_SERVICE_VERSION": "1.0.0"}
    servers = {"MESHQ_BROKER_URL": "embedded:", "MESHQ_REGISTRY_URL": "embedded:"}

    assert build_zone(load_settings(required | servers | settings)).port == port
