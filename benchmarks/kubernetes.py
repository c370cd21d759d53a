"""`make bench SUITE=kubernetes`: time the commands in docs/how-to/install-with-helm.md, starting from an empty cluster.

Uses a real Kubernetes API server, RabbitMQ and Redis. No pods run in the cluster, so the results exclude image pulls
and pod startup. Each command runs as a separate process, as it would from a shell.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.documents import code_blocks
from tests.support.processes.pods import ROOT, environment
from tests.support.servers.find import dedicated_rabbitmq, dedicated_redis
from tests.support.servers.kubernetes import require_executable, running_cluster

DEPLOYMENT_COUNT = 1000
DEPLOYMENT = """\
apiVersion: apps/v1
kind: Deployment
metadata:
  name: service-{0} # one of many
spec:
  selector:
    matchLabels: {{app: service-{0}}}
  template:
    metadata:
      labels: {{app: service-{0}, version: "2.3.1"}}
    spec:
      containers:
        - name: app
          image: "registry.shop/service-{0}:2.3.1"
          ports: [{{containerPort: 8080, name: http}}]
"""


def read_documented_commands() -> list[str]:
    """Return the documented install commands, preceded by a preflight check and followed by a large injection."""
    texts = (block.text for block in code_blocks(ROOT / "docs" / "how-to" / "install-with-helm.md"))
    (script,) = (text for text in texts if text.startswith("meshq policy apply policy.yaml"))
    return ["meshq check --pre", *re.sub(" +#.*", "", script).splitlines(), "meshq inject many.yaml"]


def main() -> None:
    with (
        running_cluster() as kube,
        dedicated_rabbitmq(1) as rabbitmq,
        dedicated_redis() as redis,
        tempfile.TemporaryDirectory() as folder,
    ):
        host, port = rabbitmq.management.addresses[0]
        services = {"shop": {"calls": ["orders"]}, "orders": {"calls": ["billing"]}, "billing": {}}
        access_policy = {
            "namespace": "shop",
            "broker": "amqp://rabbitmq.infra",
            "registry": "redis://redis.infra",
            "services": services,
        }
        files = {
            "values.yaml": "secret: meshq-control\n",
            "policy.yaml": json.dumps(access_policy),
            "many.yaml": "---\n".join(map(DEPLOYMENT.format, range(DEPLOYMENT_COUNT))),
        }
        for name, text in files.items():
            Path(folder, name).write_text(text)
        kube.kubectl("create", "namespace", "shop")
        search_path = (
            str(Path(sys.executable).parent),
            str(Path(require_executable("kubectl")).parent),
            os.environ["PATH"],
        )
        env = environment(
            {
                "PATH": os.pathsep.join(search_path),
                "KUBECONFIG": str(kube.kubeconfig),
                "MESHQ_BROKER_URL": rabbitmq.url("default"),
                "MESHQ_MANAGEMENT_URL": f"http://{host}:{port}",
                "MESHQ_REGISTRY_URL": redis.url,
                "MESHQ_CONTROL_SECRET": "0123456789abcdef",
            }
        )
        for command in read_documented_commands():
            started_at = time.perf_counter()
            result = subprocess.run(
                ["bash", "-o", "pipefail", "-c", command], cwd=folder, env=env, capture_output=True, check=False
            )
            print(f"{time.perf_counter() - started_at:5.1f} s  {command}", flush=True)
            if result.returncode and "check" not in command:  # `meshq check` may report problems with the test servers
                sys.exit(result.stderr.decode())


if __name__ == "__main__":
    main()
