"""Starts a sidecar whose servers have cluster names, in a pod whose resolver is that sidecar (see dns_pod.py).

The servers' addresses have no route, so a successful lookup shows as "unreachable". Prints the sidecar's metrics.
"""

import sys
import threading
from pathlib import Path

from tests.e2e.sidecar import dns_pod, namespaces
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, environment, http_request
from tests.support.servers.processes import ServerProcess, is_listening, wait_for

ADMIN_PORT = 3601
SETTINGS = {
    "MESHQ_SERVICE": "app",
    "MESHQ_SERVICE_VERSION": "1.0.0",
    "MESHQ_DNS_PORT": "53",
    "MESHQ_BROKER_URL": "amqp://app:secret@legacy/default",
    "MESHQ_REGISTRY_URL": "redis://orders.other",
}


def main(folder: Path) -> None:
    namespaces.enter(folder, dns_pod.RESOLV_CONF)
    threading.Thread(target=dns_pod.serve_cluster_dns, daemon=True).start()
    ServerProcess([sys.executable, "-m", "meshq_sidecar"], folder / "log", environment(SETTINGS)).start()
    wait_for(
        lambda: is_listening(ADMIN_PORT) and http_request(ADMIN_PORT, "/readyz").body.count(b"is unreachable") == 2,
        WAIT_TIMEOUT_SECONDS,
        "connection attempts to both servers",
        poll=0.05,
    )
    print(http_request(ADMIN_PORT, "/metrics").body.decode())


if __name__ == "__main__":
    main(Path(sys.argv[1]))
