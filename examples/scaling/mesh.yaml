# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# Queue-based autoscaling:   meshq dev mesh.yaml
#
#   client --> worker (0 to 5 replicas, one queue)
mesh: scaling
broker: embedded
registry: embedded

apps:
  - service: client        # sidecar on 3600
    version: 1.0.0
    command: python3 client.py
    port: 0                # a client: it serves no requests
    env: {MESSAGES: 5000, EVERY: 120}

  - service: worker        # sidecars on 3610 to 3650: one for each possible replica
    version: 1.0.0
    command: python3 worker.py
    health: /healthz
    env: {WORK_SECONDS: 0.2}
    # 95 % of messages (`quantile`) should wait at most 10 s. After 20 s without work, scale to zero.
    scale: {min: 0, max: 5, wait: 10s, idle: 20s}
