# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# Replicas that come and go with the work:   meshq dev mesh.yaml
#
#   client --> worker (0 to 5 replicas, one queue)
mesh: scaling
broker: embedded
registry: embedded

apps:
  - service: client        # sidecar on 3600
    version: 1.0.0
    command: python3 client.py
    port: 0                # it serves nothing and only calls others
    env: {MESSAGES: 5000, EVERY: 120}

  - service: worker        # sidecars on 3610 to 3650: as many places as it may have replicas
    version: 1.0.0
    command: python3 worker.py
    health: /healthz
    env: {WORK_SECONDS: 0.2}
    # At most 10 s should a message wait (95 of 100 messages, `quantile`). 20 s without work, and no replica is left.
    scale: {min: 0, max: 5, wait: 10s, idle: 20s}
