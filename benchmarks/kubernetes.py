"""How long the commands of docs/deploying.md take, from an empty cluster on: `make bench-kubernetes`.

With a real Kubernetes API server, RabbitMQ and Redis. Nothing runs in the cluster, so the time in which it would fetch images and start
pods is not in the figures. Each command runs as a program of its own, as from a shell.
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
from tests.support.servers.find import own_rabbitmq, own_redis
from tests.support.servers.kubernetes import cluster, program

DOCUMENTS = 1000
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


def commands() -> list[str]:
    """Those of the page, and one before and after them."""
    texts = (block.text for block in code_blocks(ROOT / "docs" / "deploying.md"))
    (found,) = (text for text in texts if text.startswith("meshq policy apply rights.yaml"))
    return ["meshq check --pre", *re.sub(" +#.*", "", found).splitlines(), "meshq inject many.yaml"]


def main() -> None:
    with cluster() as kube, own_rabbitmq(1) as rabbitmq, own_redis() as redis, tempfile.TemporaryDirectory() as folder:
        host, port = rabbitmq.management.addresses[0]
        services = {"shop": {"calls": ["orders"]}, "orders": {"calls": ["billing"]}, "billing": {}}
        rights = {
            "namespace": "shop",
            "broker": "amqp://rabbitmq.infra",
            "registry": "redis://redis.infra",
            "services": services,
        }
        files = {
            "values.yaml": "secret: meshq-control\n",
            "rights.yaml": json.dumps(rights),
            "many.yaml": "---\n".join(map(DEPLOYMENT.format, range(DOCUMENTS))),
        }
        for name, text in files.items():
            Path(folder, name).write_text(text)
        kube.kubectl("create", "namespace", "shop")
        programs = (str(Path(sys.executable).parent), str(Path(program("kubectl")).parent), os.environ["PATH"])
        given = environment(
            {
                "PATH": os.pathsep.join(programs),
                "KUBECONFIG": str(kube.kubeconfig),
                "MESHQ_BROKER_URL": rabbitmq.url("default"),
                "MESHQ_MANAGEMENT_URL": f"http://{host}:{port}",
                "MESHQ_REGISTRY_URL": redis.url,
                "MESHQ_CONTROL_SECRET": "0123456789abcdef",
            }
        )
        for command in commands():
            begun = time.perf_counter()
            done = subprocess.run(
                ["bash", "-o", "pipefail", "-c", command], cwd=folder, env=given, capture_output=True, check=False
            )
            print(f"{time.perf_counter() - begun:5.1f} s  {command}", flush=True)
            if done.returncode and "check" not in command:  # which may find fault with these servers
                sys.exit(done.stderr.decode())


if __name__ == "__main__":
    main()
