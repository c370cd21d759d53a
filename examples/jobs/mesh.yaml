# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# Document processing with progress, labels and cancellation:   meshq dev mesh.yaml
#
#   client  --> documents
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
      pathTimeouts: {/convert: 15m}
      appConcurrency: 4    # jobs at a time

  - service: client        # sidecar on 3610
    version: 1.0.0
    command: python3 client.py
    port: 0                # a client: it serves no requests
