# yaml-language-server: $schema=../../docs/reference/schemas/mesh.schema.json
# Jobs that wait for an approval:   meshq dev mesh.yaml
mesh: approval

apps:
  - service: reviews
    version: 1.0.0
    command: python3 reviews.py
    sidecar: {appConcurrency: 16}   # a waiting job uses none of these slots
