# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# A FastAPI app in the mesh:   meshq dev mesh.yaml
#
#   browser --> boxoffice (FastAPI) --> seats
#                   ^.....................'   its event seats.freed
mesh: theatre
broker: embedded
registry: embedded

apps:
  - service: boxoffice     # sidecar on 3600
    version: 1.0.0
    # Browsers and the sidecar both reach the app at http://localhost:8000.
    command: exec uvicorn app:app --port $PORT --log-level warning
    port: 8000
    sidecar:
      appToken: change-me  # the app accepts events only with this token, which the sidecar sends

  - service: seats         # sidecar on 3610
    version: 1.0.0
    command: python3 seats.py
