# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# The service that cronjob.yaml calls:   meshq dev mesh.yaml
mesh: cronjob
broker: embedded
registry: embedded

apps:
  - service: reports       # sidecar on 3600
    version: 1.0.0
    command: python3 reports.py
