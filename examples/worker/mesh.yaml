# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# Celery-style background tasks:   meshq dev mesh.yaml
#
#   client --> tasks (2 replicas, one queue)
mesh: worker
broker: embedded
registry: embedded

apps:
  - service: tasks         # sidecars on 3600 and 3610
    version: 1.0.0
    command: python3 tasks.py
    replicas: 2

  - service: client        # sidecar on 3620
    version: 1.0.0
    command: python3 client.py
    port: 0                # a client: it serves no requests
