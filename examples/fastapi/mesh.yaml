# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# A FastAPI app in the mesh:   meshq dev mesh.yaml
#
#   people --> boxoffice (FastAPI) --> seats
#                  ^.....................'   its event seats.freed
mesh: theatre
broker: embedded
registry: embedded

apps:
  - service: boxoffice     # sidecar on 3600
    version: 1.0.0
    # People are at http://localhost:8000. Requests of the mesh without a `@boxoffice` handler go to the FastAPI routes there.
    command: exec uvicorn app:app --port $PORT --log-level warning
    port: 8000

  - service: seats         # sidecar on 3610
    version: 1.0.0
    command: python3 seats.py
