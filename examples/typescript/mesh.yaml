# yaml-language-server: $schema=../../docs/reference/schemas/mesh.schema.json
# Jobs from TypeScript:   npm ci && meshq dev mesh.yaml
mesh: summaries

apps:
  - service: web
    version: 1.0.0
    command: node web.ts
    port: 8000
    sidecar: {appConcurrency: 16}
    subscribe: [{event: batch.finished, path: /on/finished}]

  - service: worker
    version: 1.0.0
    command: node worker.ts
    sidecar: {appConcurrency: 8}   # further jobs wait in the queue
