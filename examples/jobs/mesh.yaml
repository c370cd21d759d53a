# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# A document pipeline with child jobs and a limit per tenant:   meshq dev mesh.yaml
#
#   client  --> documents --> documents (one child job for each page)
#   curl    --> web     --> documents
#   browser --> gateway --> documents
mesh: jobs
broker: embedded
registry: embedded
gateway: gateway.yaml

apps:
  - service: documents     # sidecar on 3600
    version: 1.0.0
    command: python3 documents.py
    sidecar:
      appConcurrency: 4    # jobs at a time; a job that waits for its children does not count
    route:
      limits:
        - {path: /page, label: tenant, rate: 2/s, concurrency: 2}

  - service: client        # sidecar on 3610
    version: 1.0.0
    command: python3 client.py
    port: 0                # a client: it serves no requests

  - service: web           # sidecar on 3620
    version: 1.0.0
    command: exec python3 -m uvicorn web:web --port $PORT --log-level warning
    port: 8000
